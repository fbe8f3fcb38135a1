//! Keeps the labels of node-feature-discovery on the Node.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::{Patch, resource};
use controller::{Action, All, Controller, Informer, InformerParams};
use daemon::backoff::Backoff;
use device_api::Device;
use serde_json::{Map, Value, json};

use crate::Context;

/// Lists the labels that this process has written, so that it removes no others.
const ANNOTATION: &str = "corten.dev/feature-labels";
/// Left out in the annotation.
const PREFIX: &str = "feature.node.kubernetes.io/";

pub async fn reconcile(context: &Context) {
    let Context { flags, settings, client, manager, .. } = context;
    let trim = |node: &mut Value| *node = json!({"metadata": node["metadata"].take()});
    let field_selector = format!("metadata.name={}", flags.node_name);
    let params = InformerParams { field_selector, trim: Some(trim), compact: true, ..InformerParams::default() };
    let nodes = Informer::start(client.with_watch_proxy(), resource::NODES, params);
    let computed = tokio::sync::Mutex::new(None);
    let reconcile = async |All| {
        let wanted = if settings.node_labels { wanted_labels(context, &computed).await } else { BTreeMap::new() };
        if let Some(patch) = nodes.get("", &flags.node_name).and_then(|node| patch(&node["metadata"], &wanted)) {
            client.patch(resource::NODES, None, &flags.node_name, None, &Patch::Merge(patch)).await?;
        }
        Ok(Action::AwaitChange)
    };
    let controller = Controller::singleton("node-labels").backoff(Backoff::default());
    controller.triggered_by(&nodes).reconcile_on(manager.subscribe().into_events()).run(reconcile).await;
}

/// The labels that were last computed, and the devices that the machine had then.
struct Computed {
    devices: Vec<Arc<Device>>,
    labels: BTreeMap<String, String>,
}

/// Returns the labels of the machine. They are read from sysfs again only if its devices have changed.
async fn wanted_labels(context: &Context, last: &tokio::sync::Mutex<Option<Computed>>) -> BTreeMap<String, String> {
    let view = context.manager.view();
    let present = view.entries.iter().filter(|entry| !entry.is_gone);
    let devices: Vec<Arc<Device>> = present.map(|entry| Arc::clone(&entry.device)).collect();
    let mut last = last.lock().await;
    if let Some(computed) = last.as_ref().filter(|computed| computed.devices == devices) {
        return computed.labels.clone();
    }
    let copies: Vec<Device> = devices.iter().map(|device| Device::clone(device)).collect();
    let host_root = context.flags.host_root.clone();
    let labels = daemon::task::blocking(move || device_inventory::labels(&host_root, &copies)).await;
    *last = Some(Computed { devices, labels: labels.clone() });
    labels
}

/// Returns the merge patch that gives the Node these labels, if it needs one.
///
/// A label that somebody else has set is left alone: a real node-feature-discovery would write it back without end.
fn patch(metadata: &Value, wanted: &BTreeMap<String, String>) -> Option<Value> {
    let labels = &metadata["labels"];
    let recorded = metadata["annotations"][ANNOTATION].as_str().unwrap_or_default();
    let own: Vec<String> = recorded.split_terminator(',').map(|name| format!("{PREFIX}{name}")).collect();
    let kept: Vec<_> = wanted.iter().filter(|(key, _)| labels[*key].is_null() || own.contains(key)).collect();
    let mut changes: Map<String, Value> =
        own.iter().filter(|key| !wanted.contains_key(*key)).map(|key| (key.clone(), Value::Null)).collect();
    changes.extend(kept.iter().filter(|(key, value)| labels[*key] != **value).map(|(k, v)| ((*k).clone(), json!(v))));
    let names: Vec<&str> = kept.iter().filter_map(|(key, _)| key.strip_prefix(PREFIX)).collect();
    let record = (!names.is_empty()).then(|| names.join(","));
    (!changes.is_empty()).then(|| json!({"metadata": {"labels": changes, "annotations": {ANNOTATION: record}}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_labels_change() {
        let key = |name| format!("{PREFIX}{name}");
        let wanted: BTreeMap<_, _> = ["kept", "new", "theirs"].map(|name| (key(name), "true".to_owned())).into();
        let labels = json!({key("kept"): "true", key("old"): "true", key("theirs"): "no", key("other"): "true"});
        let node = json!({"labels": labels, "annotations": {ANNOTATION: "kept,old"}});
        let expected =
            json!({"labels": {key("new"): "true", key("old"): null}, "annotations": {ANNOTATION: "kept,new"}});
        assert_eq!(patch(&node, &wanted), Some(json!({"metadata": expected})));
        assert_eq!(patch(&node, &BTreeMap::new()).unwrap()["metadata"]["annotations"], json!({ANNOTATION: null}));
        assert_eq!(patch(&json!({}), &BTreeMap::new()), None);
    }
}
