//! Metrics of ValidatingAdmissionPolicies and MutatingAdmissionPolicies. As upstream, a validation is counted only if
//! it did not pass, whereas every mutation is counted.

use daemon::metrics::{Family, Histogram, Page};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Buckets of the evaluation time in seconds.
const BUCKETS: [f64; 5] = [0.000_000_5, 0.001, 0.01, 0.1, 1.0];

const MUTATIONS: [Family; 2] = [
    Family::histogram(
        "apiserver_mutating_admission_policy_check_duration_seconds",
        "Time to evaluate a MutatingAdmissionPolicy, by policy and binding.",
    ),
    Family::counter(
        "apiserver_mutating_admission_policy_check_total",
        "Evaluations of MutatingAdmissionPolicies, by policy, binding and error type.",
    ),
];
const VALIDATIONS: [Family; 2] = [
    Family::histogram(
        "apiserver_validating_admission_policy_check_duration_seconds",
        "Time of ValidatingAdmissionPolicy checks that did not pass, by policy and binding.",
    ),
    Family::counter(
        "apiserver_validating_admission_policy_check_total",
        "ValidatingAdmissionPolicy checks that did not pass, by policy, binding and action.",
    ),
];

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
        self.mutations.write(page, MUTATIONS);
        self.validations.write(page, VALIDATIONS);
    }
}

impl Checks {
    fn record(&self, labels: Labels, elapsed: Duration) {
        let mut checks = self.0.lock();
        checks.entry(labels).or_insert_with(|| Histogram::with_bounds(&BUCKETS)).observe(elapsed.as_secs_f64());
    }

    /// Writes the durations and the number of the checks, unless no policy has been evaluated yet.
    fn write(&self, page: &mut Page, [duration, total]: [Family; 2]) {
        let checks = self.0.lock();
        if checks.is_empty() {
            return;
        }
        let name = page.family(duration);
        for (labels, durations) in checks.iter() {
            page.histogram(name, &labels.pairs(), durations);
        }
        let name = page.family(total);
        for (labels, durations) in checks.iter() {
            page.sample(name, &labels.pairs(), durations.count());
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
