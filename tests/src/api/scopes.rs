//! Lists and watches that the watch cache serves from its indexes: further pages, and the objects of one node.

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use client::resource::{PODS, SERVICEACCOUNTS};
use client::{Client, DeleteParams, ListParams, Patch, Resource};
use serde_json::{Value, json};

use super::session::Server;
use crate::support::stack::Stack;

const NAMESPACE: Option<&str> = Some("default");

pub async fn run(stack: Stack) -> Result<()> {
    let client = stack.client()?;
    client.create(SERVICEACCOUNTS, NAMESPACE, &json!({"metadata": {"name": "default"}})).await?;
    for (name, node) in [("a", "n"), ("b", "other"), ("c", "n"), ("e", "n"), ("f", "")] {
        create(&client, name, node).await?;
    }
    pages_show_one_version_without_the_store(&client).await.context("pages")?;
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    a_node_sees_its_pods_and_the_progress_of_others(&server, &client).await.context("the watch of a node")?;
    a_custom_object_moves_between_nodes(&server, &client).await.context("a custom kind")
}

async fn pages_show_one_version_without_the_store(client: &Client) -> Result<()> {
    let mut lists = Vec::new();
    for fields in ["", "spec.nodeName=n"] {
        let params = ListParams { field_selector: fields.to_owned(), ..ListParams::default() };
        let whole = client.list(PODS, None, &params).await?.items;
        let params = ListParams { limit: 1, ..params };
        lists.push((whole, client.list(PODS, None, &params).await?, params));
    }
    create(client, "d", "n").await?;
    client.patch(PODS, NAMESPACE, "e", None, &Patch::Merge(json!({"metadata": {"labels": {"new": "label"}}}))).await?;
    client.delete(PODS, NAMESPACE, "c", &DeleteParams { grace_period_seconds: Some(0), ..Default::default() }).await?;
    for (whole, mut page, params) in lists {
        let mut items = std::mem::take(&mut page.items);
        while !page.continue_token.is_empty() {
            page =
                client.list(PODS, None, &ListParams { continue_token: page.continue_token, ..params.clone() }).await?;
            items.append(&mut page.items);
        }
        ensure!(items == whole, "with {:?}, the pages hold {items:?}", params.field_selector);
    }
    let metrics = client.get_text("/metrics").await?;
    let is_list = |line: &str| line.starts_with("etcd_request") && line.contains("\"list\"") && line.contains("pods");
    ensure!(!metrics.lines().any(is_list), "the store was asked for pods");
    Ok(())
}

async fn a_node_sees_its_pods_and_the_progress_of_others(server: &Server, client: &Client) -> Result<()> {
    let now = client.list(PODS, None, &ListParams::default()).await?.resource_version;
    // The last bookmark comes two seconds before the end.
    let query = format!("watch=1&allowWatchBookmarks=true&timeoutSeconds=7&resourceVersion={now}");
    let mut events =
        server.open().await?.watch(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3Dn&{query}")).await?;
    let binding = json!({"metadata": {"name": "f"}, "target": {"kind": "Node", "name": "n"}});
    client.create_sub(PODS, NAMESPACE, "f", "binding", &binding).await?;
    let bound = events.next().await?;
    ensure!(bound["type"] == "ADDED" && bound["object"]["metadata"]["name"] == "f", "{bound}");
    let elsewhere = create(client, "g", "other").await?;
    let bookmark = events.next().await?;
    let is_current = bookmark["type"] == "BOOKMARK" && version(&bookmark["object"])? >= version(&elsewhere)?;
    ensure!(is_current, "{bookmark} follows version {}", version(&elsewhere)?);
    Ok(())
}

async fn a_custom_object_moves_between_nodes(server: &Server, client: &Client) -> Result<()> {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    const DISKS: Resource = Resource::new("example.com", "v1", "disks", "Disk", false);
    let spec = json!({"type": "object", "properties": {"model": {"type": "string"}, "nodeName": {"type": "string"}}});
    let version = json!({"name": "v1", "served": true, "storage": true,
        "selectableFields": [{"jsonPath": ".spec.model"}, {"jsonPath": ".spec.nodeName"}],
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}});
    let spec = json!({"group": DISKS.group, "scope": "Cluster", "names": {"kind": DISKS.kind, "plural": DISKS.plural},
        "versions": [version]});
    server.open().await?.create(DEFINITIONS, &json!({"metadata": {"name": "disks.example.com"}, "spec": spec})).await?;
    let disk = json!({"apiVersion": "example.com/v1", "kind": "Disk", "metadata": {"name": "d"},
        "spec": {"model": "other", "nodeName": "n"}});
    let mut definitions = server.open().await?.watch(&format!("{DEFINITIONS}?watch=1")).await?;
    while !meta::is_condition_true(&definitions.next().await?["object"], "Established") {}
    client.create(DISKS, None, &disk).await?;
    let mut events =
        server.open().await?.watch("/apis/example.com/v1/disks?watch=1&fieldSelector=spec.nodeName%3Dn").await?;
    let mut seen = vec![events.next().await?["type"].take()];
    for node in ["other", "n"] {
        client.patch(DISKS, None, "d", None, &Patch::Merge(json!({"spec": {"nodeName": node}}))).await?;
        seen.push(events.next().await?["type"].take());
        let params = ListParams { field_selector: "spec.nodeName=other".to_owned(), ..ListParams::default() };
        ensure!(client.list(DISKS, None, &params).await?.items.len() == usize::from(node == "other"), "on {node}");
    }
    ensure!(seen == ["ADDED", "DELETED", "ADDED"], "{seen:?}");
    Ok(())
}

async fn create(client: &Client, name: &str, node: &str) -> Result<Value> {
    let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "example.com/c"}]});
    Ok(client.create(PODS, NAMESPACE, &json!({"metadata": {"name": name}, "spec": spec})).await?)
}

fn version(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?)
}
