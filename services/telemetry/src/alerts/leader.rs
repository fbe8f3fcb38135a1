//! The alert controller of the elected control-plane node. It runs once for the whole cluster.
//!
//! Each pass evaluates the cluster's rules, collects the alerts of all nodes through the API server, notifies the
//! receivers, and records an Event for each alert that has begun or ended. The *notification log*, which records what
//! has been sent, is stored in a ConfigMap, so that the next leader repeats no message.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use client::{Client, EventRecorder};
use controller::{Action, All, Controller, Informer};
use daemon::backoff::Backoff;
use futures_util::stream;
use jiff::Timestamp;
use parking_lot::Mutex;
use telemetry_api::alerts::Alert;
use telemetry_api::series::Labels;

use super::facts::{LabeledClaim, Observed, Volume};
use super::node::Node;
use super::notify::notification_log::{Entry, NotificationLog};
use super::objects::{self, AlertList, Error};
use super::tracker::Tracker;
use super::{Alerts, INTERVAL, rules};

/// How often the LocalVolumes are listed.
const VOLUMES_INTERVAL: Duration = Duration::from_mins(2);
/// No alert is sent until the notification log has been read, so retries stay frequent.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

struct Leader<'a> {
    alerts: &'a Arc<Alerts>,
    client: &'a Client,
    events: EventRecorder,
    nodes: Informer<Node>,
    /// `None` until the notification log has been read.
    state: tokio::sync::Mutex<Option<State>>,
}

/// What one pass leaves for the next.
struct State {
    notification_log: NotificationLog,
    /// The notification log as the ConfigMap has it.
    saved: NotificationLog,
    tracker: Arc<Mutex<Tracker>>,
    /// `None` if the last attempt to list the volumes has failed.
    volumes: Option<Arc<Vec<Volume>>>,
    /// The claims that have the backup label. `None` if the last attempt to list them has failed.
    labeled_claims: Option<Arc<Vec<LabeledClaim>>>,
    volumes_listed_at: Option<Instant>,
}

/// Runs a pass periodically, and whenever an alert of this node begins or ends, until the future is dropped.
pub(super) async fn run(alerts: &Arc<Alerts>, client: &Client) {
    let leader = Leader {
        alerts,
        client,
        events: EventRecorder::new(client.clone(), "telemetry", Some(&alerts.node)),
        nodes: Node::watch_all(client),
        state: tokio::sync::Mutex::new(None),
    };
    let local_changes = stream::unfold(alerts.node_alerts.subscribe(), |mut receiver| async move {
        receiver.changed().await.ok()?;
        Some((All, receiver))
    });
    let controller = Controller::singleton("cluster-alerts").backoff(BACKOFF).reconcile_on(local_changes);
    controller.run(|All| leader.reconcile()).await;
}

impl Leader<'_> {
    async fn reconcile(&self) -> Result<Action, controller::Error> {
        let mut guard = self.state.lock().await;
        let state = match &mut *guard {
            Some(state) => state,
            empty @ None => empty.insert(State::new(objects::read_notification_log(self.client).await?)),
        };
        let listed = ok_or_warn("list the alerts of the nodes", objects::list_alerts(self.client).await);
        let cluster_alerts = self.evaluate_cluster_rules(state, listed.as_ref()).await;
        self.alerts.cluster_alerts.lock().clone_from(&cluster_alerts);

        let now = Timestamp::now().as_second();
        let (firing, is_unknown) = merge(&self.alerts.node, self.alerts.firing(), listed);
        let update = state.notification_log.update(firing, is_unknown, now);
        // `left_out` counts the alerts that are not sent because too many fire.
        let previously_left_out = self.alerts.left_out.swap(update.left_out, Ordering::Relaxed);
        if update.left_out > previously_left_out {
            tracing::warn!(count = update.left_out, "too many alerts fire: some are not sent");
        }
        self.alerts.notifier.send(&mut state.notification_log, !update.changes.is_empty(), now).await;
        // The log is saved after sending. If the leader dies in between, a message is repeated instead of lost.
        state.save(self.client).await;
        for entry in &update.changes {
            self.record_event(entry).await;
        }
        Ok(Action::Requeue(INTERVAL))
    }

    async fn evaluate_cluster_rules(&self, state: &mut State, listed: Option<&AlertList>) -> Vec<Alert> {
        if state.volumes_listed_at.is_none_or(|time| time.elapsed() >= VOLUMES_INTERVAL) {
            state.volumes = ok_or_warn("list the volumes", objects::list_volumes(self.client).await).map(Arc::new);
            let claims = objects::list_labeled_claims(self.client).await;
            state.labeled_claims = ok_or_warn("list the claims", claims).map(Arc::new);
            state.volumes_listed_at = Some(Instant::now());
        }
        let observed = Observed {
            nodes: if self.nodes.is_synced() { Some(self.nodes.list()) } else { None },
            // The keys of `AlertList::left_out` are the nodes whose alerts the API server could not fetch.
            unresponsive_nodes: listed.map(|list| list.left_out.keys().cloned().collect()),
            volumes: state.volumes.clone(),
            labeled_claims: state.labeled_claims.clone(),
            ..Observed::default()
        };
        self.alerts.evaluate(&state.tracker, observed).await
    }

    async fn record_event(&self, Entry { alert, resolved, .. }: &Entry) {
        let (kind, message) = match resolved {
            None => ("Warning", format!("{} {}", alert.description, alert.remedy)),
            Some(_) => ("Normal", format!("Resolved: {}", alert.description)),
        };
        let subject = objects::subject(self.client, alert, &self.alerts.node).await;
        self.events.event(&subject, kind, &alert.name, &message).await;
    }
}

