//! The pod behind each address of this node: one file per address, which the plugin writes and the daemon reads.
//!
//! A pod's status shows its addresses only after it could have sent packets, and may still show them after another pod
//! has got them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::Path;

use daemon::fs::{WriteOptions, write_atomic};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodName {
    pub namespace: Box<str>,
    pub name: Box<str>,
    pub uid: Box<str>,
}

impl PodName {
    /// Reads `CNI_ARGS` as Kubernetes runtimes set it. Missing parts are empty.
    pub fn from_cni_args(args: &str) -> PodName {
        let value = |key: &str| args.split(';').find_map(|pair| pair.strip_prefix(key)).unwrap_or_default().into();
        PodName { namespace: value("K8S_POD_NAMESPACE="), name: value("K8S_POD_NAME="), uid: value("K8S_POD_UID=") }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The node's end of the pod's veth pair.
    pub interface: String,
    pub pod: PodName,
}

/// Records the holder of an address, in place of any earlier one.
pub fn write(dir: &Path, address: IpAddr, attachment: &Attachment) -> io::Result<()> {
    write_atomic(&dir.join(address.to_string()), &serde_json::to_vec(attachment)?, WriteOptions::PUBLIC)
}

pub fn remove(dir: &Path, address: IpAddr) -> io::Result<()> {
    unless_missing(fs::remove_file(dir.join(address.to_string()))).map(drop)
}

pub fn read(dir: &Path) -> io::Result<BTreeMap<IpAddr, Attachment>> {
    let mut all = BTreeMap::new();
    for entry in unless_missing(fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        let Some(address) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // A plugin may have removed it meanwhile.
        if let Some(text) = unless_missing(fs::read(entry.path()))? {
            all.insert(address, serde_json::from_slice(&text)?);
        }
    }
    Ok(all)
}

/// Turns the error for a file that does not exist into `None`.
pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_is_read_from_the_runtimes_arguments() {
        let args = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_INFRA_CONTAINER_ID=c;K8S_POD_UID=u";
        assert_eq!(
            PodName::from_cni_args(args),
            PodName { namespace: "shop".into(), name: "web".into(), uid: "u".into() }
        );
        assert_eq!(PodName::from_cni_args(""), PodName::default());
    }
}
