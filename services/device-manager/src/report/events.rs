//! Events on the Node and on pods when a device falls ill or recovers, and when classes contradict each other.

use std::collections::BTreeSet;

use serde_json::json;

use crate::Context;
use crate::classes::Withheld;
use crate::ledger::PodReference;
use crate::view::View;

pub const UNHEALTHY: &str = "DeviceUnhealthy";
const HEALTHY: &str = "DeviceHealthy";

/// A fact about a device that concerns a pod, or else the Node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Notice {
    device: String,
    pod: Option<PodReference>,
    reason: &'static str,
    message: String,
}

pub async fn record(context: &Context) {
    let name = &context.flags.node_name;
    // `kubectl describe node` looks for the name in the place of the UID.
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": name}});
    let (mut views, mut before) = (context.manager.subscribe(), BTreeSet::new());
    loop {
        let now = notices(&views.latest());
        for notice in news(&before, &now) {
            let object = notice.pod.as_ref().map_or_else(|| node.clone(), PodReference::object);
            let kind = if notice.reason == HEALTHY { "Normal" } else { "Warning" };
            context.note(&object, kind, notice.reason, notice.message.clone());
        }
        before = now;
        views.changed().await;
    }
}

fn notices(view: &View) -> BTreeSet<Notice> {
    let mut notices = BTreeSet::new();
    for entry in &view.entries {
        let name = &entry.device.name;
        let notice = |pod, reason, message| Notice { device: name.clone(), pod, reason, message };
        let withheld = match &entry.withheld {
            Some(withheld @ Withheld::Conflict(_)) => Some(("DeviceClassConflict", withheld)),
            Some(withheld @ (Withheld::Selector { .. } | Withheld::SharedCard(_))) => {
                Some(("InvalidDeviceClass", withheld))
            }
            Some(Withheld::Unavailable { .. } | Withheld::SharedNode { .. } | Withheld::HeldNode { .. }) | None => None,
        };
        notices
            .extend(withheld.map(|(reason, why)| notice(None, reason, format!("Device {name} is not offered: {why}"))));
        if entry.class.is_none() {
            continue;
        }
        let (reason, message) = match &entry.device.problem {
            Some(problem) => (UNHEALTHY, format!("Device {name} is unhealthy: {}", problem.reason)),
            None => (HEALTHY, format!("Device {name} is healthy again")),
        };
        let pods = view.holds_on(entry).flat_map(|hold| &hold.pods).filter(|pod| !pod.uid.is_empty());
        notices.extend(pods.cloned().map(Some).chain([None]).map(|pod| notice(pod, reason, message.clone())));
    }
    notices
}

/// Returns the notices that are new. Health is news only after illness.
fn news<'a>(before: &'a BTreeSet<Notice>, now: &'a BTreeSet<Notice>) -> impl Iterator<Item = &'a Notice> {
    let was_ill = |new: &Notice| {
        before.iter().any(|old| old.reason == UNHEALTHY && old.device == new.device && old.pod == new.pod)
    };
    now.difference(before).filter(move |notice| notice.reason != HEALTHY || was_ill(notice))
}

#[cfg(test)]
mod tests {
    use device_api::{Device, Settings};

    use super::*;
    use crate::ledger::{LivePod, Observation};
    use crate::testing::{claim, found, gpu, ill, live_pod, view_of};

    #[test]
    fn node_and_pod_hear_of_each_change_once() {
        let settings = Settings::default();
        let mut ledger = view_of(&settings, &[gpu(1)], &[("gpu-1", claim("a"))]).ledger;
        let pods = vec![LivePod { claims: ["a".to_owned()].into(), ..live_pod("web", "1") }];
        ledger.observe(&Observation { last_serial: 1, pods, ..Observation::default() }, 0);
        let mut before = BTreeSet::new();
        let steps: [(&[Device], &str); 5] = [
            (&[gpu(1)], ""),
            (&[ill(gpu(1))], "Device gpu-1 is unhealthy: it is on fire"),
            (&[ill(gpu(1))], ""),
            (&[], "Device gpu-1 is unhealthy: it has been removed"),
            (&[gpu(1)], "Device gpu-1 is healthy again"),
        ];
        for (devices, expected) in steps {
            let now = notices(&View::new(&found(&settings, devices), ledger.clone()));
            let told: Vec<_> = news(&before, &now).map(|notice| (notice.pod.is_some(), &*notice.message)).collect();
            assert_eq!(told, if expected.is_empty() { vec![] } else { vec![(false, expected), (true, expected)] });
            before = now;
        }
    }
}
