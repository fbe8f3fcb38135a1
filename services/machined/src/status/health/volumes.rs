//! The health check `volumes`, which reports on the backups of this machine's local volumes, and on where its disks
//! disagree with the cluster's objects. A control plane also reports the volumes whose Node is gone. Every finding is
//! only a warning, because neither an unreachable bucket nor an earlier restore of the store must roll back an upgrade.

use std::time::Duration;

use client::Client;
use machine_api::v1::{Volume, VolumesResponse};
use machine_config::Role;

use super::kubernetes::KUBELET_KUBECONFIG;
use super::{Status, Verdict, worst};
use crate::config::Running;
use crate::identity::tokens::KUBECONFIG;
use crate::machine::Machine;
use crate::storage::{self, records};

/// The timeout for the requests to the API server. This timeout plus the timeout of [`records::read`] must be shorter
/// than the timeout of a health check, because a check that times out counts as failed.
const API_TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    if !running.config.cluster.storage.enabled {
        return None;
    }
    let mut found = records::read(&machine.paths).await;
    let compare = async {
        let api = Client::from_kubeconfig(&machine.paths.at(KUBELET_KUBECONFIG))?;
        storage::disagreements(&api, &running.node.hostname, &found.volumes).await
    };
    let (outcome, without_node) =
        tokio::join!(tokio::time::timeout(API_TIMEOUT, compare), volumes_without_node(machine, running));
    match outcome.unwrap_or(Err(storage::Error::Timeout("the API server"))) {
        Ok(disagreements) => found.failures.extend(disagreements),
        // A machine without volumes ignores the error, since the check `node` reports an unreachable API server.
        Err(_) if found.volumes.is_empty() => {}
        Err(error) => found.failures.push(format!("cannot compare the volumes with the cluster's objects: {error}")),
    }
    found.failures.extend(without_node.unwrap_or_default());
    evaluate(found)
}

/// Returns `None` on a worker, and if the lookup fails or times out. The check `kube-apiserver` reports an API server
/// that is down, and a volume's own node reports a LocalVolume that cannot be read.
async fn volumes_without_node(machine: &Machine, running: &Running) -> Option<Vec<String>> {
    let Role::ControlPlane(_) = &running.config.role else { return None };
    let api = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG)).ok()?;
    tokio::time::timeout(API_TIMEOUT, storage::volumes_without_node(&api)).await.ok()?.ok()
}

/// Returns `None` if there is nothing to report. `failures` are the problems other than failed backups.
fn evaluate(VolumesResponse { volumes, failures, .. }: VolumesResponse) -> Option<Verdict> {
    let failed = |volume: &Volume| {
        if volume.backup_failure.is_empty() {
            return None;
        }
        let claim = volume.claim.as_ref()?;
        Some(format!("the backup of {}/{} has failed: {}", claim.namespace, claim.name, volume.backup_failure))
    };
    let problems: Vec<String> = volumes.iter().filter_map(failed).chain(failures).collect();
    let backed_up = volumes.iter().filter(|volume| !volume.last_backup_time.is_empty()).count();
    let ok_reason = format!("{backed_up} of {} volumes have a backup", volumes.len());
    if volumes.is_empty() && problems.is_empty() {
        return None;
    }
    Some(worst(problems.into_iter().map(|problem| (Status::Warning, problem)), ok_reason))
}

#[cfg(test)]
mod tests {
    use machine_api::v1::VolumeClaim;

    use super::*;

    #[test]
    fn failures_are_reported_only_as_warnings() {
        let claim = Some(VolumeClaim { namespace: "shop".into(), name: "data".into() });
        let volume =
            |failure: &str| Volume { claim: claim.clone(), backup_failure: failure.into(), ..Volume::default() };
        // The argument of `volume` is the error of its last backup. `failures` are errors in reading the records.
        for (volumes, failures, expected) in [
            (vec![], vec![], None),
            (vec![volume("")], vec![], Some((Status::Ok, "0 of 1 volumes have a backup"))),
            (vec![volume("403")], vec![], Some((Status::Warning, "the backup of shop/data has failed: 403"))),
            (vec![], vec!["no answer".to_owned()], Some((Status::Warning, "no answer"))),
        ] {
            let expected = expected.map(|(status, reason)| (status, reason.to_owned()));
            assert_eq!(evaluate(VolumesResponse { volumes, failures, deleted: Vec::new() }), expected);
        }
    }
}
