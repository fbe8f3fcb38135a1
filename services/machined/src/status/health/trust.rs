//! The health check `trust`, which reports whether this boot was verified by Secure Boot and dm-verity.

use disk_layout::verity;

use super::{Status, Verdict};
use crate::disks;
use crate::host::blocking::SYSTEM;
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    if !machine.owns_kernel {
        return None;
    }
    let block_devices = machine.paths.at("/sys/block");
    let is_verified = SYSTEM.run(move || linux::dm::find(&block_devices, verity::MAPPING).is_some()).await;
    Some(match disks::secure_boot_state(machine).await {
        Ok(is_secure) => evaluate(is_secure, is_verified),
        Err(error) => (Status::Warning, format!("the state of Secure Boot is unknown: {error}")),
    })
}

/// Warns only if Secure Boot is on and dm-verity is off, since no image that Corten builds boots in that way. Running
/// without Secure Boot is the owner's choice, and causes no warning.
fn evaluate(is_secure: bool, is_verified: bool) -> Verdict {
    let status = if is_secure && !is_verified { Status::Warning } else { Status::Ok };
    let secure = if is_secure { "on" } else { "off" };
    let verified = if is_verified { "is" } else { "is not" };
    (status, format!("Secure Boot is {secure}, and the root filesystem {verified} verified"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secure_boot_without_dm_verity_is_a_warning() {
        for (is_secure, is_verified, status, reason) in [
            (true, true, Status::Ok, "Secure Boot is on, and the root filesystem is verified"),
            (true, false, Status::Warning, "Secure Boot is on, and the root filesystem is not verified"),
            (false, false, Status::Ok, "Secure Boot is off, and the root filesystem is not verified"),
        ] {
            assert_eq!(evaluate(is_secure, is_verified), (status, reason.to_owned()));
        }
    }
}
