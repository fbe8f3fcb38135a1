//! A resource that is large enough for the watch cache to compress it reads as it was written, and is listed in
//! pieces and by few requests of one user at a time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use bytes::Bytes;
use client::resource::CONFIGMAPS;
use client::{Client, DeleteParams, ListParams, Patch, WatchKind, WatchParams};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::session::{Server, Session};
use super::shell;
use crate::support::stack::Stack;

const NAMESPACE: Option<&str> = Some("default");
/// With 16 KiB each, half of them are compressed.
const OBJECTS: usize = 1200;
const TIMEOUT: Duration = Duration::from_secs(60);
/// More than one user may run and queue with 2 threads.
const AGENTS: usize = 320;
const PATH: &str = "/api/v1/namespaces/default/configmaps";
const KUBECTL: &str = "$ kubectl get configmaps --chunk-size=0 | grep -c '^m[0-9]* *1 '
> 1200
$ kubectl create rolebinding view --clusterrole=system:aggregate-to-view --user=agent --user=other
$ timeout 60 sh -c 'until kubectl auth can-i list configmaps --as=agent; do :; done'";

pub async fn run(mut stack: Stack) -> Result<()> {
    let admin = stack.client()?;
    // Starts the cache, so that it takes the objects one by one.
    admin.list(CONFIGMAPS, NAMESPACE, &ListParams::default()).await?;
    let create = async |number: usize| {
        let data = json!({"text": format!("{number:04} <&> ü ").repeat(560)});
        admin.create(CONFIGMAPS, NAMESPACE, &json!({"metadata": {"name": format!("m{number:04}")}, "data": data})).await
    };
    let mut written: Vec<Value> = stream::iter(0..OBJECTS).map(create).buffered(8).try_collect().await?;
    shell::run(&stack, KUBECTL, None)?;
    check_streamed(&stack).await?;
    timeout(TIMEOUT, check_stuck_agents(&stack)).await?.context("agents that do not read their lists")?;
    check(&admin, &mut written).await?;
    stack.kill("kube-apiserver")?;
    stack.run_api().await?;
    check(&stack.client()?, &mut written).await.context("after a restart")
}

async fn check_streamed(stack: &Stack) -> Result<()> {
    let mut session = Session::open(stack.api_address(), &stack.tls_of("other", &[])?).await?;
    for media_type in ["vnd.kubernetes.protobuf", "yaml", "json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"] {
        let reply = session.discard(PATH, &[("accept", &format!("application/{media_type}"))]).await?;
        ensure!(reply.status == 200 && !reply.headers.contains_key("content-length"), "{media_type} is not streamed");
    }
    Ok(())
}

/// Few are answered before the first is refused, and another user does not wait for them.
async fn check_stuck_agents(stack: &Stack) -> Result<()> {
    let server = Server { address: stack.api_address(), tls: stack.tls_of("agent", &[])? };
    let queries = ["limit=500&resourceVersion=0", "watch=true"].iter().cycle().take(AGENTS);
    let ask = async |query| server.open().await?.send(Method::GET, &format!("{PATH}?{query}"), &[], Bytes::new()).await;
    let mut responses: FuturesUnordered<_> = queries.map(ask).collect();
    let mut stuck = Vec::new();
    while let response = responses.next().await.context("none was refused")??
        && response.status() != 429
    {
        stuck.push(response);
    }
    ensure!(stuck.len() <= 4 * std::thread::available_parallelism()?.get(), "{} lists run at once", stuck.len());
    let reply = Session::open(server.address, &stack.tls_of("other", &[])?).await?.discard(PATH, &[]).await?;
    ensure!(reply.status == 200, "another user got status {}", reply.status);
    drop(stuck);
    while responses.next().await.context("no further agent was served")??.status() != 200 {}
    Ok(())
}

/// Lists all objects, then reads, changes and deletes the last.
async fn check(admin: &Client, written: &mut Vec<Value>) -> Result<()> {
    let list = admin.list(CONFIGMAPS, NAMESPACE, &ListParams::default()).await?;
    ensure!(list.items.iter().filter(|item| meta::name(item).starts_with('m')).eq(&*written), "the list differs");
    let last = written.pop().context("an object")?;
    let name = meta::name(&last);
    ensure!(admin.get(CONFIGMAPS, NAMESPACE, name).await? == last, "{name} differs");
    let params = WatchParams { resource_version: list.resource_version, ..WatchParams::default() };
    let events = admin.watch(CONFIGMAPS, NAMESPACE, &params).await?;
    let patched =
        admin.patch(CONFIGMAPS, NAMESPACE, name, None, &Patch::Strategic(json!({"data": {"a": "b"}}))).await?;
    ensure!(patched["data"]["text"] == last["data"]["text"], "a patch has changed another key");
    admin.delete(CONFIGMAPS, NAMESPACE, name, &DeleteParams::default()).await?;
    let events: Vec<_> = timeout(TIMEOUT, events.take(2).try_collect()).await??;
    let [modified, deleted] = &events[..] else { anyhow::bail!("the watch has ended") };
    ensure!(modified.object == patched, "the event differs from the response");
    ensure!(deleted.kind == WatchKind::Deleted && deleted.object["data"] == patched["data"], "the last state differs");
    Ok(())
}
