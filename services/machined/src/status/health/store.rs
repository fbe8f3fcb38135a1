//! The local member of the store: its alarms, its size, and the time that its log takes to reach the disk.

use std::time::Duration;

use machine_config::Role;
use node_services::budget::STORE_PERCENT_FOR_EVENTS;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::{StatusRequest, StatusResponse};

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
    Some(judge(response.get_ref(), Duration::from_micros(micros)))
}

fn judge(status: &StatusResponse, sync: Duration) -> Verdict {
    let takes = format!("its log is synced in {:.1} ms", sync.as_secs_f64() * 1e3);
    let slow = (sync >= disk::SLOW).then(|| (Status::Warning, format!("the disk is too slow for the store: {takes}")));
    let percent = status.db_size.saturating_mul(100).checked_div(status.db_size_quota).unwrap_or_default();
    let large = (percent >= STORE_PERCENT_FOR_EVENTS).then(|| {
        let remedy = "delete objects, or raise quota-backend-bytes in cluster.etcd.extraArgs";
        (Status::Warning, format!("it uses {percent} % of its quota, so Events are refused: {remedy}"))
    });
    worst(status.errors.iter().map(|error| (Status::Failed, error.clone())).chain(slow).chain(large), takes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_slow_syncs_and_lack_of_space_are_named() {
        for (errors, millis, db_size, status, reason) in [
            (vec![], 2, 69, Status::Ok, "synced in 2.0 ms"),
            (vec![], 2, 70, Status::Warning, "70 % of its quota"),
            (vec![], 300, 0, Status::Warning, "too slow for the store"),
            (vec!["alarm:NOSPACE".to_owned()], 2, 0, Status::Failed, "NOSPACE"),
        ] {
            let verdict = judge(
                &StatusResponse { errors, db_size, db_size_quota: 100, ..StatusResponse::default() },
                Duration::from_millis(millis),
            );
            assert!(verdict.0 == status && verdict.1.contains(reason), "{verdict:?}");
        }
    }
}
