//! Keeps the labels of node-feature-discovery on the Node.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::{Patch, resource};
use controller::{Informer, InformerParams};
use daemon::backoff::Backoff;
use device_api::Device;
use serde_json::{Map, Value, json};
use tracing::warn;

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
    let mut changes = nodes.subscribe();
    let mut views = manager.subscribe();
    let mut backoff = Backoff::default();
    let mut labelled: Option<Vec<Arc<Device>>> = None;
    let mut wanted = BTreeMap::new();
    loop {
        let view = views.latest();
        let devices: Vec<_> = view.entries.iter().filter(|e| !e.is_gone).map(|e| Arc::clone(&e.device)).collect();
        if settings.node_labels && labelled.as_ref() != Some(&devices) {
            let copies: Vec<Device> = devices.iter().map(|device| Device::clone(device)).collect();
            (wanted, labelled) = (device_inventory::labels(&flags.host_root, &copies), Some(devices));
        }
        let mut has_succeeded = true;
        if let Some(patch) = nodes.get("", &flags.node_name).and_then(|node| patch(&node["metadata"], &wanted)) {
            let patched = client.patch(resource::NODES, None, &flags.node_name, None, &Patch::Merge(patch)).await;
            has_succeeded = patched.inspect_err(|error| warn!(%error, "cannot label the Node")).is_ok();
        }
        tokio::select! {
            _ = changes.recv() => {}
            () = views.changed() => {}
            () = backoff.wait_after(has_succeeded) => {}
        }
    }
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
