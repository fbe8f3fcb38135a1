//! Counters behind the `prober_probe_total` metric.

use std::collections::BTreeMap;

use parking_lot::Mutex;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProbeLabels {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub container: String,
    /// `Liveness`, `Readiness` or `Startup`.
    pub kind: &'static str,
    /// `successful`, `failed` or `unknown`.
    pub result: &'static str,
}

#[derive(Debug, Default)]
pub struct ProbeMetrics(Mutex<BTreeMap<ProbeLabels, u64>>);

impl ProbeMetrics {
    pub fn count(&self, probed: ProbeLabels) {
        *self.0.lock().entry(probed).or_default() += 1;
    }

    /// Returns the counters after dropping those of pods for which `exists(namespace, name)` is false.
    pub fn of(&self, exists: impl Fn(&str, &str) -> bool) -> Vec<(ProbeLabels, u64)> {
        let mut counts = self.0.lock();
        counts.retain(|probed, _| exists(&probed.namespace, &probed.pod));
        counts.iter().map(|(probed, count)| (probed.clone(), *count)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_of_removed_pods_are_dropped() {
        let probed = |pod: &str, result| ProbeLabels {
            namespace: "n".into(),
            pod: pod.into(),
            uid: "u".into(),
            container: "c".into(),
            kind: "Liveness",
            result,
        };
        let metrics = ProbeMetrics::default();
        for result in ["successful", "failed", "successful"] {
            metrics.count(probed("a", result));
            metrics.count(probed("b", result));
        }
        let counts = metrics.of(|_, pod| pod == "a");
        assert_eq!(counts, [(probed("a", "failed"), 1), (probed("a", "successful"), 2)]);
        assert_eq!(metrics.of(|_, _| true).len(), 2);
    }
}
