//! Events on the Node and on pods when a device becomes unhealthy or recovers, and when classes conflict.

use std::collections::BTreeSet;

use serde_json::json;

use crate::Context;
use crate::classes::Withheld;
use crate::ledger::PodReference;
use crate::view::View;

pub const UNHEALTHY: &str = "DeviceUnhealthy";
const HEALTHY: &str = "DeviceHealthy";

/// An Event about a device, for a pod or else for the Node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct DeviceEvent {
    device: String,
    pod: Option<PodReference>,
    reason: &'static str,
    message: String,
}

pub async fn record(context: &Context) {
    let name = &context.flags.node_name;
    // `kubectl describe node` looks for the name in the place of the UID.
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": name}});
    let mut views = context.manager.subscribe();
    let mut before = BTreeSet::new();
    loop {
        let now = device_events(&views.latest());
        for event in new_events(&before, &now) {
            let object = event.pod.as_ref().map_or_else(|| node.clone(), PodReference::object);
            let kind = if event.reason == HEALTHY { "Normal" } else { "Warning" };
            context.note(&object, kind, event.reason, event.message.clone());
        }
        before = now;
        views.changed().await;
    }
}

fn device_events(view: &View) -> BTreeSet<DeviceEvent> {
    let mut device_events = BTreeSet::new();
    for entry in &view.entries {
        let name = &entry.device.name;
        let event = |pod, reason, message| DeviceEvent { device: name.clone(), pod, reason, message };
        let withheld = match &entry.withheld {
            Some(withheld @ Withheld::Conflict(_)) => Some(("DeviceClassConflict", withheld)),
            Some(withheld @ (Withheld::Selector { .. } | Withheld::SharedCard(_))) => {
                Some(("InvalidDeviceClass", withheld))
            }
            Some(Withheld::Unavailable { .. } | Withheld::SharedNode { .. } | Withheld::AllocatedNode { .. })
            | None => None,
        };
        device_events
            .extend(withheld.map(|(reason, why)| event(None, reason, format!("Device {name} is not offered: {why}"))));
        if entry.class.is_none() {
            continue;
        }
        let (reason, message) = match &entry.device.problem {
            Some(problem) => (UNHEALTHY, format!("Device {name} is unhealthy: {}", problem.reason)),
            None => (HEALTHY, format!("Device {name} is healthy again")),
        };
        let pods = view.allocations_of(entry).flat_map(|allocation| &allocation.pods).filter(|pod| !pod.uid.is_empty());
        device_events.extend(pods.cloned().map(Some).chain([None]).map(|pod| event(pod, reason, message.clone())));
    }
    device_events
}

/// Returns the events that are new. Healthy is reported only after Unhealthy.
fn new_events<'a>(
    before: &'a BTreeSet<DeviceEvent>,
    now: &'a BTreeSet<DeviceEvent>,
) -> impl Iterator<Item = &'a DeviceEvent> {
    let was_unhealthy = |new: &DeviceEvent| {
        before.iter().any(|old| old.reason == UNHEALTHY && old.device == new.device && old.pod == new.pod)
    };
    now.difference(before).filter(move |event| event.reason != HEALTHY || was_unhealthy(event))
}

#[cfg(test)]
mod tests {
    use device_api::{Device, Settings};

    use super::*;
    use crate::ledger::{LivePod, Observation};
    use crate::testing::{claim, found, gpu, live_pod, unhealthy, view_of};

    #[test]
    fn node_and_pod_hear_of_each_change_once() {
        let settings = Settings::default();
        let mut ledger = view_of(&settings, &[gpu(1)], &[("gpu-1", claim("a"))]).ledger;
        let pods = vec![LivePod { claims: ["a".to_owned()].into(), ..live_pod("web", "1") }];
        ledger.observe(&Observation { last_serial: 1, pods, ..Observation::default() }, 0);
        let mut before = BTreeSet::new();
        let steps: [(&[Device], &str); 5] = [
            (&[gpu(1)], ""),
            (&[unhealthy(gpu(1))], "Device gpu-1 is unhealthy: it is on fire"),
            (&[unhealthy(gpu(1))], ""),
            (&[], "Device gpu-1 is unhealthy: it has been removed"),
            (&[gpu(1)], "Device gpu-1 is healthy again"),
        ];
        for (devices, expected) in steps {
            let now = device_events(&View::new(&found(&settings, devices), ledger.clone()));
            let told: Vec<_> = new_events(&before, &now).map(|event| (event.pod.is_some(), &*event.message)).collect();
            assert_eq!(told, if expected.is_empty() { vec![] } else { vec![(false, expected), (true, expected)] });
            before = now;
        }
    }
}
