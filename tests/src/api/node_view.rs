//! What the services of a node are sent about other Nodes and Services, and the priority level in which they ask.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::resource::{ENDPOINTSLICES, EVENTS, NODES, PODS, SECRETS};
use client::{Client, ListParams, Patch, WatchParams};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::session::Server;
use crate::support::hollow::create_all;
use crate::support::stack::Stack;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The events that the watch cache of a small resource keeps.
const HISTORY: usize = 4096;
const SCHEMA: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas/system-node-services";

pub async fn run(stack: Stack) -> Result<()> {
    let admin = stack.client()?;
    let node = create(&admin, "a", "192.0.2.1").await?;
    create(&admin, "b", "192.0.2.10").await?;
    let path = NODES.path(None, None, None);
    for (hosts, expected) in [("192.0.2.1", "a"), ("b", "b"), ("192.0.2.10,a,b", "a b"), ("192.0.2", "")] {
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
        "metadata": {"name": "a", "labels": {}, "annotations": {}}, "status": {"addresses": node["status"]["addresses"],
        "conditions": [{"type": "Ready", "status": "False"}]}});
    ["uid", "resourceVersion"]
        .into_iter()
        .for_each(|field| expected["metadata"][field] = node["metadata"][field].clone());
    let first = next().await?;
    ensure!(first == expected, "{first}");
    next().await?;
    let heartbeat = json!({"status": {"conditions": [{"type": "Ready", "status": "False", "message": "later"}]}});
    admin.patch(NODES, None, "a", Some("status"), &Patch::Merge(heartbeat)).await?;
    let announcement = json!({"metadata": {"annotations": {(node_services::POD_NETWORK_ANNOTATION): "{}"}}});
    admin.patch(NODES, None, "b", None, &Patch::Merge(announcement)).await?;
    let seen = next().await?;
    ensure!(seen["metadata"]["name"] == "b", "an update of a status was sent: {seen}");

    let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    admin.patch(NODES, None, "a", Some("status"), &Patch::Merge(ready.clone())).await?;
    let seen = next().await?;
    ensure!(seen["status"]["conditions"] == ready["status"]["conditions"], "{seen}");

    watch_proxy(&stack).await?;
    one_object(&stack).await?;
    linger(&stack).await?;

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

/// It gets endpoints without what only people read, and the pods of its own node alone.
async fn watch_proxy(stack: &Stack) -> Result<()> {
    let group = node_services::WATCH_PROXY;
    let proxy = stack.client_as(&format!("{group}:a"), group)?;
    let only = |fields: &str| WatchParams { field_selector: fields.to_owned(), ..WatchParams::default() };
    let endpoint = json!({"addresses": ["10.0.0.1"], "conditions": {"ready": true}, "nodeName": "a", "hostname": "h"});
    let mut slice = json!({"metadata": {"name": "s", "labels": {"kubernetes.io/service-name": "s", "hidden": ""}},
        "addressType": "IPv4", "endpoints": [endpoint], "ports": [{"name": "", "port": 80, "protocol": "TCP"}]});
    slice["endpoints"][0]["targetRef"] = json!({"kind": "Pod", "name": "hidden"});
    let whole = stack.client()?.create(ENDPOINTSLICES, Some("default"), &slice).await?;
    let mut events = proxy.with_node_view().watch(ENDPOINTSLICES, None, &only("metadata.name=s")).await?;
    let seen = timeout(TIMEOUT, events.try_next()).await??.context("the watch has ended")?.object;
    let is_same = ["apiVersion", "kind", "addressType", "ports"].iter().all(|field| seen[field] == whole[field]);
    ensure!(is_same && seen["endpoints"] == json!([endpoint]), "{seen}");
    ensure!(!["hidden", "managedFields"].iter().any(|word| seen.to_string().contains(word)), "{seen}");

    let cases = [
        (PODS, "spec.nodeName=a", 0),
        (PODS, "spec.nodeName=b", 403),
        (PODS, "", 403),
        (SECRETS, "spec.nodeName=a", 403),
    ];
    for (resource, fields, expected) in cases {
        let error = proxy.watch(resource, None, &only(fields)).await.err();
        let code = error.as_ref().map_or(0, |error| error.status().map_or(1, |status| status.code));
        ensure!(code == expected, "{} with {fields:?}: {error:?}", resource.plural);
    }
    Ok(())
}

/// A node resumes the watch of one object from beyond the history, unless it would miss a change.
async fn one_object(stack: &Stack) -> Result<()> {
    let admin = stack.client()?;
    let touch = async |name: &str, number: usize| {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {"touched": number.to_string()}}}));
        admin.patch(NODES, None, name, None, &patch).await
    };
    let version = apimachinery::meta::resource_version(&touch("a", 0).await?).to_owned();
    stream::iter(0..=HISTORY).then(|number| touch("b", number)).try_for_each(async |_| Ok(())).await?;
    let resume = async |name: &str| {
        let kubelet = stack.client_as(&format!("system:node:{name}"), "system:nodes")?;
        let field_selector = format!("metadata.name={name}");
        let params = WatchParams { field_selector, resource_version: version.clone(), ..WatchParams::default() };
        let mut events = kubelet.watch(NODES, None, &params).await?;
        let changed = touch(name, 1).await?;
        let event = timeout(TIMEOUT, events.try_next()).await?;
        anyhow::Ok(event.map(|event| event.is_some_and(|event| event.object == changed)))
    };
    ensure!(resume("a").await??, "another event came first");
    let missed = resume("b").await?;
    ensure!(missed.as_ref().is_err_and(|error| error.status().is_some_and(|it| it.code == 410)), "{missed:?}");
    Ok(())
}

/// From 100 nodes on, each Event of a kubelet waits for the end of a period of 50 ms, and is then stored as any other.
async fn linger(stack: &Stack) -> Result<()> {
    let (admin, kubelet) = (stack.client()?, stack.client_as("system:node:a", "system:nodes")?);
    let node = |number| (NODES, None, json!({"metadata": {"name": format!("crowd-{number}")}}));
    create_all(std::slice::from_ref(&admin), 100, node).await?;
    // A consistent list waits for the cache, which the server counts.
    admin.list(NODES, None, &ListParams::default()).await?;
    let begun = Instant::now();
    for name in (0..11).map(|number| format!("a.{number}")) {
        let event = json!({"metadata": {"name": name}, "involvedObject": {"kind": "Node", "name": "a"}});
        let created = kubelet.create(EVENTS, Some("default"), &event).await?;
        ensure!(admin.get(EVENTS, Some("default"), &name).await? == created, "{created}");
    }
    ensure!(begun.elapsed() >= Duration::from_millis(500), "11 Events took only {:?}", begun.elapsed());
    Ok(())
}

async fn create(admin: &Client, name: &str, address: &str) -> Result<Value> {
    let status = json!({"addresses": [{"type": "InternalIP", "address": address}], "images": [{"names": ["hidden"]}]});
    let metadata = json!({"name": name, "labels": {"hidden": ""}, "annotations": {"hidden": ""}});
    let node = json!({"metadata": metadata, "spec": {"podCIDR": "10.0.0.0/24"}, "status": status});
    Ok(admin.create(NODES, None, &node).await?)
}
