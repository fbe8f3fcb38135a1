//! Metrics of admission webhooks, with upstream's names. Each call is recorded once, and the histogram and the three
//! counters are derived from those records on scrape.

use super::Phase;
use crate::request_info::Operation;
use daemon::metrics::{Family, Histogram, Page};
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
pub struct WebhookMetrics(Mutex<BTreeMap<Call, Histogram>>);

/// The names and values of the labels of one series.
type Labels = Vec<(&'static str, String)>;

/// Returns the labels under which a metric counts a call, or `None` if the metric ignores the call.
type LabelsOf = fn(&Call) -> Option<Labels>;

/// Writes the samples of one series, given its name, its labels and the durations of its calls.
type WriteSeries = fn(&mut Page, &str, &[(&str, &str)], &Histogram);

fn write_count(page: &mut Page, name: &str, labels: &[(&str, &str)], durations: &Histogram) {
    page.sample(name, labels, durations.count());
}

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
        let mut calls = self.0.lock();
        calls.entry(call).or_insert_with(|| Histogram::with_bounds(&BUCKETS)).observe(elapsed.as_secs_f64());
    }

    pub(super) fn write(&self, page: &mut Page) {
        let family = Family::histogram(
            "apiserver_admission_webhook_admission_duration_seconds",
            "Time that calls to admission webhooks take, by webhook name and operation.",
        );
        self.write_family(page, family, Page::histogram, |call| Some(call.labels()));

        let family = Family::counter(
            "apiserver_admission_webhook_fail_open_count",
            "Failed calls to an admission webhook whose failure policy is Ignore.",
        );
        self.write_family(page, family, write_count, Call::fail_open_labels);

        let family = Family::counter(
            "apiserver_admission_webhook_rejection_count",
            "Requests rejected by an admission webhook, or because calling it failed.",
        );
        self.write_family(page, family, write_count, Call::rejection_labels);

        let family = Family::counter(
            "apiserver_admission_webhook_request_total",
            "Calls to admission webhooks, by webhook name, operation and status code.",
        );
        self.write_family(page, family, write_count, |call| {
            Some([vec![("code", call.code.to_string())], call.labels()].concat())
        });
    }

    /// Groups the calls by their labels, and writes their durations or their number. Writes nothing without calls.
    fn write_family(&self, page: &mut Page, family: Family, write: WriteSeries, labels_of: LabelsOf) {
        let mut series: BTreeMap<Labels, Histogram> = BTreeMap::new();
        for (call, durations) in self.0.lock().iter() {
            if let Some(labels) = labels_of(call) {
                series.entry(labels).or_insert_with(|| Histogram::with_bounds(&BUCKETS)).merge(durations);
            }
        }
        if series.is_empty() {
            return;
        }
        let name = page.family(family);
        for (labels, durations) in &series {
            let labels: Vec<(&str, &str)> = labels.iter().map(|(name, value)| (*name, value.as_str())).collect();
            write(page, name, &labels, durations);
        }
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

    fn labels(&self) -> Labels {
        vec![
            ("name", self.name.clone()),
            ("operation", self.operation.to_owned()),
            ("rejected", self.error_type().is_some().to_string()),
            ("type", self.phase.to_owned()),
        ]
    }

    fn fail_open_labels(&self) -> Option<Labels> {
        if self.outcome != WebhookOutcome::FailedOpen {
            return None;
        }
        Some(vec![("name", self.name.clone()), ("type", self.phase.to_owned())])
    }

    fn rejection_labels(&self) -> Option<Labels> {
        Some(vec![
            ("error_type", self.error_type()?.to_owned()),
            ("name", self.name.clone()),
            ("operation", self.operation.to_owned()),
            ("rejection_code", self.code.to_string()),
            ("type", self.phase.to_owned()),
        ])
    }
}
