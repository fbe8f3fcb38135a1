//! The health check `encryption`, which reports whether the disk is encrypted as configured, and how well its keys
//! protect it.

use machine_config::Encryption;

use super::{Status, Verdict, worst};
use crate::config::Running;
use crate::disks::{self, encryption};
use crate::host::blocking::STATE_READS;
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    let keys = running.config.machine.encryption.as_ref()?;
    let paths = &machine.paths;
    if !STATE_READS.run_with(paths, encryption::is_used).await {
        return Some((Status::Failed, "the disk was formatted without encryption: reset the machine".to_owned()));
    }
    Some(evaluate(keys, matches!(disks::secure_boot_state(machine).await, Ok(true)), encryption::tpm_error(paths)))
}

fn evaluate(keys: &Encryption, is_secure_boot: bool, tpm_error: Option<String>) -> Verdict {
    let exposed = "Secure Boot is off, so the TPM gives the disk's key to any system that is booted on this machine";
    let mut warnings = Vec::new();
    if keys.tpm && !is_secure_boot {
        warnings.push((Status::Warning, exposed.to_owned()));
    }
    if let Some(reason) = tpm_error {
        warnings.push((Status::Warning, format!("the TPM did not unlock the disk at this boot ({reason})")));
    }
    worst(warnings, "STATE and DATA are encrypted")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tpm_needs_secure_boot_and_must_work() {
        for (tpm, is_secure_boot, tpm_error, status, reason) in [
            (true, true, None, Status::Ok, "are encrypted"),
            (false, false, None, Status::Ok, "are encrypted"),
            (true, false, None, Status::Warning, "Secure Boot is off"),
            (true, true, Some("cleared"), Status::Warning, "(cleared)"),
        ] {
            let keys = Encryption { tpm, key_server: None, recovery_passphrase: None };
            let verdict = evaluate(&keys, is_secure_boot, tpm_error.map(str::to_owned));
            assert!(verdict.0 == status && verdict.1.contains(reason), "{verdict:?}");
        }
    }
}
