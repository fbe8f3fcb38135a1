//! Sends alerts to Alertmanagers and to webhooks.
//!
//! An Alertmanager deduplicates by itself, so it regularly gets all alerts. A webhook gets only the messages that are
//! due according to the [`notification_log`].

mod messages;
pub mod notification_log;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use daemon::metrics::{Family, Page};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::Value;
use telemetry_api::series::Labels;
use telemetry_api::settings::{self, Endpoint};

use crate::receiver::{InvalidEndpoint, Receiver, SendError};
use notification_log::NotificationLog;

/// How often unchanged alerts are sent to Alertmanagers again, as in Prometheus.
const RESEND: Duration = Duration::from_mins(1);

pub struct Notifier {
    external_labels: Labels,
    alertmanagers: Vec<Destination>,
    webhooks: Vec<Destination>,
}

struct Destination {
    /// The position in the configuration, such as `webhooks[0]`. Logs and metrics must not show the URL, because a
    /// webhook's URL often contains a secret.
    name: String,
    /// A hash of the URL. It identifies the webhook in the notification log even if the configuration is reordered.
    id: String,
    receiver: Receiver,
    last_sent: Mutex<Option<Instant>>,
    sent: AtomicU64,
    errors: AtomicU64,
    is_failing: AtomicBool,
}

impl Notifier {
    pub fn new(settings: &settings::Alerts, external_labels: Labels) -> Result<Self, InvalidEndpoint> {
        let all = |field: &str, endpoints: &[Endpoint]| -> Result<Vec<_>, _> {
            let destination = |(index, endpoint)| Destination::new(format!("{field}[{index}]"), endpoint);
            endpoints.iter().enumerate().map(destination).collect()
        };
        let alertmanagers = all("alertmanagers", &settings.alertmanagers)?;
        Ok(Notifier { external_labels, alertmanagers, webhooks: all("webhooks", &settings.webhooks)? })
    }

    /// Makes one attempt to send everything that is due. Whatever fails is still due at the next call.
    ///
    /// `has_changed` says that an alert has begun or ended since the last call. `now` is in Unix seconds.
    pub async fn send(&self, notification_log: &mut NotificationLog, has_changed: bool, now: i64) {
        let to_alertmanagers = self
            .alertmanagers
            .iter()
            .map(|alertmanager| self.notify_alertmanager(alertmanager, notification_log, has_changed, now));
        let to_webhooks = self.webhooks.iter().map(|webhook| self.notify_webhook(webhook, notification_log, now));
        let (_, delivered) = tokio::join!(join_all(to_alertmanagers), join_all(to_webhooks));
        for (webhook, names) in self.webhooks.iter().zip(delivered) {
            for name in names {
                notification_log.mark_delivered(&webhook.id, &name, now);
            }
        }
    }

    /// Sends all alerts to an Alertmanager if they have changed, if the last attempt has failed, or if [`RESEND`] has
    /// passed. Even an empty list is sent, so that a wrong address is noticed before the first real alert.
    async fn notify_alertmanager(
        &self,
        destination: &Destination,
        notification_log: &NotificationLog,
        has_changed: bool,
        now: i64,
    ) {
        let is_due = destination.last_sent.lock().is_none_or(|last| last.elapsed() >= RESEND);
        if has_changed || is_due || destination.is_failing.load(Ordering::Relaxed) {
            let body = messages::for_alertmanager(notification_log.entries(), &self.external_labels, now);
            destination.record_outcome(destination.post("/api/v2/alerts", &body).await.err());
        }
    }

    /// Sends one message for each alert name that is due. Returns the names whose messages were accepted.
    async fn notify_webhook(
        &self,
        destination: &Destination,
        notification_log: &NotificationLog,
        now: i64,
    ) -> Vec<String> {
        let mut delivered = Vec::new();
        let mut last_error = None;
        for group in notification_log.due_groups(&destination.id, now) {
            // The path is empty because a webhook's URL is used as it is.
            match destination.post("", &messages::for_webhook(&group, &self.external_labels, now)).await {
                Ok(()) => delivered.push(group.name.to_owned()),
                // A message that the webhook rejects must not hold up the others.
                Err(error @ SendError::Rejected { .. }) => last_error = Some(error),
                // The webhook is unavailable, so the remaining messages would fail too.
                Err(error) => {
                    last_error = Some(error);
                    break;
                }
            }
        }
        destination.record_outcome(last_error);
        delivered
    }

    /// Stops reporting receivers as failing. Call it when this node stops sending alerts.
    pub fn clear_failures(&self) {
        for destination in self.destinations() {
            destination.is_failing.store(false, Ordering::Relaxed);
        }
    }

    fn destinations(&self) -> impl Iterator<Item = &Destination> {
        self.alertmanagers.iter().chain(&self.webhooks)
    }

    pub fn metrics(&self, page: &mut Page) {
        if self.destinations().next().is_none() {
            return;
        }
        let mut write = |family: Family, value: fn(&Destination) -> u64| {
            let name = page.family(family);
            for destination in self.destinations() {
                page.sample(name, &[("receiver", &destination.name)], value(destination));
            }
        };
        let family =
            Family::counter("telemetry_alert_messages_total", "Alert notifications that were accepted, by receiver.");
        write(family, |destination| destination.sent.load(Ordering::Relaxed));
        let family = Family::counter(
            "telemetry_alert_message_errors_total",
            "Failed attempts to send an alert notification, by receiver.",
        );
        write(family, |destination| destination.errors.load(Ordering::Relaxed));
        let family = Family::gauge(
            "telemetry_alert_receiver_failing",
            "1 if the last attempt to notify the receiver failed, otherwise 0.",
        );
        write(family, |destination| destination.is_failing.load(Ordering::Relaxed).into());
    }
}

impl Destination {
    fn new(name: String, endpoint: &Endpoint) -> Result<Self, InvalidEndpoint> {
        Ok(Destination {
            name,
            id: notification_log::fingerprint([&endpoint.url]),
            receiver: Receiver::new(endpoint)?,
            last_sent: Mutex::default(),
            sent: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            is_failing: AtomicBool::new(false),
        })
    }

    async fn post(&self, path: &str, body: &Value) -> Result<(), SendError> {
        *self.last_sent.lock() = Some(Instant::now());
        let outcome = self.receiver.post(path, &[("content-type", "application/json")], body.to_string()).await;
        let counter = if outcome.is_ok() { &self.sent } else { &self.errors };
        counter.fetch_add(1, Ordering::Relaxed);
        outcome.map(drop)
    }

    /// Records whether sending has failed, and logs the error unless the previous attempt had failed too.
    fn record_outcome(&self, error: Option<SendError>) {
        let was_failing = self.is_failing.swap(error.is_some(), Ordering::Relaxed);
        if let Some(error) = error
            && !was_failing
        {
            tracing::warn!(receiver = self.name, %error, "failed to send alerts; retrying");
        }
    }
}
