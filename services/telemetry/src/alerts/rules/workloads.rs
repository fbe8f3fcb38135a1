//! The conditions of the alert rules about this node's pods and their volumes. Names, severities and durations are in
//! the table of the parent module.

use jiff::SignedDuration;
use telemetry_api::job::KUBELET;

use crate::alerts::facts::{Facts, Finding, Findings, findings_for, percent};
use crate::pods::{Crash, Pod};

/// With the kubelet's backoff, this many restarts take over two minutes. A pod that only crashes until its
/// database has started therefore raises no alert.
const MIN_RESTARTS: i64 = 5;
/// A container that has run this long counts as recovered. The kubelet resets its backoff after the same time.
const STABLE_RUN_TIME: SignedDuration = SignedDuration::from_mins(10);

/// Finds containers that have restarted often, and whose last run was short and has ended recently.
pub fn crash_loops(facts: &Facts) -> Findings {
    let mut findings = Vec::new();
    for pod in facts.observed.pods.as_ref()? {
        let Pod { namespace, name, uid, crashes, .. } = pod.as_ref();
        for Crash { container, restarts, exit, started, finished } in crashes {
            let was_short = finished.duration_since(*started) < STABLE_RUN_TIME;
            let is_recent = facts.now.duration_since(*finished) < STABLE_RUN_TIME;
            if *restarts >= MIN_RESTARTS && was_short && is_recent {
                let labels = [("namespace", namespace.as_str()), ("pod", name), ("uid", uid), ("container", container)];
                let subject = format!("Container {container} of pod {namespace}/{name}");
                findings.push(Finding::new(
                    &labels,
                    format!("{subject} has restarted {restarts} times, most recently after {exit}."),
                ));
            }
        }
    }
    Some(findings)
}

pub fn volume_space(facts: &Facts) -> Findings {
    low(facts, "kubelet_volume_stats_available_bytes", "kubelet_volume_stats_capacity_bytes", "space")
}

pub fn volume_inodes(facts: &Facts) -> Findings {
    low(facts, "kubelet_volume_stats_inodes_free", "kubelet_volume_stats_inodes", "inodes")
}

/// Finds volumes for which `free_metric` is below 5 % of `total_metric`.
fn low(facts: &Facts, free_metric: &str, total_metric: &str, what: &str) -> Findings {
    findings_for(facts.ratio(KUBELET, free_metric, total_metric), &["namespace", "persistentvolumeclaim"], |free| {
        let (namespace, claim) = (free.label("namespace"), free.label("persistentvolumeclaim"));
        let text = || format!("The volume of PVC {namespace}/{claim} has {} of its {what} left.", percent(free.value));
        (free.value < 0.05).then(text)
    })
}
