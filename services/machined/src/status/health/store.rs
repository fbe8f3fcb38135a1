//! The local member of the store: its alarms, and the time that its log takes to reach the disk.

use std::time::Duration;

use machine_config::Role;
use store_api::etcdserverpb::StatusRequest;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;

use super::{Status, Verdict, disk, worst};
use crate::config::Running;
use crate::machine::Machine;
use crate::subsystems::membership::peers;

/// Says nothing about a member that does not answer, which the check of the membership reports.
pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    if running.config.role == Role::Worker {
        return None;
    }
    let channel = peers::connect(&machine.paths, &running.node.ip.to_string(), peers::PORT).await.ok()?;
    let response = MaintenanceClient::new(channel).status(StatusRequest {}).await.ok()?;
    let micros = response.metadata().get(store_api::SYNC_MICROS)?.to_str().ok()?.parse().ok()?;
    Some(judge(&response.get_ref().errors, Duration::from_micros(micros)))
}

fn judge(errors: &[String], sync: Duration) -> Verdict {
    let takes = format!("its log is synced in {:.1} ms", sync.as_secs_f64() * 1e3);
    let slow = (sync >= disk::SLOW).then(|| (Status::Warning, format!("the disk is too slow for the store: {takes}")));
    worst(errors.iter().map(|error| (Status::Failed, error.clone())).chain(slow), takes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_and_slow_syncs_are_named() {
        for (errors, millis, status, reason) in [
            (vec![], 2, Status::Ok, "synced in 2.0 ms"),
            (vec![], 300, Status::Warning, "too slow for the store"),
            (vec!["alarm:NOSPACE".to_owned()], 2, Status::Failed, "NOSPACE"),
        ] {
            let verdict = judge(&errors, Duration::from_millis(millis));
            assert!(verdict.0 == status && verdict.1.contains(reason), "{verdict:?}");
        }
    }
}
