//! Turns the annotation `corten.dev/networks` of a new pod into requests for extended resources, so that the scheduler
//! and quotas count its network cards. Upstream has no such plugin.

use std::collections::BTreeMap;

use apimachinery::meta;
use device_api::{NETWORKS_ANNOTATION, NetworkRequest, device_class_name, parse_networks, resource_name};
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, get_object};
use crate::context::Context;
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::tree::{at, items, object, set, str_at};

/// The ways in which a pod refers to a claim: the field, the resource, and the path to the requests in its objects.
const CLAIM_SOURCES: [(&str, &str, &[&str]); 2] = [
    ("resourceClaimName", "resourceclaims", &["spec", "devices", "requests"]),
    ("resourceClaimTemplateName", "resourceclaimtemplates", &["spec", "spec", "devices", "requests"]),
];

pub struct PodNetworks;

impl Plugin for PodNetworks {
    fn name(&self) -> &'static str {
        "PodNetworks"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.is("", "pods") || request.operation != Operation::Create {
                return Ok(());
            }
            let Some(text) = meta::annotation(request.object, NETWORKS_ANNOTATION) else { return Ok(()) };
            let mut missing = parse_networks(text).map_err(|error| {
                let field = format!("metadata.annotations[{NETWORKS_ANNOTATION}]");
                ApiError::invalid("", "Pod", request.name, &[FieldError::invalid(field, text, error.to_string())])
            })?;
            missing.retain(|entry| !has_resource(request.object, &resource_name(&entry.class)));
            if !missing.is_empty() {
                let claimed = claimed_classes(cx, request).await?;
                missing.retain(|entry| !claimed.contains(&device_class_name(&entry.class)));
            }
            add_resources(request.object, &missing);
            Ok(())
        })
    }
}

fn has_resource(pod: &Value, resource: &str) -> bool {
    let mut containers = ["initContainers", "containers"].into_iter().flat_map(|list| items(pod, &["spec", list]));
    containers.any(|c| ["limits", "requests"].into_iter().any(|part| at(c, &["resources", part, resource]).is_some()))
}

/// Lists the DeviceClasses that the pod's claims ask for. Without a claim at hand, the pod might get its cards twice.
async fn claimed_classes(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Vec<String>, ApiError> {
    let mut classes = Vec::new();
    for claim in items(request.object, &["spec", "resourceClaims"]) {
        for (field, plural, path) in CLAIM_SOURCES {
            let Some(name) = claim[field].as_str() else { continue };
            let found = get_object(cx, "resource.k8s.io", plural, request.namespace, name).await?.ok_or_else(|| {
                request.forbidden(&format!(
                    "{field} {name:?} not found; it must exist before a pod with the annotation {NETWORKS_ANNOTATION}"
                ))
            })?;
            classes.extend(items(&found.object(), path).iter().flat_map(classes_of));
        }
    }
    Ok(classes)
}

fn classes_of(request: &Value) -> impl Iterator<Item = String> {
    let alternatives = at(request, &["exactly"]).into_iter().chain(items(request, &["firstAvailable"]));
    alternatives.map(|alternative| str_at(alternative, &["deviceClassName"]).to_owned())
}

fn add_resources(pod: &mut Value, entries: &[NetworkRequest]) {
    let Some(container) = pod.pointer_mut("/spec/containers/0") else { return };
    let mut counts = BTreeMap::<String, usize>::new();
    for entry in entries {
        *counts.entry(resource_name(&entry.class)).or_default() += 1;
    }
    for (resource, count) in counts {
        for part in ["limits", "requests"] {
            set(object(object(container, "resources"), part), &resource, count.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_container_asks_for_one_card_for_each_entry() {
        let mut pod = json!({"spec": {"containers": [{"resources": {"limits": {"cpu": "1"}}}, {}]}});
        let before = pod.clone();
        add_resources(&mut pod, &[]);
        assert_eq!(pod, before);
        add_resources(&mut pod, &parse_networks("a,b@x,a").unwrap());
        let limits = json!({"cpu": "1", "corten.dev/a": "2", "corten.dev/b": "1"});
        let requests = json!({"corten.dev/a": "2", "corten.dev/b": "1"});
        assert_eq!(pod["spec"]["containers"], json!([{"resources": {"limits": limits, "requests": requests}}, {}]));
    }

    #[test]
    fn containers_and_claims_can_ask_for_a_class_themselves() {
        let asking = json!([{}, {"resources": {"limits": {"corten.dev/a": "1"}}}]);
        for list in ["containers", "initContainers"] {
            let pod = json!({"spec": {list: asking}});
            assert!(has_resource(&pod, "corten.dev/a") && !has_resource(&pod, "corten.dev/b"), "{list}");
        }
        let class = json!({"deviceClassName": "a.corten.dev"});
        for request in [json!({"exactly": class}), json!({"firstAvailable": [class]})] {
            assert_eq!(classes_of(&request).collect::<Vec<_>>(), ["a.corten.dev"]);
        }
    }
}
