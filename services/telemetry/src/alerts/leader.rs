//! The work of the elected node: once for the cluster, it gathers the alerts, records their Events and sends them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use client::{Client, EventRecorder};
use jiff::Timestamp;
use parking_lot::Mutex;
use telemetry_api::alerts::Alert;
use telemetry_api::series::Labels;

use super::facts::Observed;
use super::notify::ledger::{Entry, Ledger};
use super::objects::{self, AlertList, Error};
use super::tracker::Tracker;
use super::{Alerts, INTERVAL, rules};

const VOLUMES_INTERVAL: Duration = Duration::from_mins(2);

/// Withdraws what only a leader may say, however its work ends.
struct Term<'a>(&'a Alerts);

impl Drop for Term<'_> {
    fn drop(&mut self) {
        self.0.of_cluster.lock().clear();
        self.0.left_out.store(0, Ordering::Relaxed);
        self.0.notifier.rest();
    }
}

pub(super) async fn run(alerts: &Arc<Alerts>, client: &Client) {
    let _term = Term(alerts);
    let mut ledger = loop {
        match logged("read the record of sent alerts", objects::read_ledger(client).await) {
            Some(ledger) => break ledger,
            None => tokio::time::sleep(INTERVAL / 6).await,
        }
    };
    let mut saved = ledger.clone();
    let fired: Vec<_> = ledger.entries().filter(|it| it.resolved.is_none()).map(|it| it.alert.clone()).collect();
    let tracker = Arc::new(Mutex::new(Tracker::new(rules::OF_CLUSTER, Labels::new(), &fired)));
    let events = EventRecorder::new(client.clone(), "telemetry", Some(&alerts.node));
    let nodes = super::node::Node::watch_all(client);
    let (mut volumes, mut volumes_read) = (None, None::<Instant>);
    let mut own = alerts.own.subscribe();
    loop {
        if volumes_read.is_none_or(|time| time.elapsed() >= VOLUMES_INTERVAL) {
            volumes = logged("list the volumes", objects::list_volumes(client).await).map(Arc::new);
            volumes_read = Some(Instant::now());
        }
        let listed = logged("list the alerts of the nodes", objects::list_alerts(client).await);
        let observed = Observed {
            nodes: nodes.is_synced().then(|| nodes.list()),
            silent_nodes: listed.as_ref().map(|list| list.left_out.keys().cloned().collect()),
            volumes: volumes.clone(),
            ..Observed::default()
        };
        let of_cluster = alerts.evaluate(&tracker, observed).await;
        alerts.of_cluster.lock().clone_from(&of_cluster);

        let now = Timestamp::now().as_second();
        let local = [own.borrow_and_update().clone(), of_cluster].concat();
        let (firing, is_unknown) = merge(&alerts.node, local, listed);
        let update = ledger.update(firing, is_unknown, now);
        if alerts.left_out.swap(update.left_out, Ordering::Relaxed) < update.left_out {
            tracing::warn!(count = update.left_out, "too many alerts fire: some are not sent");
        }
        alerts.notifier.send(&mut ledger, !update.changes.is_empty(), now).await;
        save(client, &ledger, &mut saved).await;
        for entry in &update.changes {
            record(&events, client, entry, &alerts.node).await;
        }
        let _ = tokio::time::timeout(INTERVAL, own.changed()).await;
    }
}

fn logged<T>(what: &str, outcome: Result<T, Error>) -> Option<T> {
    outcome.inspect_err(|error| tracing::warn!(%error, "failed to {what}")).ok()
}

/// Returns what is known to fire, and a test for the alerts whose nodes have not said. The leader's `local` alerts
/// replace their older copies in the list.
fn merge(leader: &str, local: Vec<Alert>, listed: Option<AlertList>) -> (Vec<Alert>, impl Fn(&Alert) -> bool) {
    let is_local = move |alert: &Alert| {
        rules::is_of_cluster(&alert.name) || alert.labels.get("node").is_none_or(|node| node == leader)
    };
    let (items, silent) = listed.map(|list| (list.items, list.left_out)).unzip();
    let all = items.into_iter().flatten().filter(|alert| !is_local(alert)).chain(local);
    let firing = all.filter(|alert| !rules::is_sent_alone(&alert.name)).collect();
    let is_unknown = move |alert: &Alert| {
        !is_local(alert) && silent.as_ref().is_none_or(|silent| silent.contains_key(&alert.labels["node"]))
    };
    (firing, is_unknown)
}

/// Follows the messages, so that a leader that dies in between causes one too many rather than one too few.
async fn save(client: &Client, ledger: &Ledger, saved: &mut Ledger) {
    if ledger.differs_from(saved)
        && logged("record the sent alerts", objects::write_ledger(client, ledger).await).is_some()
    {
        saved.clone_from(ledger);
    }
}

async fn record(events: &EventRecorder, client: &Client, Entry { alert, resolved, .. }: &Entry, leader: &str) {
    let (kind, message) = match resolved {
        None => ("Warning", format!("{} {}", alert.description, alert.remedy)),
        Some(_) => ("Normal", format!("Resolved: {}", alert.description)),
    };
    events.event(&objects::subject(client, alert, leader).await, kind, &alert.name, &message).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::notify::ledger::tests::alert;

    #[test]
    fn only_a_node_that_answers_can_resolve_its_alerts() {
        let named = |name: &str| Alert { name: name.into(), ..alert("X3") };
        let items = vec![alert("A1"), alert("B2"), named("KubeNodeNotReady"), named(rules::API_DOWN)];
        let list = AlertList { items, left_out: [("3".into(), "timeout".into())].into() };
        let asked = [alert("A1"), alert("A2"), alert("A3"), named("KubeNodeNotReady")];
        for (listed, expected, unknown) in [
            (Some(list), vec![alert("B2"), alert("C1")], [false, false, true, false]),
            (None, vec![alert("C1")], [false, true, true, false]),
        ] {
            let (firing, is_unknown) = merge("1", vec![alert("C1")], listed);
            assert_eq!((firing, asked.each_ref().map(is_unknown)), (expected, unknown));
        }
    }
}
