//! Built-in alerts for the conditions that endanger a cluster.
//!
//! Every node evaluates the [`rules`] about itself, and a [`tracker`] decides which of them fire. The elected
//! [`leader`] collects the alerts of all nodes through the API server, evaluates the rules about the whole cluster, and
//! sends everything with [`notify`]. While the API server is down, each control-plane node sends its own
//! alerts ([`fallback`]).

mod facts;
mod fallback;
mod leader;
mod node;
mod notify;
mod objects;
mod rules;
mod tracker;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use client::Client;
use controller::{Action, All, Controller};
use daemon::backoff::Backoff;
use daemon::fs::WriteOptions;
use daemon::metrics::{Family, Page};
use daemon::task::blocking;
use futures_util::stream;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use telemetry_api::alerts::{Alert, FAILED_MIRROR_DISKS};
use telemetry_api::series::{Labels, Query};
use telemetry_api::settings;
use tokio::sync::watch;
use tsdb::Db;

use crate::pods::Pods;
use crate::receiver::InvalidEndpoint;
use facts::{Facts, Observed};
use notify::Notifier;
use tracker::Tracker;

/// The interval of evaluation, which is the same as that of scraping.
const INTERVAL: Duration = Duration::from_secs(30);
/// The minimum time between two evaluations that are triggered by pod changes. A busy node has many such changes.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The file that stores the firing alerts. Without it, a restart would resolve all alerts, and raise them again a few
/// minutes later.
const FIRING_FILE: &str = "firing.json";

/// The state of alerting on this node.
pub struct Alerts {
    node: String,
    directory: PathBuf,
    /// The node's database of recent metrics.
    history: Arc<Db>,
    notifier: Notifier,
    /// The alerts of this node's rules. Subscribers are woken when an alert begins or ends, not when its text changes.
    node_alerts: watch::Sender<Vec<Alert>>,
    /// The alerts of the cluster's rules. Empty unless this node is the leader.
    cluster_alerts: Mutex<Vec<Alert>>,
    /// The number of alerts that the leader does not send because too many fire.
    left_out: AtomicUsize,
    /// The result of the last probe of the API server. It is `None` before the first probe, and on workers.
    is_api_down: Mutex<Option<bool>>,
}

/// Does the leader's work until the future is dropped. If alerts are disabled, it only deletes the ConfigMap that
/// logs the sent notifications.
pub async fn lead(alerts: Option<&Arc<Alerts>>, client: &Client) {
    if let Some(alerts) = alerts {
        return leader::run(alerts, client).await;
    }
    let delete = |All| async {
        objects::delete_notification_log(client).await?;
        Ok(Action::AwaitChange)
    };
    Controller::singleton("alerts-cleanup").backoff(Backoff::new(Duration::from_secs(1), INTERVAL)).run(delete).await;
}

impl Alerts {
    pub fn new(
        node: &str,
        directory: PathBuf,
        history: Arc<Db>,
        settings: &settings::Alerts,
        external_labels: &Labels,
    ) -> Result<Self, InvalidEndpoint> {
        Ok(Alerts {
            node: node.to_owned(),
            history,
            notifier: Notifier::new(settings, external_labels.clone())?,
            node_alerts: watch::Sender::new(load(&directory.join(FIRING_FILE))),
            cluster_alerts: Mutex::default(),
            left_out: AtomicUsize::new(0),
            is_api_down: Mutex::default(),
            directory,
        })
    }

    pub fn firing(&self) -> Vec<Alert> {
        let own = self.node_alerts.borrow().clone();
        [own, self.cluster_alerts.lock().clone()].concat()
    }

    /// Evaluates this node's rules for the life of the process. `control_plane_client` is `None` on a worker.
    pub async fn run(self: Arc<Self>, pods: Arc<Pods>, control_plane_client: Option<Client>) {
        let fallback = async {
            if let Some(client) = &control_plane_client {
                fallback::run(&self, client).await;
            }
        };
        tokio::join!(self.run_node_rules(&pods), fallback);
    }

