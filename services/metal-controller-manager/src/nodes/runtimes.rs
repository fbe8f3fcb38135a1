//! Lets pods choose among the container runtimes of nodes, such as runc or Kata. Each Node gets a label for each
//! runtime handler that it reports, and each handler gets a RuntimeClass that selects the Nodes with that label.
//!
//! An existing class is never changed or deleted: an administrator may have edited it, and pods may refer to it. What
//! nodes report is untrusted, so the names are validated and their number is limited.
//!
//! The exception is `--no-runtime-classes`, with which the classes that nobody has edited are deleted. The chart of a
//! runtime brings classes with the same names, and Helm refuses to install an object that exists already.

use std::collections::BTreeSet;

use api_types::{Object as _, ObjectMeta, Resource, impl_object};
use apimachinery::{meta, names, tree};
use client::{Client, DeleteParams, ListParams};
use controller::{Action, All, Change, Controller, Error, Informer, ignore_not_found};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tracing::{info, warn};

use super::RETRY;
use super::node::Node;

const LABEL_PREFIX: &str = "runtime.corten.dev/";
/// No RuntimeClass is created while this many exist, and no Node gets more labels than this.
const MAX_CLASSES: usize = 64;

#[derive(Deserialize)]
pub(super) struct RuntimeClass {
    metadata: ObjectMeta,
}

// The last argument is `false` because RuntimeClasses are not namespaced.
impl_object!(RuntimeClass, Resource::new("node.k8s.io", "v1", "runtimeclasses", "RuntimeClass", false));

/// Lists the runtime handlers of a node whose names are valid DNS labels. A node reports its default handler
/// twice: with its own name, and with an empty one.
fn handlers(node: &Node) -> BTreeSet<&str> {
    let reported = node.status.runtime_handlers.iter().map(|handler| handler.name.as_str());
    reported.filter(|name| names::dns1123_label(name).is_empty()).take(MAX_CLASSES).collect()
}

/// Returns the patch that corrects the runtime labels of a Node, or `None` if they are right.
pub(super) fn label_patch(node: &Node) -> Option<Value> {
    // A kubelet that cannot reach its runtime reports no handlers at all. The labels stay as they are meanwhile.
    if node.status.runtime_handlers.is_empty() {
        return None;
    }
    let wanted: BTreeSet<String> = handlers(node).iter().map(|name| format!("{LABEL_PREFIX}{name}")).collect();
    let mut changes = Map::new();
    for key in node.metadata.labels.keys() {
        if key.starts_with(LABEL_PREFIX) && !wanted.contains(key) {
            changes.insert(key.clone(), Value::Null);
        }
    }
    for key in wanted {
        if node.metadata.label(&key) != Some("true") {
            changes.insert(key, "true".into());
        }
    }
    if changes.is_empty() {
        return None;
    }
    Some(json!({"metadata": {"uid": node.metadata.uid, "labels": changes}}))
}

/// Creates the missing RuntimeClasses until the future is dropped.
pub(super) async fn create_classes(client: &Client, nodes: &Informer<Node>) {
    let classes = Informer::<RuntimeClass>::builder(client).start();
    Controller::singleton("runtime-classes")
        .triggered_by(&classes)
        .watches_changes(nodes, |change| may_change_handlers(change).then_some(All))
        .backoff(RETRY)
        .run(|_| create_missing(client, nodes, &classes))
        .await;
}

fn may_change_handlers(change: &Change<Node>) -> bool {
    change.old().is_none_or(|old| old.status.runtime_handlers != change.object().status.runtime_handlers)
}

