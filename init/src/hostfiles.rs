//! Host setup before the first service starts: sysctls, the targets of the links in /etc, and the machine ID.

use crate::step::{Error, Outcome};
use std::path::Path;

/// Includes the values that the kubelet's `protectKernelDefaults` checks.
const PARAMETERS: &[(&str, &str)] = &[
    // Only the kernel's more severe messages reach the console.
    ("kernel.printk", "4 4 1 4"),
    ("kernel.panic", "10"),
    ("kernel.panic_on_oops", "1"),
    ("kernel.pid_max", "4194304"),
    ("kernel.keys.root_maxkeys", "1000000"),
    ("kernel.keys.root_maxbytes", "25000000"),
    ("vm.overcommit_memory", "1"),
    ("vm.panic_on_oom", "0"),
    ("vm.max_map_count", "262144"),
    ("fs.inotify.max_user_instances", "8192"),
    ("fs.inotify.max_user_watches", "524288"),
    ("net.core.somaxconn", "4096"),
    ("net.ipv4.ip_forward", "1"),
    ("net.ipv6.conf.all.forwarding", "1"),
    ("net.ipv4.conf.all.rp_filter", "0"),
    ("net.ipv4.conf.default.rp_filter", "0"),
    ("net.ipv4.neigh.default.gc_thresh1", "1024"),
    ("net.ipv4.neigh.default.gc_thresh2", "4096"),
    ("net.ipv4.neigh.default.gc_thresh3", "8192"),
];

const MACHINE_ID: &str = "/var/lib/corten/machine-id";

/// Sets the sysctls and returns a summary. Those that the kernel or namespace lacks are reported but not fatal.
pub fn kernel_parameters() -> String {
    let refused: Vec<&str> = PARAMETERS
        .iter()
        .filter(|(name, value)| linux::sysctl::set(name, value).is_err())
        .map(|(name, _)| *name)
        .collect();
    if refused.is_empty() {
        format!("{} set", PARAMETERS.len())
    } else {
        format!("{} set, unavailable: {}", PARAMETERS.len() - refused.len(), refused.join(" "))
    }
}

/// Creates the targets of the links in /etc. machined replaces hosts and resolv.conf once the network is up.
pub fn write() -> Outcome {
    write_if_missing("/run/hosts", "127.0.0.1 localhost\n::1 localhost\n")?;
    write_if_missing("/run/resolv.conf", "")?;
    let id = machine_id()?;
    write_file("/run/machine-id", &format!("{id}\n"))?;
    Ok(format!("machine id {id}"))
}

/// Returns the ID stored on the data disk, generating it on first boot. Without a data disk it changes on every boot.
fn machine_id() -> Result<String, Error> {
    if let Ok(text) = std::fs::read_to_string(MACHINE_ID)
        && is_machine_id(text.trim())
    {
        return Ok(text.trim().to_owned());
    }
    let random = "/proc/sys/kernel/random/uuid";
    let uuid = std::fs::read_to_string(random).map_err(|e| Error::Other(format!("{random}: {e}")))?;
    let id: String = uuid.trim().chars().filter(|c| *c != '-').collect();
    write_file(MACHINE_ID, &format!("{id}\n"))?;
    Ok(id)
}

/// 32 lower-case hexadecimal digits, as machine-id(5) has it.
fn is_machine_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

fn write_if_missing(path: &str, text: &str) -> Result<(), Error> {
    if Path::new(path).exists() { Ok(()) } else { write_file(path, text) }
}

fn write_file(path: &str, text: &str) -> Result<(), Error> {
    std::fs::write(path, text).map_err(|e| Error::Other(format!("{path}: {e}")))
}

#[cfg(test)]
mod tests {
    #[test]
    fn machine_ids() {
        assert!(super::is_machine_id("0123456789abcdef0123456789abcdef"));
        assert!(!super::is_machine_id("0123456789ABCDEF0123456789abcdef"));
        assert!(!super::is_machine_id(""));
    }
}
