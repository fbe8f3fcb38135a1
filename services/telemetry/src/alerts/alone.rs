//! Without an API server there is no leader, just when the alerts matter most. So every control plane watches for
//! that, and then sends its own alerts by itself.

use client::Client;
use jiff::Timestamp;
use telemetry_api::alerts::Alert;

use super::notify::ledger::Ledger;
use super::rules::{self, API_DOWN};
use super::{Alerts, INTERVAL, objects};

/// A reboot is a likely end of the outage, and the receivers must still hear of that.
const FILE: &str = "sent-alone.json";

pub(super) async fn run(alerts: &Alerts, client: &Client) {
    let mut ledger: Ledger = alerts.load(FILE);
    // What the last leader has sent about this node.
    let mut known = Ledger::default();
    loop {
        // Unlike a probe of health, this needs the store too.
        let read = objects::read_ledger(client).await;
        let is_down = read.is_err();
        *alerts.is_api_down.lock() = Some(is_down);
        if let Ok(read) = read {
            known = read;
            known.retain(|it| it.labels.get("node") == Some(&alerts.node) && !rules::is_of_cluster(&it.name));
        }
        let (before, own, now) = (ledger.clone(), alerts.own.borrow().clone(), Timestamp::now().as_second());
        let has_changed = plan(&mut ledger, &mut known, own, is_down, now);
        if ledger.entries().next().is_some() {
            alerts.notifier.send(&mut ledger, has_changed, now).await;
        } else if before.entries().next().is_some() {
            alerts.notifier.rest();
        }
        if ledger.differs_from(&before) {
            alerts.save(FILE, &ledger).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Takes over this node's alerts while the API is down, and otherwise keeps only those that say so. Returns true
/// if any has begun or ended.
fn plan(ledger: &mut Ledger, known: &mut Ledger, mut own: Vec<Alert>, is_down: bool, now: i64) -> bool {
    if is_down && own.iter().any(|alert| alert.name == API_DOWN) {
        ledger.adopt(std::mem::take(known));
    } else {
        ledger.retain(|alert| rules::is_sent_alone(&alert.name));
        own.retain(|alert| rules::is_sent_alone(&alert.name));
    }
    !ledger.update(own, |_| false, now).changes.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerts::notify::ledger::tests::alert;

    #[test]
    fn a_control_plane_speaks_only_during_a_long_outage_and_repeats_nothing() {
        let (mut ledger, mut known) = (Ledger::default(), Ledger::default());
        known.update(vec![alert("A1")], |_| false, 0);
        known.delivered("hook", "A", 0);
        for (firing, is_down, expected) in [
            ("A", false, ""),
            ("A B", true, ""),
            ("A B etcdNoLeader", true, "etcdNoLeader"),
            ("A B etcdNoLeader KubeAPIDown", true, "B KubeAPIDown"),
            ("B etcdNoLeader KubeAPIDown", true, "A"),
            ("C etcdNoLeader KubeAPIDown", false, ""),
            ("C KubeAPIDown", false, "etcdNoLeader"),
            ("C", false, "KubeAPIDown"),
            ("C", false, ""),
        ] {
            let own = firing.split(' ').map(|name| Alert { name: name.into(), ..alert("X1") }).collect();
            plan(&mut ledger, &mut known, own, is_down, 1);
            let names: Vec<_> = ledger.owed("hook", 1).iter().map(|group| group[0].1.alert.name.clone()).collect();
            assert_eq!(names.join(" "), expected, "{firing}");
            names.iter().for_each(|name| ledger.delivered("hook", name, 1));
        }
    }
}