    async fn run_node_rules(self: &Arc<Self>, pods: &Pods) {
        let labels = Labels::from([("node".to_owned(), self.node.clone())]);
        let tracker = Arc::new(Mutex::new(Tracker::new(rules::NODE_RULES, labels, &self.node_alerts.borrow())));
        let pod_changes = stream::unfold(pods.changes(), |mut receiver| async move {
            tokio::time::sleep(MIN_INTERVAL).await;
            receiver.changed().await.ok()?;
            Some((All, receiver))
        });
        // A machine without the file has no mirror and needs no polling. If it gets a mirrored volume later, the
        // periodic evaluation notices a failure.
        let mirror_changes = stream::unfold(failed_mirror_disks().await, |known| async move {
            known.as_ref()?;
            loop {
                tokio::time::sleep(MIN_INTERVAL).await;
                let current = failed_mirror_disks().await;
                if current != known {
                    return Some((All, current));
                }
            }
        });
        Controller::singleton("node-alerts")
            .reconcile_on(stream::select(pod_changes, mirror_changes))
            .run(|All| self.reconcile(&tracker, pods))
            .await;
    }

    async fn reconcile(
        self: &Arc<Self>,
        tracker: &Arc<Mutex<Tracker>>,
        pods: &Pods,
    ) -> Result<Action, controller::Error> {
        let is_api_down = *self.is_api_down.lock();
        let pods = if pods.is_synced() { Some(pods.all()) } else { None };
        let failed_mirror_disks = Some(failed_mirror_disks().await.unwrap_or_default());
        let observed = Observed { pods, is_api_down, failed_mirror_disks, ..Observed::default() };
        let firing = self.evaluate(tracker, observed).await;
        let has_changed = self.node_alerts.send_if_modified(|current| {
            let has_changed = !current.iter().map(identity).eq(firing.iter().map(identity));
            current.clone_from(&firing);
            has_changed
        });
        if has_changed {
            self.save(FIRING_FILE, &firing).await;
        }
        Ok(Action::Requeue(INTERVAL))
    }

    /// Evaluates the rules of a tracker on a blocking thread, since they read the history from disk.
    async fn evaluate(self: &Arc<Self>, tracker: &Arc<Mutex<Tracker>>, observed: Observed) -> Vec<Alert> {
        let alerts = Arc::clone(self);
        let tracker = Arc::clone(tracker);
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

    /// Writes a state file. A failure is only logged, because a full disk must not suppress the alert about it.
    async fn save(&self, file: &str, state: &impl Serialize) {
        let path = self.directory.join(file);
        let bytes = serde_json::to_vec(state).unwrap_or_default();
        if let Err(error) = blocking(move || daemon::fs::write_atomic(&path, &bytes, WriteOptions::PRIVATE)).await {
            tracing::warn!(%error, "failed to save the state of alerts");
        }
    }

    pub fn metrics(&self, page: &mut Page) {
        page.single(
            Family::gauge("telemetry_alerts_firing", "Alerts that are firing on this node."),
            self.firing().len(),
        );
        let family = Family::gauge(
            "telemetry_alerts_left_out",
            "Alerts that this node, as the leader, does not send because too many are firing.",
        );
        page.single(family, self.left_out.load(Ordering::Relaxed));
        self.notifier.metrics(page);
    }
}

/// Reads the serial numbers of the mirrors' failed disks. Returns `None` if the machine has no mirror.
async fn failed_mirror_disks() -> Option<Vec<String>> {
    let text = blocking(|| std::fs::read_to_string(FAILED_MIRROR_DISKS)).await.ok()?;
    Some(text.lines().map(str::to_owned).collect())
}

fn identity(alert: &Alert) -> (&str, &Labels) {
    (&alert.name, &alert.labels)
}

/// Reads a state file with blocking I/O. A missing or damaged file counts as empty, which at worst repeats some
/// notifications.
fn load<T: DeserializeOwned + Default>(path: &Path) -> T {
    let bytes = std::fs::read(path).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}