async fn create_missing(
    client: &Client,
    nodes: &Informer<Node>,
    classes: &Informer<RuntimeClass>,
) -> Result<Action, Error> {
    let nodes = nodes.list();
    let mut missing: BTreeSet<&str> = nodes.iter().flat_map(|node| handlers(node)).collect();
    missing.retain(|name| classes.get("", name).is_none());
    if missing.is_empty() {
        return Ok(Action::AwaitChange);
    }
    // The cache may lack classes that were just created, so the count for `MAX_CLASSES` comes from the API server.
    let existing = client.list(RuntimeClass::RESOURCE, None, &ListParams::default()).await?.items.len();
    let allowed = MAX_CLASSES.saturating_sub(existing);
    if missing.len() > allowed {
        warn!("some runtime handlers get no RuntimeClass, because the limit is {MAX_CLASSES} RuntimeClasses");
    }
    for name in missing.iter().take(allowed) {
        match client.create(RuntimeClass::RESOURCE, None, &class(name)).await {
            Ok(_) => info!(class = name, "created RuntimeClass"),
            Err(error) if error.is_already_exists() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Action::AwaitChange)
}

/// Builds the RuntimeClass of a handler.
pub(super) fn class(name: &str) -> Value {
    json!({
        "apiVersion": "node.k8s.io/v1",
        "kind": "RuntimeClass",
        "metadata": {"name": name},
        "handler": name,
        "scheduling": {"nodeSelector": {format!("{LABEL_PREFIX}{name}"): "true"}},
    })
}

/// Deletes the RuntimeClasses that [`create_classes`] has created and nobody has edited, until the future is dropped.
pub(super) async fn remove_classes(client: &Client) {
    let classes = Informer::<RuntimeClass>::builder(client).start();
    let controller = Controller::singleton("runtime-classes").triggered_by(&classes).backoff(RETRY);
    controller.run(|_| remove_unchanged(client)).await;
}

async fn remove_unchanged(client: &Client) -> Result<Action, Error> {
    // The cache has only the metadata, so the classes come from the API server.
    let classes = client.list(RuntimeClass::RESOURCE, None, &ListParams::default()).await?.items;
    for found in &classes {
        if !is_unchanged(found) {
            continue;
        }
        let name = meta::name(found);
        let resource_version = Some(meta::resource_version(found).to_owned());
        let params = DeleteParams { resource_version, ..DeleteParams::default() };
        ignore_not_found(client.delete(RuntimeClass::RESOURCE, None, name, &params).await)?;
        info!(class = name, "deleted RuntimeClass");
    }
    Ok(Action::AwaitChange)
}

/// Returns true if a RuntimeClass is exactly as [`class`] builds it. The classes have never had a label of their own,
/// so they are recognized by their content. Helm and `kubectl apply` add a label or an annotation, and server-side
/// apply leaves an entry in `managedFields`.
fn is_unchanged(found: &Value) -> bool {
    let ours = class(meta::name(found));
    let is_applied =
        tree::items(found, &["metadata", "managedFields"]).iter().any(|entry| entry["operation"] == "Apply");
    ["handler", "scheduling", "overhead"].into_iter().all(|field| found[field] == ours[field])
        && meta::labels(found).is_none_or(|labels| labels.is_empty())
        && meta::annotations(found).is_none_or(|annotations| annotations.is_empty())
        && !is_applied
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_that_somebody_else_has_written_counts_as_changed() {
        for (patch, expected) in [
            (json!({"metadata": {"uid": "u", "managedFields": [{"operation": "Update"}]}}), true),
            (json!({"metadata": {"managedFields": [{"operation": "Apply"}]}}), false),
            (json!({"metadata": {"labels": {"app.kubernetes.io/managed-by": "Helm"}}}), false),
            (json!({"metadata": {"annotations": {"a": "b"}}}), false),
            (json!({"scheduling": null}), false),
        ] {
            let found = apimachinery::patch::merge(class("kata"), &patch).unwrap();
            assert_eq!(is_unchanged(&found), expected, "{patch}");
        }
    }

    #[test]
    fn labels_follow_the_reported_handlers() {
        let labels = json!({"runtime.corten.dev/crun": "true", "other": "kept"});
        // The Node already has the label for crun. `expected` holds the labels of the patch, or null for no patch.
        for (reported, expected) in [
            (&[][..], Value::Null),
            (&["", "crun", "Not/Valid"], Value::Null),
            (&["", "crun", "runc"], json!({"runtime.corten.dev/runc": "true"})),
            (&["", "kata"], json!({"runtime.corten.dev/crun": null, "runtime.corten.dev/kata": "true"})),
        ] {
            let handlers: Value = reported.iter().map(|name| json!({"name": name})).collect();
            let node = json!({"metadata": {"labels": labels}, "status": {"runtimeHandlers": handlers}});
            let node: Node = client::nulls::from_value(&node).unwrap();
            assert_eq!(label_patch(&node).unwrap_or_default()["metadata"]["labels"], expected, "{reported:?}");
        }
    }
}
