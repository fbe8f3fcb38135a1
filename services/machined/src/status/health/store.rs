//! The health check `store`, which looks at this machine's member of the store (Corten's etcd): its alarms, its size,
//! and the time that it takes to sync its log to the disk.

use std::time::Duration;

use machine_config::Role;
use node_services::budget::STORE_PERCENT_FOR_EVENTS;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use store_api::etcdserverpb::{StatusRequest, StatusResponse};

use super::{Status, Verdict, disk, worst};
use crate::config::Running;
use crate::machine::Machine;
use crate::subsystems::membership::peers;

/// The share of the quota at which the check starts to warn. The API server rejects new Events once usage
/// reaches `STORE_PERCENT_FOR_EVENTS`, so warning earlier leaves time to act.
const WARN_AT_PERCENT: i64 = STORE_PERCENT_FOR_EVENTS - 10;
const MIB: i64 = 1 << 20;

/// Gives no verdict on a member that does not answer, since the check `membership` reports that.
pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    if running.config.role == Role::Worker {
        return None;
    }
    let channel = peers::connect(&machine.paths, &running.node.ip.to_string(), peers::PORT).await.ok()?;
    let response = MaintenanceClient::new(channel).status(StatusRequest {}).await.ok()?;
    // The sync time is not part of the etcd API, so the store sends it as gRPC metadata.
    let micros = response.metadata().get(store_api::SYNC_MICROS)?.to_str().ok()?.parse().ok()?;
    Some(evaluate(response.get_ref(), Duration::from_micros(micros)))
}

fn evaluate(status: &StatusResponse, sync: Duration) -> Verdict {
    let percent = status.db_size.saturating_mul(100).checked_div(status.db_size_quota).unwrap_or_default();
    let uses = match status.db_size_quota {
        0 | i64::MAX => "it has no quota".to_owned(),
        quota => format!("it uses {percent} % of its quota of {} MiB", quota / MIB),
    };
    let size = if percent >= WARN_AT_PERCENT {
        let remedy = "delete objects, or raise quota-backend-bytes in cluster.etcd.extraArgs on every control plane";
        (Status::Warning, format!("{uses}, and Events are refused from {STORE_PERCENT_FOR_EVENTS} %: {remedy}"))
    } else {
        (Status::Ok, uses)
    };
    let takes = format!("its log is synced in {:.1} ms", sync.as_secs_f64() * 1e3);
    let speed = if sync >= disk::SLOW {
        (Status::Warning, format!("the disk is too slow for the store: {takes}"))
    } else {
        (Status::Ok, takes)
    };
    worst(status.errors.iter().map(|error| (Status::Failed, error.clone())).chain([speed, size]), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_slow_syncs_and_lack_of_space_are_named() {
        // Columns: the member's alarms, its sync time, its size (the quota is 100 MiB), the expected status, and a part
        // of the expected reason.
        for (errors, sync_millis, db_size, status, reason) in [
            (vec![], 2, 59 * MIB, Status::Ok, "synced in 2.0 ms; it uses 59 % of its quota of 100 MiB"),
            (vec![], 2, 60 * MIB, Status::Warning, "Events are refused from 70 %: delete objects"),
            (vec![], 300, 0, Status::Warning, "too slow for the store"),
            (vec!["alarm:NOSPACE".to_owned()], 2, 0, Status::Failed, "NOSPACE"),
        ] {
            let verdict = evaluate(
                &StatusResponse { errors, db_size, db_size_quota: 100 * MIB, ..StatusResponse::default() },
                Duration::from_millis(sync_millis),
            );
            assert!(verdict.0 == status && verdict.1.contains(reason), "{verdict:?}");
        }
    }
}
