//! What the services of a node are sent about other Nodes, and the priority level in which they ask.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use client::resource::NODES;
use client::{Client, Patch, WatchParams};
use futures_util::TryStreamExt as _;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::session::Server;
use crate::support::stack::Stack;

const TIMEOUT: Duration = Duration::from_secs(60);
const SCHEMA: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/system-node-services";

pub async fn run(stack: Stack) -> Result<()> {
    let admin = stack.client()?;
    let node = create(&admin, "a", "192.0.2.1").await?;
    create(&admin, "b", "192.0.2.10").await?;
    let path = NODES.path(None, None, None);
    for (hosts, expected) in [("192.0.2.1", "a"), ("b", "b"), ("192.0.2.10,a", "a b"), ("192.0.2", "")] {
        let list = admin.with_node_view().get_raw(&format!("{path}?host={hosts}")).await?;
        let names: Vec<&str> = list["items"].as_array().into_iter().flatten().map(apimachinery::meta::name).collect();
        ensure!(names.join(" ") == expected, "{hosts} are {list}");
    }

    let tls = stack.tls_of("system:pod-network:a", &["system:pod-network"])?;
    let server = Server { address: stack.api_address(), tls };
    let own = stack.client_as("system:pod-network:a", "system:pod-network")?.with_node_view();
    let mut events = own.watch(NODES, None, &WatchParams::default()).await?;
    let mut next =
        async || anyhow::Ok(timeout(TIMEOUT, events.try_next()).await??.context("the watch has ended")?.object);
    let mut expected = json!({"kind": "Node", "apiVersion": "v1", "spec": {"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.0.0.0/24"]},
        "metadata": {"name": "a", "labels": {}, "annotations": {}}, "status": {"addresses": node["status"]["addresses"]}});
    ["uid", "resourceVersion"]
        .into_iter()
        .for_each(|field| expected["metadata"][field] = node["metadata"][field].clone());
    let first = next().await?;
    ensure!(first == expected, "{first}");
    next().await?;
    let heartbeat = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    admin.patch(NODES, None, "a", Some("status"), &Patch::Merge(heartbeat)).await?;
    let announcement = json!({"metadata": {"annotations": {(node_services::POD_NETWORK_ANNOTATION): "{}"}}});
    admin.patch(NODES, None, "b", None, &Patch::Merge(announcement)).await?;
    let next = next().await?;
    ensure!(next["metadata"]["name"] == "b", "an update of a status was sent: {next}");

    let is_classified = async {
        loop {
            let uid = admin.get_raw(SCHEMA).await.unwrap_or_default()["metadata"]["uid"].take();
            let reply = server.open().await?.get(&path).await?;
            if reply.headers.get("x-kubernetes-pf-flowschema-uid").is_some_and(|it| it.to_str().ok() == uid.as_str()) {
                return Ok(());
            }
        }
    };
    timeout(TIMEOUT, is_classified).await.context("another FlowSchema")?
}

async fn create(admin: &Client, name: &str, address: &str) -> Result<Value> {
    let status = json!({"addresses": [{"type": "InternalIP", "address": address}], "images": [{"names": ["hidden"]}]});
    let metadata = json!({"name": name, "labels": {"hidden": ""}, "annotations": {"hidden": ""}});
    let node = json!({"metadata": metadata, "spec": {"podCIDR": "10.0.0.0/24"}, "status": status});
    Ok(admin.create(NODES, None, &node).await?)
}
