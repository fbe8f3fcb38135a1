//! Selectors of Services and workload controllers. Pods that they select are spread by default constraints.

use std::collections::HashMap;

use apimachinery::selector::LabelSelector;
use client::follow::Delta;
use scheduler_framework::objects::SelectingObject;
use scheduler_framework::pod::Pod;
use serde_json::Value;

pub const SERVICE: &str = "Service";
pub const REPLICA_SET: &str = "ReplicaSet";
pub const STATEFUL_SET: &str = "StatefulSet";
pub const REPLICATION_CONTROLLER: &str = "ReplicationController";

/// Selectors by name of the object.
type Selectors = HashMap<Box<str>, LabelSelector>;

/// All selectors by namespace and kind of the object.
#[derive(Debug, Default)]
pub struct Workloads(HashMap<(Box<str>, &'static str), Selectors>);

impl Workloads {
    pub fn update(&mut self, kind: &'static str, delta: Delta<SelectingObject>) {
        match delta {
            Delta::Applied(object) => {
                let meta = object.metadata;
                let selectors = self.0.entry((meta.namespace, kind)).or_default();
                match read_selector(kind, &object.spec.selector) {
                    Some(selector) => drop(selectors.insert(meta.name, selector)),
                    None => drop(selectors.remove(&meta.name)),
                }
            }
            Delta::Deleted(id) => {
                let key = (id.namespace, kind);
                if let Some(selectors) = self.0.get_mut(&key) {
                    selectors.remove(&id.name);
                    if selectors.is_empty() {
                        self.0.remove(&key);
                    }
                }
            }
            Delta::Synced => {}
        }
    }

    /// Collects the selectors of the Services that select a pod and of its controller; upstream's `DefaultSelector`.
    pub fn selectors_of(&self, pod: &Pod) -> Vec<LabelSelector> {
        let namespace: Box<str> = pod.spec.namespace.as_str().into();
        let controller = pod.unassigned.as_ref().and_then(|unassigned| unassigned.controller.as_ref());
        let of_controller = controller.and_then(|(kind, name)| {
            let kinds = [REPLICA_SET, STATEFUL_SET, REPLICATION_CONTROLLER];
            let kind = kinds.into_iter().find(|known| *known == &**kind)?;
            self.0.get(&(namespace.clone(), kind))?.get(name)
        });
        let of_services = self.0.get(&(namespace.clone(), SERVICE)).into_iter().flat_map(HashMap::values);
        let of_services = of_services.filter(|selector| selector.matches(Some(&pod.spec.labels)));
        let mut selectors: Vec<LabelSelector> = of_services.chain(of_controller).cloned().collect();
        // Replicas must get equal constraints, whatever the order of the hash map.
        selectors.sort_by_cached_key(ToString::to_string);
        selectors
    }
}

/// Parses the selector of an object: a plain map in Services and ReplicationControllers, a LabelSelector in others. An
/// empty one selects nothing.
fn read_selector(kind: &str, selector: &Value) -> Option<LabelSelector> {
    let object = selector.as_object().filter(|object| !object.is_empty())?;
    match kind {
        SERVICE | REPLICATION_CONTROLLER => Some(LabelSelector::from_map(object)),
        _ => LabelSelector::from_object(selector).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn selector_combines_services_and_controller() {
        let mut workloads = Workloads::default();
        let object = |name: &str, selector: Value| {
            let object = json!({"metadata": {"namespace": "n", "name": name}, "spec": {"selector": selector}});
            Delta::Applied(serde_json::from_value(object).unwrap())
        };
        workloads.update(SERVICE, object("web", json!({"app": "web"})));
        workloads.update(SERVICE, object("other", json!({"app": "other"})));
        workloads.update(SERVICE, object("headless", json!(null)));
        workloads.update(REPLICA_SET, object("web-1", json!({"matchLabels": {"app": "web", "hash": "1"}})));
        workloads.update(REPLICA_SET, object("web-2", json!({"matchLabels": {"app": "web", "hash": "2"}})));
        let pod = from_json(json!({"metadata": {"namespace": "n", "labels": {"app": "web", "hash": "1"},
            "ownerReferences": [{"kind": "ReplicaSet", "name": "web-1", "controller": true}]}}));
        let texts =
            |workloads: &Workloads| workloads.selectors_of(&pod).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(texts(&workloads), ["app=web", "app=web,hash=1"]);
        let deleted = client::follow::Identity { namespace: "n".into(), name: "web".into(), ..Default::default() };
        workloads.update(SERVICE, Delta::Deleted(deleted));
        assert_eq!(texts(&workloads), ["app=web,hash=1"]);
    }
}
