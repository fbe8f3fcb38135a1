//! Computes the finalizers and status of a ServiceCIDR. Pure.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{meta, time, tree};
use ipnet::IpNet;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{clock, object, protection};

/// Seconds that allocators get to notice that a ServiceCIDR is terminating.
const DELETION_GRACE_PERIOD: i64 = 10;
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";

/// The changed finalizers or status, and the requeue delay.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) finalizers: Option<Vec<String>>,
    pub(super) status: Option<Value>,
    pub(super) next: Option<Duration>,
}

/// Plans one sync. `used` are all allocated Service IPs.
pub(super) fn plan(range: &Value, all: &[Arc<Value>], used: &[&str], now: Timestamp) -> Plan {
    let others: Vec<&Arc<Value>> = all
        .iter()
        .filter(|other| meta::uid(other) != meta::uid(range) && meta::deletion_timestamp(other).is_none())
        .collect();
    let needed = |address: &&str| {
        let Ok(address) = address.parse::<IpAddr>() else { return false };
        contains(range, address) && !others.iter().any(|other| contains(other, address))
    };
    let deleted = meta::deletion_timestamp(range).and_then(clock::parse);
    let in_use = deleted.is_some() && used.iter().any(needed);
    let left = deleted.map(|deleted| clock::until(now, clock::plus(deleted, DELETION_GRACE_PERIOD)));
    if let Some(left) = left.filter(|left| !in_use && !left.is_zero()) {
        return Plan { next: Some(left), ..Plan::default() };
    }
    let finalizers = protection::plan(range, FINALIZER, in_use);
    let condition = if in_use {
        json!({"type": "Ready", "status": "False", "reason": "Terminating",
               "message": "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR"})
    } else {
        json!({"type": "Ready", "status": "True", "reason": "", "message": "Kubernetes Service CIDR is ready"})
    };
    let mut conditions = tree::items(range, &["status", "conditions"]).to_vec();
    let changed = object::set_condition(&mut conditions, condition, &time::rfc3339(now));
    Plan { finalizers, status: changed.then(|| json!({"conditions": conditions})), next: None }
}

pub(super) fn contains(range: &Value, address: IpAddr) -> bool {
    tree::items(range, &["spec", "cidrs"]).iter().filter_map(Value::as_str).any(|cidr| within(cidr, address))
}

fn within(cidr: &str, address: IpAddr) -> bool {
    cidr.parse::<IpNet>().is_ok_and(|network| network.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(name: &str, cidr: &str, terminating: bool) -> Arc<Value> {
        let mut range = json!({"metadata": {"uid": name, "finalizers": [FINALIZER]}, "spec": {"cidrs": [cidr]}});
        if terminating {
            range["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        }
        Arc::new(range)
    }

    #[test]
    fn cidr_in_use_is_not_deleted() {
        let used = ["10.96.0.1", "fd00::1"];
        let now = "2026-01-01T00:00:10Z".parse().unwrap();
        let terminating = range("a", "10.96.0.0/16", true);
        let alone = plan(&terminating, std::slice::from_ref(&terminating), &used, now);
        assert_eq!(alone.finalizers, None);
        assert_eq!(alone.status.unwrap()["conditions"][0]["reason"], "Terminating");
        let covered = [Arc::clone(&terminating), range("b", "10.0.0.0/8", false)];
        assert_eq!(plan(&terminating, &covered, &used, now).finalizers, Some(Vec::new()));
        let early = plan(&terminating, &covered, &used, "2026-01-01T00:00:04Z".parse().unwrap());
        assert_eq!(early, Plan { next: Some(Duration::from_secs(6)), ..Plan::default() }, "others may not know yet");
        let elsewhere = range("c", "192.168.0.0/24", true);
        assert_eq!(plan(&elsewhere, &covered, &used, now).finalizers, Some(Vec::new()));
        let ready = plan(&covered[1], &covered, &used, now);
        assert_eq!(ready.status.unwrap()["conditions"][0]["status"], "True");
        for (cidr, address, expected) in
            [("0.0.0.0/0", "1.2.3.4", true), ("10.0.0.0/31", "10.0.0.2", false), ("fd00::/64", "fd00::5", true)]
        {
            assert_eq!(within(cidr, address.parse().unwrap()), expected, "{cidr} {address}");
        }
    }
}