/// When the Lease is lost, this node stops reporting the cluster's alerts and the failures of their receivers.
impl Drop for Leader<'_> {
    fn drop(&mut self) {
        self.alerts.cluster_alerts.lock().clear();
        self.alerts.left_out.store(0, Ordering::Relaxed);
        self.alerts.notifier.clear_failures();
    }
}

impl State {
    /// Continues from the notification log of the previous leader.
    fn new(notification_log: NotificationLog) -> Self {
        let unresolved = notification_log.entries().filter(|entry| entry.resolved.is_none());
        let firing: Vec<_> = unresolved.map(|entry| entry.alert.clone()).collect();
        let tracker = Arc::new(Mutex::new(Tracker::new(rules::CLUSTER_RULES, Labels::new(), &firing)));
        State {
            saved: notification_log.clone(),
            notification_log,
            tracker,
            volumes: None,
            labeled_claims: None,
            volumes_listed_at: None,
        }
    }

    /// Writes the notification log if it has changed. After a failure, the next pass tries again.
    async fn save(&mut self, client: &Client) {
        if !self.notification_log.differs_from(&self.saved) {
            return;
        }
        match objects::write_notification_log(client, &self.notification_log).await {
            Ok(()) => self.saved.clone_from(&self.notification_log),
            Err(error) => tracing::warn!(%error, "failed to record the sent alerts"),
        }
    }
}

/// Logs an error and discards it, for requests without which a pass can continue.
fn ok_or_warn<T>(what: &str, outcome: Result<T, Error>) -> Option<T> {
    outcome.inspect_err(|error| tracing::warn!(%error, "failed to {what}")).ok()
}

/// Combines the leader's `local` alerts with those that were `listed` through the API server, which may include older
/// copies of the local alerts. `leader` is the name of this node.
///
/// Returns the alerts that fire, and a predicate for alerts whose state is unknown because their node has not
/// responded. Such alerts must not be resolved.
fn merge(leader: &str, local: Vec<Alert>, listed: Option<AlertList>) -> (Vec<Alert>, impl Fn(&Alert) -> bool) {
    // The leader itself evaluates the cluster's rules and its own node's rules, so `local` is the fresher source.
    let is_local = move |alert: &Alert| {
        rules::is_cluster_rule(&alert.name) || alert.labels.get("node").is_none_or(|node| node == leader)
    };
    let (mut firing, unresponsive) = match listed {
        Some(list) => (list.items, Some(list.left_out)),
        None => (Vec::new(), None),
    };
    firing.retain(|alert| !is_local(alert));
    firing.extend(local);
    // The leader never sends the alerts about an outage of the API server or the store. There is no leader during an
    // outage, so each node sends its own outage alerts.
    firing.retain(|alert| !rules::is_outage_alert(&alert.name));
    let is_unknown = move |alert: &Alert| {
        if is_local(alert) {
            return false;
        }
        match &unresponsive {
            Some(nodes) => nodes.contains_key(&alert.labels["node"]),
            // The list request has failed, which leaves the state of all other nodes unknown.
            None => true,
        }
    };
    (firing, is_unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::notify::notification_log::tests::alert;

    #[test]
    fn an_alert_is_recorded_and_resolved_across_faults_and_changes_of_the_leader() {
        controller_testing::simulate(0..3, async |cluster| {
            let directory = tempfile::tempdir().unwrap();
            let history = Arc::new(tsdb::Db::open(None));
            let settings = telemetry_api::settings::Alerts::default();
            let alerts = Alerts::new("1", directory.path().to_owned(), history, &settings, &Labels::new()).unwrap();
            let alerts = Arc::new(alerts);
            let shared = Arc::clone(&alerts);
            cluster.start_replicas(2, move |client| {
                let alerts = Arc::clone(&shared);
                async move { run(&alerts, &client).await }
            });
            let firing_in_config_map = || {
                let config_map = cluster.get::<objects::ConfigMap>("kube-system", "telemetry").unwrap_or_default();
                config_map.notification_log().entries().filter(|entry| entry.resolved.is_none()).count()
            };
            // `alert("A1")` is the alert A of node 1, which is this node.
            alerts.node_alerts.send_replace(vec![alert("A1")]);
            cluster.wait_until("the alert is recorded", || firing_in_config_map() == 1).await;
            alerts.node_alerts.send_replace(Vec::new());
            cluster.wait_until("the alert is resolved", || firing_in_config_map() == 0).await;
        });
    }

    #[test]
    fn only_a_node_that_answers_can_resolve_its_alerts() {
        // `alert("B2")` is the alert B of node 2. Node 1 is the leader, where only C fires. Node 3 does not respond.
        // The listed A1 is an outdated copy of a local alert, KubeNodeNotReady comes from a cluster rule, and
        // `API_DOWN` is an outage alert. `merge` therefore takes only B2 from the list.
        let named = |name: &str| Alert { name: name.into(), ..alert("X3") };
        let items = vec![alert("A1"), alert("B2"), named("KubeNodeNotReady"), named(rules::API_DOWN)];
        let list = AlertList { items, left_out: [("3".into(), "timeout".into())].into() };
        let asked = [alert("A1"), alert("A2"), alert("A3"), named("KubeNodeNotReady")];
        // Columns: the API server's list, the alerts that fire, and for each of `asked` whether its state is unknown.
        for (listed, expected, unknown) in [
            (Some(list), vec![alert("B2"), alert("C1")], [false, false, true, false]),
            (None, vec![alert("C1")], [false, true, true, false]),
        ] {
            let (firing, is_unknown) = merge("1", vec![alert("C1")], listed);
            assert_eq!((firing, asked.each_ref().map(is_unknown)), (expected, unknown));
        }
    }
}
