//! Decides which health checks block an upgrade's trial: the first boot of the new system, which is rolled back unless
//! the machine is healthy.
//!
//! Checks that already failed before the upgrade are recorded as known failures. They are ignored during the trial,
//! since they say nothing about the new system.

use std::sync::Arc;

use tokio::sync::watch;

use super::{CNI, Check, SERVICES, Status};
use crate::config::Running;
use crate::machine::Machine;
use crate::upgrade::trial::{self, INTERVAL, ROUNDS};

/// Runs [`trial::evaluate`] with the machine's health checks.
pub(crate) async fn evaluate(machine: Arc<Machine>, running: watch::Receiver<Arc<Running>>) {
    trial::evaluate(machine.clone(), move |known_failures| {
        let machine = machine.clone();
        let running = running.borrow().clone();
        async move { blockers(&super::check(&machine, &running).await, &known_failures) }
    })
    .await;
}

/// Lists the failures that block the trial. A warning of the check `services`, which means that a service has crashed
/// recently, counts as a failure here.
fn blockers(checks: &[Check], known_failures: &[String]) -> Vec<String> {
    let is_bad = |check: &&Check| is_failure(check) || (check.status == Status::Warning && check.name == SERVICES);
    let new = checks.iter().filter(is_bad).filter(|check| !known_failures.contains(&check.key()));
    new.map(|check| format!("{}: {}", check.name, check.reason)).collect()
}

/// Lists the keys of the checks that keep failing before an upgrade. A check must fail in every round to be listed.
/// Otherwise, one lost request would make the trial ignore that check, and a broken system could pass.
pub(crate) async fn persistent_failures<F: Future<Output = Vec<Check>>>(mut check: impl FnMut() -> F) -> Vec<String> {
    let mut persistent = failure_keys(&check().await);
    for _ in 1..ROUNDS {
        if persistent.is_empty() {
            break;
        }
        tokio::time::sleep(INTERVAL).await;
        let now = failure_keys(&check().await);
        persistent.retain(|key| now.contains(key));
    }
    persistent
}

fn failure_keys(checks: &[Check]) -> Vec<String> {
    checks.iter().filter(|check| is_failure(check)).map(Check::key).collect()
}

/// Returns true for a failed check. The warning about a missing CNI plugin is treated as a failure, because the
/// new system must keep the administrator's pod network working.
fn is_failure(check: &Check) -> bool {
    check.status == Status::Failed || check.subject.as_deref() == Some(CNI)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_failures_and_crashes_hold_up_a_trial() {
        let checks = [
            ("services", Status::Warning),
            ("clock", Status::Warning),
            ("disk-space", Status::Failed),
            ("store", Status::Ok),
            ("node", Status::Failed),
        ];
        let checks = checks.map(|(name, status)| Check { name, subject: None, status, reason: "why".to_owned() });
        assert_eq!(blockers(&checks, &["disk-space".to_owned()]), ["services: why", "node: why"]);
    }

    #[test]
    fn a_missing_cni_plugin_blocks_a_trial_unless_it_was_missing_before() {
        let no_cni = [Check { name: "node", subject: Some(CNI.into()), status: Status::Warning, reason: "why".into() }];
        assert_eq!(blockers(&no_cni, &[]), ["node: why"]);
        assert!(blockers(&no_cni, &failure_keys(&no_cni)).is_empty());
    }

    #[test]
    fn a_known_failure_of_one_service_hides_no_other() {
        let failing = |service: &str| {
            let subject = Some(service.to_owned());
            let reason = format!("{service} keeps ending");
            Check { name: SERVICES, subject, status: Status::Failed, reason }
        };
        let known_failures = failure_keys(&[failing("kube-proxy")]);
        assert_eq!(known_failures, ["services/kube-proxy"], "the key must not change, since other versions read it");
        let after = ["kube-proxy", "cluster-dns"].map(failing);
        assert_eq!(blockers(&after, &known_failures), ["services: cluster-dns keeps ending"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_failure_is_not_recorded_as_known() {
        let failing = |name| Check { name, subject: None, status: Status::Failed, reason: String::new() };
        // These are the failing checks of three rounds. `node` passes in the second round.
        let mut rounds = [&["node", "disk-space"][..], &["disk-space"], &["node", "disk-space"]].into_iter();
        let check = || std::future::ready(rounds.next().unwrap().iter().copied().map(failing).collect());
        assert_eq!(persistent_failures(check).await, ["disk-space"]);
    }
}
