//! The health of allocated devices as `allocatedResourcesStatus` of container statuses (KEP-4680). Pure.

use std::collections::BTreeMap;

use apimachinery::tree;
use serde::Serialize;
use serde_json::{Value, json};

/// The health of a device, which upstream calls `ResourceHealthStatus`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Health {
    Healthy,
    Unhealthy,
    Unknown,
}

/// The health of a device with its driver's explanation, which may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub health: Health,
    pub message: String,
}

impl From<Health> for Report {
    fn from(health: Health) -> Self {
        Report { health, message: String::new() }
    }
}

/// The health of a container's devices, by the name of the resource or claim and then by ID.
pub type ContainerHealth = BTreeMap<String, BTreeMap<String, Report>>;

/// Adds the health of each container's devices to a pod's status. Devices that have been released keep their health
/// from `previous`, since it may explain why the pod ended.
pub fn report(status: &mut Value, previous: &Value, health_of: impl Fn(&str) -> ContainerHealth) {
    for list in ["initContainerStatuses", "containerStatuses"] {
        for container in status.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let before = tree::items(previous, &[list]).iter().filter(|old| old["name"] == container["name"]);
            let before = before.flat_map(|old| tree::items(old, &["allocatedResourcesStatus"]));
            let mut entries: BTreeMap<String, Value> =
                before.map(|entry| (tree::str_at(entry, &["name"]).to_owned(), entry.clone())).collect();
            for (name, devices) in health_of(tree::str_at(container, &["name"])) {
                let resources = devices.into_iter().map(|(id, Report { health, message })| {
                    let mut resource = json!({"resourceID": id, "health": health});
                    if !message.is_empty() {
                        resource["message"] = message.into();
                    }
                    resource
                });
                entries.insert(name.clone(), json!({"name": name, "resources": resources.collect::<Value>()}));
            }
            if !entries.is_empty() {
                container["allocatedResourcesStatus"] = entries.into_values().collect();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_is_updated_and_outlasts_the_allocation() {
        let fresh = json!({"containerStatuses": [{"name": "main"}, {"name": "plain"}]});
        let mut previous = Value::Null;
        for (health, expected) in
            [(Some(Health::Healthy), "Healthy"), (Some(Health::Unhealthy), "Unhealthy"), (None, "Unhealthy")]
        {
            let mut status = fresh.clone();
            let resource =
                |health| ("e.com/x".to_owned(), [("a".to_owned(), Report { health, message: "why".into() })].into());
            report(&mut status, &previous, |name| {
                health.filter(|_| name == "main").map(resource).into_iter().collect()
            });
            let entry =
                json!({"name": "e.com/x", "resources": [{"resourceID": "a", "health": expected, "message": "why"}]});
            let main = json!({"name": "main", "allocatedResourcesStatus": [entry]});
            assert_eq!(status, json!({"containerStatuses": [main, {"name": "plain"}]}));
            previous = status;
        }
    }
}
