//! Sends the alerts of a control-plane node directly while there is no leader to send them.
//!
//! Normally, one elected node (the leader) sends all alerts. Leader election needs the API server, so there is no
//! leader during an outage, when alerts matter most. Every control-plane node therefore probes the API server. Once the
//! node's alert `KubeAPIDown` fires, the node sends its own alerts to the receivers. The node records what it has sent
//! in a *notification log* on its disk.

use client::Client;
use controller::{Action, All, Controller, Error};
use jiff::Timestamp;
use telemetry_api::alerts::Alert;
use tokio::sync::Mutex;

use super::notify::notification_log::NotificationLog;
use super::rules::{self, API_DOWN};
use super::{Alerts, INTERVAL, objects};

/// The log is kept on disk because an outage often ends with a reboot, after which the alerts must still be resolved.
const FILE: &str = "sent-alone.json";

struct State {
    /// The notifications that this node has sent by itself.
    notification_log: NotificationLog,
    /// The notifications that the leader has sent about this node, as last read. They are not repeated in an outage.
    sent_by_leader: NotificationLog,
}

/// Runs on every control plane, whether or not it is the leader. Never returns.
pub(super) async fn run(alerts: &Alerts, client: &Client) {
    let path = alerts.directory.join(FILE);
    let notification_log = daemon::task::blocking(move || super::load(&path)).await;
    let state = Mutex::new(State { notification_log, sent_by_leader: NotificationLog::default() });
    Controller::singleton("fallback-alerts").run(|All| reconcile(alerts, client, &state)).await;
}

async fn reconcile(alerts: &Alerts, client: &Client, state: &Mutex<State>) -> Result<Action, Error> {
    let mut state = state.lock().await;
    let State { notification_log, sent_by_leader } = &mut *state;
    // This read is also the probe. Unlike a health check, it fails if the API server has no working store.
    let response = objects::read_notification_log(client).await;
    let is_api_down = response.is_err();
    *alerts.is_api_down.lock() = Some(is_api_down);
    if let Ok(stored) = response {
        *sent_by_leader = stored;
        // Keep only the alerts that this node evaluates itself.
        sent_by_leader
            .retain(|alert| alert.labels.get("node") == Some(&alerts.node) && !rules::is_cluster_rule(&alert.name));
    }

    let before = notification_log.clone();
    let firing = alerts.node_alerts.borrow().clone();
    let now = Timestamp::now().as_second();
    let has_changed = plan(notification_log, sent_by_leader, firing, is_api_down, now);
    if !notification_log.is_empty() {
        alerts.notifier.send(notification_log, has_changed, now).await;
    } else if !before.is_empty() {
        // The log has just become empty, so this node stops sending. Stop reporting its receivers as failing.
        alerts.notifier.clear_failures();
    }
    if notification_log.differs_from(&before) {
        alerts.save(FILE, &*notification_log).await;
    }
    Ok(Action::Requeue(INTERVAL))
}

/// Updates this node's notification log. Returns true if an alert has begun or ended.
///
/// While the probe fails and `KubeAPIDown` fires, the log holds all alerts of this node. At all other times, the log
/// holds only the outage alerts `etcdNoLeader` and `KubeAPIDown`, which a leader never sends.
fn plan(
    notification_log: &mut NotificationLog,
    sent_by_leader: &mut NotificationLog,
    mut firing: Vec<Alert>,
    is_api_down: bool,
    now: i64,
) -> bool {
    if is_api_down && firing.iter().any(|alert| alert.name == API_DOWN) {
        // Take over the leader's records, so that the alerts which it has already sent are not sent again.
        notification_log.insert_missing(std::mem::take(sent_by_leader));
    } else {
        notification_log.retain(|alert| rules::is_outage_alert(&alert.name));
        firing.retain(|alert| rules::is_outage_alert(&alert.name));
    }
    // `update` asks which alerts have an unknown state. A node always knows the state of its own alerts.
    let is_unknown = |_: &Alert| false;
    !notification_log.update(firing, is_unknown, now).changes.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::notify::notification_log::tests::alert;

    #[test]
    fn a_node_sends_its_alerts_only_during_an_outage_and_without_duplicates() {
        let (mut notification_log, mut sent_by_leader) = (NotificationLog::default(), NotificationLog::default());
        // `alert("A1")` builds the alert named A of node 1. At time 0, the leader delivers it to the webhook "hook".
        sent_by_leader.update(vec![alert("A1")], |_| false, 0);
        sent_by_leader.mark_delivered("hook", "A", 0);
        // The rows are consecutive calls of `plan`, at time 1. Columns: the firing alerts, whether the probe fails, and
        // the names of the alerts for which a message is due, because they have begun or ended.
        for (firing, is_down, expected) in [
            ("A", false, ""),
            // A failed probe alone is not enough to send B.
            ("A B", true, ""),
            // An alert about the outage itself is always sent.
            ("A B etcdNoLeader", true, "etcdNoLeader"),
            // With KubeAPIDown, B is sent too. The leader has sent A, so A is due only when it ends.
            ("A B etcdNoLeader KubeAPIDown", true, "B KubeAPIDown"),
            ("B etcdNoLeader KubeAPIDown", true, "A"),
            // The API server is back, so C is left to the leader.
            ("C etcdNoLeader KubeAPIDown", false, ""),
            // This node still reports the end of each alert about the outage.
            ("C KubeAPIDown", false, "etcdNoLeader"),
            ("C", false, "KubeAPIDown"),
            ("C", false, ""),
        ] {
            // `alert("X1")` only supplies the other fields of an alert of node 1.
            let own = firing.split(' ').map(|name| Alert { name: name.into(), ..alert("X1") }).collect();
            plan(&mut notification_log, &mut sent_by_leader, own, is_down, 1);
            let names: Vec<_> =
                notification_log.due_groups("hook", 1).iter().map(|group| group.name.to_owned()).collect();
            assert_eq!(names.join(" "), expected, "{firing}");
            for name in &names {
                notification_log.mark_delivered("hook", name, 1);
            }
        }
    }
}
