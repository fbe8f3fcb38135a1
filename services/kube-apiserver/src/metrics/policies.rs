//! Metrics of ValidatingAdmissionPolicies and MutatingAdmissionPolicies. As upstream, a validation is counted only if
//! it did not pass, whereas every mutation is counted.

use daemon::metrics::{Histogram, Kind, Page};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Buckets of the evaluation time in seconds.
const BUCKETS: [f64; 5] = [0.000_000_5, 0.001, 0.01, 0.1, 1.0];

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Labels {
    /// Only validations have this label.
    enforcement_action: Option<&'static str>,
    error_type: &'static str,
    policy: String,
    binding: String,
}

/// The evaluation times of one kind of policy.
#[derive(Default)]
struct Checks(Mutex<BTreeMap<Labels, Histogram>>);

#[derive(Default)]
pub struct PolicyMetrics {
    validations: Checks,
    mutations: Checks,
}

impl PolicyMetrics {
    pub fn record_validation(
        &self,
        policy: &str,
        binding: &str,
        action: &'static str,
        error_type: &'static str,
        elapsed: Duration,
    ) {
        let labels =
            Labels { enforcement_action: Some(action), error_type, policy: policy.into(), binding: binding.into() };
        self.validations.record(labels, elapsed);
    }

    pub fn record_mutation(&self, policy: &str, binding: &str, error_type: &'static str, elapsed: Duration) {
        let labels = Labels { enforcement_action: None, error_type, policy: policy.into(), binding: binding.into() };
        self.mutations.record(labels, elapsed);
    }

    pub(super) fn write(&self, page: &mut Page) {
        self.mutations.write(page, "apiserver_mutating_admission_policy_check");
        self.validations.write(page, "apiserver_validating_admission_policy_check");
    }
}

impl Checks {
    fn record(&self, labels: Labels, elapsed: Duration) {
        let mut checks = self.0.lock();
        checks.entry(labels).or_insert_with(|| Histogram::with_bounds(&BUCKETS)).observe(elapsed.as_secs_f64());
    }

    /// Writes two families whose names start with `prefix`, unless no policy has been evaluated yet.
    fn write(&self, page: &mut Page, prefix: &str) {
        let checks = self.0.lock();
        if checks.is_empty() {
            return;
        }
        let name = format!("{prefix}_duration_seconds");
        page.family(&name, Kind::Histogram, "Time that checks of admission policies take.");
        for (labels, durations) in checks.iter() {
            page.histogram(&name, &labels.pairs(), durations);
        }
        let name = format!("{prefix}_total");
        page.family(&name, Kind::Counter, "Checks of admission policies.");
        for (labels, durations) in checks.iter() {
            page.sample(&name, &labels.pairs(), durations.count());
        }
    }
}

impl Labels {
    fn pairs(&self) -> Vec<(&str, &str)> {
        let mut pairs =
            vec![("error_type", self.error_type), ("policy", &self.policy), ("policy_binding", &self.binding)];
        if let Some(action) = self.enforcement_action {
            pairs.insert(0, ("enforcement_action", action));
        }
        pairs
    }
}
