//! Alerts for what ends clusters.
//!
//! Every node evaluates the [`rules`] about itself, and the [`tracker`] says which fire. The [`leader`] gathers those
//! of all nodes through the API server, adds the cluster's own, and has [`notify`] send them. A control plane that
//! reaches no API server sends its own ([`alone`]).

mod alone;
mod facts;
mod leader;
mod node;
mod notify;
mod objects;
mod rules;
mod tracker;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use client::Client;
use daemon::fs::WriteOptions;
use daemon::metrics::{Kind, Page};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use telemetry_api::alerts::Alert;
use telemetry_api::series::{Labels, Query};
use telemetry_api::settings;
use tokio::sync::watch;
use tsdb::Db;

use crate::blocking::blocking;
use crate::pods::Pods;
use crate::receiver::InvalidEndpoint;
use facts::{Facts, Observed};
use notify::Notifier;
use tracker::Tracker;

/// That of the scrapes.
const INTERVAL: Duration = Duration::from_secs(30);
/// Coalesces changes, of which a node with busy pods has many.
const PAUSE: Duration = Duration::from_secs(1);
/// Without it, a restart would resolve every alert and raise it again after its hold.
const FIRING_FILE: &str = "firing.json";

pub struct Alerts {
    node: String,
    directory: PathBuf,
    history: Arc<Db>,
    notifier: Notifier,
    /// Receivers hear of alerts that begin or end, and not of new figures.
    own: watch::Sender<Vec<Alert>>,
    /// Empty unless this node leads.
    of_cluster: Mutex<Vec<Alert>>,
    left_out: AtomicUsize,
    is_api_down: Mutex<Option<bool>>,
}

/// Sends the alerts of the whole cluster until the future is dropped, or removes their record if they are switched off.
pub async fn lead(alerts: Option<&Arc<Alerts>>, client: &Client) {
    if let Some(alerts) = alerts {
        return leader::run(alerts, client).await;
    }
    while objects::delete_ledger(client).await.is_err() {
        tokio::time::sleep(INTERVAL).await;
    }
    std::future::pending().await
}

impl Alerts {
    pub fn new(
        node: &str,
        directory: PathBuf,
        history: Arc<Db>,
        settings: &settings::Alerts,
        external_labels: &Labels,
    ) -> Result<Self, InvalidEndpoint> {
        let notifier = Notifier::new(settings, external_labels.clone())?;
        let (own, of_cluster, left_out, is_api_down) = Default::default();
        let alerts = Alerts { node: node.into(), directory, history, notifier, own, of_cluster, left_out, is_api_down };
        alerts.own.send_replace(alerts.load(FIRING_FILE));
        Ok(alerts)
    }

    pub fn firing(&self) -> Vec<Alert> {
        let own = self.own.borrow().clone();
        [own, self.of_cluster.lock().clone()].concat()
    }

    /// Runs for the life of the process. Only a control plane has a `controller`.
    pub async fn run(self: Arc<Self>, pods: Arc<Pods>, controller: Option<Client>) {
        let standing_by = async {
            if let Some(client) = &controller {
                alone::run(&self, client).await;
            }
        };
        tokio::join!(self.follow(&pods), standing_by);
    }

    async fn follow(self: &Arc<Self>, pods: &Pods) {
        let labels = Labels::from([("node".to_owned(), self.node.clone())]);
        let tracker = Arc::new(Mutex::new(Tracker::new(rules::OF_NODE, labels, &self.own.borrow())));
        let mut changes = pods.changes();
        loop {
            let (pods, is_api_down) = (pods.is_synced().then(|| pods.all()), *self.is_api_down.lock());
            let firing = self.evaluate(&tracker, Observed { pods, is_api_down, ..Observed::default() }).await;
            let has_changed = self.own.send_if_modified(|own| {
                let before = std::mem::replace(own, firing.clone());
                let identity = |alert: &Alert| (alert.name.clone(), alert.labels.clone());
                !before.iter().map(identity).eq(own.iter().map(identity))
            });
            if has_changed {
                self.save(FIRING_FILE, &firing).await;
            }
            tokio::time::sleep(PAUSE).await;
            let _ = tokio::time::timeout(INTERVAL - PAUSE, changes.changed()).await;
        }
    }

    async fn evaluate(self: &Arc<Self>, tracker: &Arc<Mutex<Tracker>>, observed: Observed) -> Vec<Alert> {
        let (alerts, tracker) = (Arc::clone(self), Arc::clone(tracker));
        blocking(move || {
            let now = Timestamp::now();
            let history = |query: &Query| {
                let series = alerts.history.query(query, now.as_millisecond());
                series.inspect_err(|error| tracing::warn!(query.name, %error, "a rule cannot be evaluated")).ok()
            };
            let facts = Facts { node: &alerts.node, now, history: &history, observed: &observed };
            tracker.lock().evaluate(&facts, Instant::now())
        })
        .await
    }

    /// A file that is missing or damaged costs only some messages that are sent again.
    fn load<T: DeserializeOwned + Default>(&self, file: &str) -> T {
        let bytes = std::fs::read(self.directory.join(file)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// A full disk must not keep its own alert from firing, so a failure is only logged.
    async fn save(&self, file: &str, state: &impl Serialize) {
        let (path, bytes) = (self.directory.join(file), serde_json::to_vec(state).unwrap_or_default());
        if let Err(error) = blocking(move || daemon::fs::write_atomic(&path, &bytes, WriteOptions::PRIVATE)).await {
            tracing::warn!(%error, "failed to save the state of alerts");
        }
    }

    pub fn metrics(&self, page: &mut Page) {
        page.single("telemetry_alerts_firing", Kind::Gauge, "Alerts that this node raises.", self.firing().len());
        let help = "Alerts that this node, as the leader, does not send because too many fire.";
        page.single("telemetry_alerts_left_out", Kind::Gauge, help, self.left_out.load(Ordering::Relaxed));
        self.notifier.metrics(page);
    }
}
