//! Node-local IP address management: one file per allocated address, containing its owner. When the subnet is full,
//! addresses whose pod has no interface are reclaimed.
//!
//! The files are under /run, since neither pod interfaces nor their allocations should survive a reboot.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;

use crate::family::{self, Family};

/// Age after which an allocation without an interface is considered leaked.
const RECLAIM_AFTER: Duration = Duration::from_mins(2);

/// Iterates over allocatable addresses. Skips the first and the last of the subnet, and the first host, which the
/// node's tunnels have.
fn candidates(subnet: IpNet, after: Option<IpAddr>) -> impl Iterator<Item = IpAddr> {
    let end = family::number(subnet.broadcast());
    let first = family::number(subnet.network()).saturating_add(2).min(end);
    let start = after.map(family::number).filter(|last| (first..end).contains(last)).map_or(first, |last| last + 1);
    // Round robin delays the reuse of an address, to which peers may still have connections.
    (start..end).chain(first..start).map(move |number| Family::of(subnet.addr()).address(number))
}

/// The allocated addresses, stored in a directory.
#[derive(Debug)]
pub struct Allocator {
    dir: PathBuf,
}

impl Allocator {
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        Ok(Allocator { dir: dir.to_owned() })
    }

    /// Allocates an address, or returns the one that `owner` already has in the subnet. `None` if the subnet is full.
    pub fn allocate(&self, subnet: IpNet, owner: &str) -> io::Result<Option<IpAddr>> {
        if let Some(address) = self.of(owner)?.into_iter().find(|address| subnet.contains(address)) {
            return Ok(Some(address));
        }
        let cursor = self.dir.join(if subnet.addr().is_ipv4() { "last" } else { "last-ipv6" });
        let last = fs::read_to_string(&cursor).ok().and_then(|text| text.parse().ok());
        for address in candidates(subnet, last) {
            let path = self.dir.join(address.to_string());
            // create_new is atomic, so concurrent plugins cannot allocate the same address.
            match OpenOptions::new().write(true).create_new(true).open(&path) {
                Ok(mut file) => {
                    file.write_all(owner.as_bytes())?;
                    fs::write(cursor, address.to_string())?;
                    return Ok(Some(address));
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    pub fn is_full(&self, subnet: IpNet) -> bool {
        candidates(subnet, None).all(|address| self.dir.join(address.to_string()).exists())
    }

    /// Frees the addresses of `owner`.
    pub fn release(&self, owner: &str) -> io::Result<()> {
        self.of(owner)?.iter().try_for_each(|address| remove(&self.dir.join(address.to_string())))
    }

    /// Lists the owners whose ADD must have ended long ago, even if it was killed before it created the interface.
    pub fn expired_owners(&self) -> io::Result<Vec<String>> {
        let is_old = |address: &IpAddr| {
            // Another plugin may have released it meanwhile.
            let since = fs::metadata(self.dir.join(address.to_string())).and_then(|file| file.modified());
            since.is_ok_and(|since| since.elapsed().is_ok_and(|age| age > RECLAIM_AFTER))
        };
        Ok(self.all()?.into_iter().filter(|(address, _)| is_old(address)).map(|(_, owner)| owner).collect())
    }

    /// Lists the addresses allocated to `owner`.
    pub fn of(&self, owner: &str) -> io::Result<Vec<IpAddr>> {
        Ok(self.all()?.into_iter().filter(|(_, found)| found == owner).map(|(address, _)| address).collect())
    }

    /// Lists all addresses in use with their owners.
    pub fn all(&self) -> io::Result<Vec<(IpAddr, String)>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let Some(address) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // Another plugin may have released it meanwhile.
            if let Ok(owner) = fs::read_to_string(entry.path()) {
                found.push((address, owner));
            }
        }
        Ok(found)
    }
}

/// Removes a file; another plugin may have done it already.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocator(test: &str) -> Allocator {
        Allocator::open(&std::env::temp_dir().join(format!("ipam-{test}-{}", std::process::id()))).unwrap()
    }

    #[test]
    fn address_rotation_ownership_and_exhaustion() {
        for subnet in ["10.0.0.0/29", "fd00::/125"] {
            let addresses = allocator("rotation");
            let subnet = subnet.parse().unwrap();
            let allocate = |owner: &str| addresses.allocate(subnet, owner).unwrap().map(|a| family::number(a) & 7);
            assert_eq!(["a", "b", "a"].map(allocate), [2, 3, 2].map(Some));
            addresses.release("a").unwrap();
            assert!(!addresses.is_full(subnet));
            // The freed address comes last.
            assert_eq!(["c", "d", "e", "f", "g"].map(allocate), [Some(4), Some(5), Some(6), Some(2), None]);
            addresses.release("unknown").unwrap();
            assert!(addresses.is_full(subnet));
            let (address, owner) = addresses.all().unwrap().remove(0);
            let file = fs::File::options().write(true).open(addresses.dir.join(address.to_string())).unwrap();
            file.set_modified(std::time::SystemTime::now() - 2 * RECLAIM_AFTER).unwrap();
            assert_eq!(addresses.expired_owners().unwrap(), [owner]);
            fs::remove_dir_all(addresses.dir).unwrap();
        }
    }

    #[test]
    fn a_second_family_joins_the_files_of_the_first() {
        let addresses = allocator("families");
        fs::write(addresses.dir.join("10.0.0.7"), "old eth0").unwrap();
        fs::write(addresses.dir.join("last"), "10.0.0.7").unwrap();
        for (subnet, owner, expected) in [
            ("fd00::/64", "old eth0", "fd00::2"),
            ("10.0.0.0/24", "old eth0", "10.0.0.7"),
            ("10.0.0.0/24", "new eth0", "10.0.0.8"),
            ("fd00::/64", "new eth0", "fd00::3"),
        ] {
            assert_eq!(addresses.allocate(subnet.parse().unwrap(), owner).unwrap(), expected.parse().ok());
        }
        assert!(addresses.is_full("10.0.1.0/31".parse().unwrap()));
        addresses.release("old eth0").unwrap();
        assert_eq!(addresses.all().unwrap().len(), 2);
        fs::remove_dir_all(addresses.dir).unwrap();
    }
}
