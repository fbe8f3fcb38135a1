//! What `netboot` is told and what it tells: whom to answer, and who has asked.
//!
//! Owns the two files between it and `machined`, and its ports. A MAC is written as `52:54:00:ab:cd:ef`, in lower case.
//! Must never do I/O. Start reading at [`Clients`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// [`Clients`] as JSON. The server follows its changes. Without the file it answers nobody, but keeps listening.
pub const CLIENTS_FILE: &str = "/run/corten/netboot-clients.json";
/// [`Status`] as JSON, replaced as a whole at most once a second. It outlasts a restart of the server.
pub const STATUS_FILE: &str = "/run/corten/netboot-status.json";

pub const DHCP_PORT: u16 = 67;
pub const TFTP_PORT: u16 = 69;
/// Where PXE firmware asks the boot server, once it has an address.
pub const PXE_PORT: u16 = 4011;
pub const HTTP_PORT: u16 = 10269;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clients {
    /// The unified kernel image, which is opened for each transfer, by root without capabilities.
    pub image: PathBuf,
    /// What these MACs get in its place.
    #[serde(default)]
    pub other_images: BTreeMap<String, PathBuf>,
    /// That of the image, as Kubernetes names it: `amd64` or `arm64`.
    pub architecture: String,
    /// Also answers the MACs that are in neither list.
    pub discovery: bool,
    /// The MACs to answer.
    pub boot: BTreeSet<String>,
    /// The MACs never to answer, unless they are also in `boot`.
    pub known: BTreeSet<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// By MAC: those whose firmware asked for a boot server, and those in [`Clients::boot`] that asked for an address.
    /// Anybody on the network can forge an entry. When the table is full, the oldest strangers go first.
    pub clients: BTreeMap<String, Client>,
    /// Why nobody can be served.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    /// The SMBIOS UUID, as Linux prints it.
    pub uuid: Option<String>,
    /// Of its firmware: `amd64`, `arm64`, `bios` or `other`.
    pub architecture: Option<String>,
    pub progress: Progress,
    /// When it was last heard, in seconds since 1970.
    pub time: u64,
    /// Why its last attempt failed.
    pub error: Option<String>,
    /// The address that it last requested from the site's DHCP server, as firmware or as the booted system.
    pub address: Option<Ipv4Addr>,
}

/// How far a client's last attempt came.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Progress {
    #[default]
    Asked,
    Offered,
    Loaded,
}
