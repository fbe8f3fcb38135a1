//! Node-local IP address management: one file per allocated address, containing its owner. When the subnet is full,
//! addresses whose pod has no interface are reclaimed.
//!
//! The files are under /run, since neither pod interfaces nor their allocations should survive a reboot.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::Ipv4Net;

/// Age after which an allocation without an interface is considered leaked.
const RECLAIM_AFTER: Duration = Duration::from_mins(2);

/// Iterates over allocatable addresses. Skips the network and broadcast addresses, and the first host, which other
/// implementations assign to a bridge.
fn candidates(subnet: Ipv4Net, after: Option<Ipv4Addr>) -> impl Iterator<Item = Ipv4Addr> {
    let first = u32::from(subnet.network()) + 2;
    let end = u32::from(subnet.broadcast());
    let start = after.map(u32::from).filter(|last| (first..end).contains(last)).map_or(first, |last| last + 1);
    // Round robin delays the reuse of an address, to which peers may still have connections.
    (start..end).chain(first..start).map(Ipv4Addr::from)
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

    /// Allocates an address, or returns the one that `owner` already has. `None` if the subnet is full.
    pub fn allocate(&self, subnet: Ipv4Net, owner: &str) -> io::Result<Option<Ipv4Addr>> {
        if let Some(address) = self.of(owner)?.first() {
            return Ok(Some(*address));
        }
        let last = fs::read_to_string(self.dir.join("last")).ok().and_then(|text| text.parse().ok());
        for address in candidates(subnet, last) {
            let path = self.dir.join(address.to_string());
            // create_new is atomic, so concurrent plugins cannot allocate the same address.
            match OpenOptions::new().write(true).create_new(true).open(&path) {
                Ok(mut file) => {
                    file.write_all(owner.as_bytes())?;
                    fs::write(self.dir.join("last"), address.to_string())?;
                    return Ok(Some(address));
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Frees the addresses of `owner` and returns them.
    pub fn release(&self, owner: &str) -> io::Result<Vec<Ipv4Addr>> {
        let addresses = self.of(owner)?;
        for address in &addresses {
            remove(&self.dir.join(address.to_string()))?;
        }
        Ok(addresses)
    }

    /// Frees old allocations whose owner is gone, such as those of a plugin killed before it created the interface.
    pub fn reclaim(&self, is_alive: impl Fn(&str) -> bool) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let is_address = entry.file_name().to_str().is_some_and(|name| name.parse::<Ipv4Addr>().is_ok());
            // Another plugin may have released it meanwhile.
            let (Ok(file), Ok(owner)) = (entry.metadata(), fs::read_to_string(entry.path())) else { continue };
            let is_old = file.modified()?.elapsed().is_ok_and(|age| age > RECLAIM_AFTER);
            if is_address && is_old && !is_alive(&owner) {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Lists the addresses allocated to `owner`.
    pub fn of(&self, owner: &str) -> io::Result<Vec<Ipv4Addr>> {
        Ok(self.all()?.into_iter().filter(|(_, found)| found == owner).map(|(address, _)| address).collect())
    }

    /// Lists all addresses in use with their owners.
    pub fn all(&self) -> io::Result<Vec<(Ipv4Addr, String)>> {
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

    #[test]
    fn address_rotation_ownership_and_exhaustion() {
        let dir = std::env::temp_dir().join(format!("ipam-{}", std::process::id()));
        let addresses = Allocator::open(&dir).unwrap();
        let subnet: Ipv4Net = "10.0.0.0/29".parse().unwrap();
        let allocate = |owner: &str| addresses.allocate(subnet, owner).unwrap().map(|a| a.octets()[3]);
        assert_eq!((allocate("a"), allocate("b"), allocate("a")), (Some(2), Some(3), Some(2)));
        assert_eq!(addresses.release("a").unwrap(), ["10.0.0.2".parse::<Ipv4Addr>().unwrap()]);
        // The freed address comes last.
        assert_eq!(
            (allocate("c"), allocate("d"), allocate("e"), allocate("f"), allocate("g")),
            (Some(4), Some(5), Some(6), Some(2), None)
        );
        assert!(addresses.release("unknown").unwrap().is_empty());
        // Only old allocations of dead owners are reclaimed.
        let old = std::time::SystemTime::now() - 2 * RECLAIM_AFTER;
        for last in [4, 5] {
            fs::File::options()
                .write(true)
                .open(dir.join(format!("10.0.0.{last}")))
                .unwrap()
                .set_modified(old)
                .unwrap();
        }
        addresses.reclaim(|owner| owner == "d").unwrap();
        assert_eq!((allocate("g"), allocate("h")), (Some(4), None));
        fs::remove_dir_all(dir).unwrap();
    }
}
