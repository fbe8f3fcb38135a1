//! The pods of this node, and their volumes.

use jiff::SignedDuration;
use telemetry_api::job::KUBELET;

use crate::alerts::facts::{Facts, Finding, Findings, each, percent};
use crate::pods::{Crash, Pod};

/// The kubelet's back-off spreads so many over more than two minutes, in which a pod may wait for its database.
const RESTARTS: i64 = 5;
/// After a run of this length the kubelet forgets the back-off too.
const STABLE: SignedDuration = SignedDuration::from_mins(10);

pub fn crash_loops(facts: &Facts) -> Findings {
    let finding = |pod: &Pod, Crash { container, restarts, exit, started, finished }: &Crash| {
        let is_recent = facts.now.duration_since(*finished) < STABLE;
        (*restarts >= RESTARTS && finished.duration_since(*started) < STABLE && is_recent).then(|| {
            let Pod { namespace, name, uid, .. } = pod;
            let labels = [("namespace", &**namespace), ("pod", name), ("uid", uid), ("container", container)];
            let whose = format!("Container {container} of pod {namespace}/{name}");
            Finding::new(&labels, format!("{whose} has restarted {restarts} times, last after {exit}."))
        })
    };
    let pods = facts.observed.pods.as_ref()?.iter();
    Some(pods.flat_map(|pod| pod.crashes.iter().filter_map(move |crash| finding(pod, crash))).collect())
}

pub fn volume_space(facts: &Facts) -> Findings {
    low(facts, "kubelet_volume_stats_available_bytes", "kubelet_volume_stats_capacity_bytes", "space")
}

pub fn volume_inodes(facts: &Facts) -> Findings {
    low(facts, "kubelet_volume_stats_inodes_free", "kubelet_volume_stats_inodes", "inodes")
}

fn low(facts: &Facts, free: &str, all: &str, what: &str) -> Findings {
    each(facts.ratio(KUBELET, free, all), &["namespace", "persistentvolumeclaim"], |free| {
        let (namespace, claim) = (free.label("namespace"), free.label("persistentvolumeclaim"));
        let text = || format!("The volume of {namespace}/{claim} has {} of its {what} left.", percent(free.value));
        (free.value < 0.05).then(text)
    })
}
