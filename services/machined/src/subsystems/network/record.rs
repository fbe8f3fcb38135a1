//! The record of what machined has configured in the network, which distinguishes its work from that of other programs.
//!
//! The record is written before the kernel is changed. It is in /run, so it survives a restart of machined, but not a
//! reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use daemon::fs::WriteOptions;
use ipnet::IpNet;
use netlink::{Route, VirtualLink};
use serde::{Deserialize, Serialize};

use super::dhcp::Binding;
use crate::host::files::{self, FileError};
use crate::machine::Paths;

const FILE: &str = "/run/corten/network.json";

/// Our changes to the kernel's state. Numbers are interface indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The virtual links that we created, by name.
    pub(super) created: BTreeMap<String, VirtualLink>,
    /// Links that we brought up, or added to a bond or a bridge.
    pub(super) raised: BTreeSet<u32>,
    /// Links on which we turned SLAAC on.
    pub(super) slaac: BTreeSet<u32>,
    /// The MTUs that links had before we changed them.
    pub(super) original_mtus: BTreeMap<u32, u32>,
    pub(super) addresses: Vec<(u32, IpNet)>,
    pub(super) routes: Vec<Route>,
    /// The DHCP leases. Each plan sorts them in the order of their links.
    pub(super) bindings: Vec<Binding>,
}

impl Record {
    pub(super) fn load(paths: &Paths) -> Self {
        let read = std::fs::read(paths.at(FILE)).and_then(|bytes| Ok(serde_json::from_slice::<Self>(&bytes)?));
        read.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!("{FILE}: {error}; earlier network settings will stay until the next boot");
            }
            Self::default()
        })
    }

    pub(super) fn store(&self, paths: &Paths) -> Result<(), FileError> {
        let path = paths.at(FILE);
        let bytes = serde_json::to_vec(self).map_err(|error| FileError::new(&path, error.into()))?;
        files::replace(&path, &bytes, WriteOptions::PUBLIC)
    }
}
