//! Reduces each cached object to the fields that the gateway reads, since a tenant can fill the others with megabytes.

use apimachinery::{meta, tree};
use client::Resource;
use controller::InformerParams;
use serde_json::Value;

use crate::cluster::{SERVICE_NAME, identity, select};

pub fn params(resource: Resource<'_>) -> InformerParams {
    // A compact informer stores objects encoded, and decodes them on each read. The kinds listed here are
    // read many times for each routing table, so they are kept decoded.
    let compact = !matches!(resource.kind, "Namespace" | "GatewayClass" | "Secret" | "ConfigMap");
    InformerParams { compact, trim: Some(trim), ..InformerParams::default() }
}

fn trim(object: &mut Value) {
    let mut kept = identity(object);
    let select_in_items = |list: &[&str], fields: &[&str]| -> Value {
        tree::items(object, list).iter().map(|item| select(item, fields)).collect()
    };
    let annotations = |is_read: fn(&str) -> bool| -> Value {
        let all = meta::annotations(object).into_iter().flatten();
        all.filter(|(name, _)| is_read(name)).map(|(name, text)| (name.clone(), text.clone())).collect()
    };
    match meta::kind(object) {
        "Namespace" => {
            kept["metadata"]["labels"] = object["metadata"]["labels"].clone();
            kept["metadata"]["annotations"] = annotations(|name| name.starts_with("corten.dev/"));
        }
        "Service" => {
            kept["spec"] = select(&object["spec"], &["type", "ipFamilies"]);
            kept["spec"]["ports"] =
                select_in_items(&["spec", "ports"], &["name", "port", "targetPort", "protocol", "appProtocol"]);
            kept["status"] = select(&object["status"], &["loadBalancer"]);
        }
        "EndpointSlice" => {
            kept["metadata"]["labels"] = select(&object["metadata"]["labels"], &[SERVICE_NAME]);
            kept["ports"] = select_in_items(&["ports"], &["name", "port"]);
            kept["endpoints"] = select_in_items(&["endpoints"], &["addresses", "conditions"]);
        }
        "Secret" | "ConfigMap" => kept["data"] = object["data"].take(),
        kind => {
            if kind == "Ingress" {
                kept["metadata"]["annotations"] = annotations(|name| !name.starts_with("kubectl.kubernetes.io/"));
            }
            kept["spec"] = object["spec"].take();
            kept["status"] = object["status"].take();
        }
    }
    *object = kept;
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_kind_keeps_the_metadata_that_a_tenant_can_fill() {
        for kind in ["Service", "EndpointSlice", "Secret", "ConfigMap", "Ingress", "HTTPRoute"] {
            let mut object = serde_json::json!({"kind": kind, "binaryData": {"a": "bulk"}, "metadata": {"name": "a",
                "labels": {"a": "bulk"}, "finalizers": ["bulk"], "annotations": {"kubectl.kubernetes.io/a": "bulk"}}});
            super::trim(&mut object);
            assert!(object["metadata"]["name"] == "a" && !object.to_string().contains("bulk"), "{object}");
        }
    }
}
