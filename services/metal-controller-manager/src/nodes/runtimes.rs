//! Labels Nodes with the runtime handlers that they report, and creates a RuntimeClass for each that selects by it.
//!
//! An existing class is never changed or deleted: its administrator may have edited it, and pods may refer to it. What
//! nodes report is untrusted.

use std::collections::BTreeSet;
use std::time::Duration;

use apimachinery::{meta, names, tree};
use client::{Client, ListParams, Resource};
use controller::{Change, Changes, Informer, InformerParams};
use daemon::backoff::Backoff;
use serde_json::{Map, Value, json};
use tracing::{info, warn};

const CLASSES: Resource = Resource::new("node.k8s.io", "v1", "runtimeclasses", "RuntimeClass", false);
const LABEL_PREFIX: &str = "runtime.corten.dev/";
/// No RuntimeClass is created while this many exist, and no Node gets more labels.
const MAX_CLASSES: usize = 64;
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Lists a node's handlers besides the default one, which it reports both without a name and as runc.
fn handlers(node: &Value) -> BTreeSet<&str> {
    let all = tree::items(node, &["status", "runtimeHandlers"]).iter().filter_map(|handler| handler["name"].as_str());
    all.filter(|name| *name != "runc" && names::dns1123_label(name).is_empty()).take(MAX_CLASSES).collect()
}

/// Returns the patch that corrects a node's labels. They stay as they are while its runtime reports nothing.
pub(super) fn label_patch(node: &Value) -> Option<Value> {
    tree::items(node, &["status", "runtimeHandlers"]).first()?;
    let labels = &node["metadata"]["labels"];
    let wanted: BTreeSet<String> = handlers(node).iter().map(|name| format!("{LABEL_PREFIX}{name}")).collect();
    let keys = labels.as_object().into_iter().flat_map(Map::keys);
    let stale = keys.filter(|key| key.starts_with(LABEL_PREFIX) && !wanted.contains(*key));
    let missing = wanted.iter().filter(|key| labels[key.as_str()] != "true");
    let changes: Map<_, _> =
        stale.map(|key| (key.clone(), Value::Null)).chain(missing.map(|key| (key.clone(), "true".into()))).collect();
    (!changes.is_empty()).then(|| json!({"metadata": {"uid": meta::uid(node), "labels": changes}}))
}

/// Creates the missing classes on every change.
pub(super) async fn create_classes(client: &Client, nodes: &Informer) {
    let classes = Informer::start(client.clone(), CLASSES, InformerParams::default());
    classes.synced().await;
    let mut node_changes = nodes.subscribe();
    let mut class_changes = classes.subscribe();
    let mut retry = RETRY;
    loop {
        // Coalesce a burst of changes into one pass.
        while node_changes.try_recv().is_ok() || class_changes.try_recv().is_ok() {}
        let all = nodes.list();
        let mut missing: BTreeSet<&str> = all.iter().flat_map(|node| handlers(node)).collect();
        missing.retain(|name| classes.get("", name).is_none());
        let created = if missing.is_empty() { Ok(()) } else { create(client, &missing).await };
        let succeeded = created.inspect_err(|error| warn!(%error, "failed to create a RuntimeClass")).is_ok();
        tokio::select! {
            () = wait_for_handler_change(&mut node_changes) => {}
            change = class_changes.recv() => if change.is_none() { return },
            () = retry.wait_after(succeeded) => {}
        }
    }
}

async fn wait_for_handler_change(changes: &mut Changes) {
    while let Some(Change::Applied { old: Some(old), new }) = changes.recv().await
        && old["status"]["runtimeHandlers"] == new["status"]["runtimeHandlers"]
    {}
}

async fn create(client: &Client, names: &BTreeSet<&str>) -> Result<(), client::Error> {
    // The cache may lack what the last pass has created, which would let a node get past the limit.
    let room = MAX_CLASSES.saturating_sub(client.list(CLASSES, None, &ListParams::default()).await?.items.len());
    if names.len() > room {
        warn!("not every runtime handler gets a RuntimeClass, since {MAX_CLASSES} exist");
    }
    for name in names.iter().take(room) {
        let class = json!({
            "apiVersion": "node.k8s.io/v1",
            "kind": "RuntimeClass",
            "metadata": {"name": name},
            "handler": name,
            "scheduling": {"nodeSelector": {format!("{LABEL_PREFIX}{name}"): "true"}},
        });
        match client.create(CLASSES, None, &class).await {
            Ok(_) => info!(class = name, "created RuntimeClass"),
            Err(error) if error.is_already_exists() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_follow_the_reported_handlers() {
        let labels = json!({"runtime.corten.dev/crun": "true", "other": "kept"});
        for (reported, expected) in [
            (&[][..], Value::Null),
            (&["", "runc", "crun", "Not/Valid"], Value::Null),
            (&["", "kata"], json!({"runtime.corten.dev/crun": null, "runtime.corten.dev/kata": "true"})),
        ] {
            let handlers: Value = reported.iter().map(|name| json!({"name": name})).collect();
            let node = json!({"metadata": {"labels": labels}, "status": {"runtimeHandlers": handlers}});
            assert_eq!(label_patch(&node).unwrap_or_default()["metadata"]["labels"], expected, "{reported:?}");
        }
    }
}
