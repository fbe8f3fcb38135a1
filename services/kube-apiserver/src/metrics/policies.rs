//! Metrics of admission policies. A validation counts only if it did not pass, as upstream; every mutation counts.

use super::{Histogram, family, line};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Buckets of the evaluation time in seconds.
const BUCKETS: [f64; 5] = [0.000_000_5, 0.001, 0.01, 0.1, 1.0];

/// Evaluation times by the text of their labels.
type Checks = Mutex<BTreeMap<String, Histogram<5>>>;

#[derive(Default)]
pub struct PolicyMetrics {
    validations: Checks,
    mutations: Checks,
}

impl PolicyMetrics {
    pub fn record_validation(&self, policy: &str, binding: &str, action: &str, error_type: &str, elapsed: Duration) {
        let labels = format!("enforcement_action={action:?},{}", labels(policy, binding, error_type));
        self.validations.lock().entry(labels).or_default().observe(&BUCKETS, elapsed.as_secs_f64());
    }

    pub fn record_mutation(&self, policy: &str, binding: &str, error_type: &str, elapsed: Duration) {
        let labels = labels(policy, binding, error_type);
        self.mutations.lock().entry(labels).or_default().observe(&BUCKETS, elapsed.as_secs_f64());
    }

    pub(super) fn text(&self, out: &mut String) {
        for (phase, checks) in [("mutating", &self.mutations), ("validating", &self.validations)] {
            let [duration, total] =
                ["duration_seconds", "total"].map(|unit| format!("apiserver_{phase}_admission_policy_check_{unit}"));
            let checks = checks.lock();
            if !checks.is_empty() {
                family(out, &duration, "histogram", "Time that checks of admission policies take.");
                checks.iter().for_each(|(labels, times)| times.text(out, &duration, labels, &BUCKETS));
                family(out, &total, "counter", "Checks of admission policies.");
                checks.iter().for_each(|(labels, times)| line(out, &total, labels, times.count()));
            }
        }
    }
}

fn labels(policy: &str, binding: &str, error_type: &str) -> String {
    format!("error_type={error_type:?},policy={policy:?},policy_binding={binding:?}")
}
