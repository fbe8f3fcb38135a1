//! Metrics of admission webhooks.

use super::{Histogram, Phase, family, line};
use crate::request_info::Operation;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Buckets of a call's duration in seconds.
const BUCKETS: [f64; 8] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];
/// Upstream's limit for the labels that hold a status code.
const MAX_CODE: u16 = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WebhookOutcome {
    Allowed,
    Denied,
    /// The call failed, and the failure policy is `Ignore`.
    FailedOpen,
    FailedClosed,
    /// The server could not act on the answer.
    InternalError,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Call {
    name: String,
    phase: &'static str,
    operation: &'static str,
    outcome: WebhookOutcome,
    code: u16,
}

#[derive(Default)]
pub struct WebhookMetrics(Mutex<BTreeMap<Call, Histogram<8>>>);

/// Returns the labels under which a counter counts a call, if it does.
type Counted = fn(&Call) -> Option<String>;

const COUNTERS: [(&str, &str, Counted); 3] = [
    (
        "apiserver_admission_webhook_fail_open_count",
        "Failed calls that were ignored.",
        |Call { name, phase, outcome, .. }| {
            (*outcome == WebhookOutcome::FailedOpen).then(|| format!("name={name:?},type={phase:?}"))
        },
    ),
    (
        "apiserver_admission_webhook_rejection_count",
        "Requests that a webhook or its failure has rejected.",
        |call @ Call { name, phase, operation, code, .. }| {
            let cause = call.error_type()?;
            Some(format!(
                "error_type={cause:?},name={name:?},operation={operation:?},rejection_code=\"{code}\",type={phase:?}"
            ))
        },
    ),
    ("apiserver_admission_webhook_request_total", "Calls of admission webhooks.", |call| {
        Some(format!("code=\"{}\",{}", call.code, call.labels()))
    }),
];

impl WebhookMetrics {
    pub fn record(
        &self,
        name: &str,
        phase: Phase,
        operation: Operation,
        outcome: WebhookOutcome,
        code: u16,
        elapsed: Duration,
    ) {
        let phase = if matches!(phase, Phase::Admit) { "admit" } else { "validating" };
        let call =
            Call { name: name.to_owned(), phase, operation: operation.name(), outcome, code: code.min(MAX_CODE) };
        self.0.lock().entry(call).or_default().observe(&BUCKETS, elapsed.as_secs_f64());
    }

    pub(super) fn text(&self, out: &mut String) {
        const DURATION: &str = "apiserver_admission_webhook_admission_duration_seconds";
        let header = [DURATION, "histogram", "Time that calls of admission webhooks take."];
        for (labels, durations) in &self.series(out, header, |call| Some(call.labels())) {
            durations.text(out, DURATION, labels, &BUCKETS);
        }
        for (name, help, counted) in COUNTERS {
            for (labels, durations) in &self.series(out, [name, "counter", help], counted) {
                line(out, name, labels, durations.count());
            }
        }
    }

    /// Merges the calls by their labels, and writes the family's header if there are any.
    fn series(
        &self,
        out: &mut String,
        [name, kind, help]: [&str; 3],
        counted: Counted,
    ) -> BTreeMap<String, Histogram<8>> {
        let mut merged: BTreeMap<String, Histogram<8>> = BTreeMap::new();
        for (labels, durations) in self.0.lock().iter().filter_map(|(call, times)| Some((counted(call)?, times))) {
            merged.entry(labels).or_default().add(durations);
        }
        if !merged.is_empty() {
            family(out, name, kind, help);
        }
        merged
    }
}

impl Call {
    /// Returns `None` unless the call rejected the request.
    fn error_type(&self) -> Option<&'static str> {
        match self.outcome {
            WebhookOutcome::Allowed | WebhookOutcome::FailedOpen => None,
            WebhookOutcome::Denied => Some("no_error"),
            WebhookOutcome::FailedClosed => Some("calling_webhook_error"),
            WebhookOutcome::InternalError => Some("apiserver_internal_error"),
        }
    }

    fn labels(&self) -> String {
        let Self { name, phase, operation, .. } = self;
        let rejected = self.error_type().is_some();
        format!("name={name:?},operation={operation:?},rejected=\"{rejected}\",type={phase:?}")
    }
}
