//! Reads and writes kernel parameters below /proc/sys. Accessing those below `net` often waits for the kernel's RTNL
//! lock.

use crate::{Error, Result};
use std::path::PathBuf;

/// Writes a parameter by its name, such as `net.ipv4.ip_forward`.
///
/// # Errors
/// ENOENT if there is no such parameter, EINVAL if the value is refused, EROFS if /proc/sys is read-only.
pub fn set(name: &str, value: &str) -> Result<()> {
    let path = path_of(name);
    std::fs::write(&path, value).map_err(|e| Error::at("write", &path, e))
}

/// Reads a parameter without its line break.
///
/// # Errors
/// ENOENT if there is no such parameter, as when its module or interface is missing.
pub fn get(name: &str) -> Result<String> {
    let path = path_of(name);
    std::fs::read_to_string(&path).map(|v| v.trim_end().to_owned()).map_err(|e| Error::at("read", &path, e))
}

/// Dots become slashes, and slashes become dots: `net.ipv4.conf.eth0/1.proxy_arp` is about interface `eth0.1`.
fn path_of(name: &str) -> PathBuf {
    let parts: Vec<String> = name.split('.').map(|part| part.replace('/', ".")).collect();
    PathBuf::from(format!("/proc/sys/{}", parts.join("/")))
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_become_paths() {
        for (name, path) in [
            ("net.ipv4.ip_forward", "/proc/sys/net/ipv4/ip_forward"),
            ("net.ipv4.conf.eth0/7.proxy_arp", "/proc/sys/net/ipv4/conf/eth0.7/proxy_arp"),
        ] {
            assert_eq!(super::path_of(name), std::path::Path::new(path));
        }
    }
}
