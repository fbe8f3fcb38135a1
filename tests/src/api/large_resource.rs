//! A resource that is large enough for the watch cache to compress it reads as it was written.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use client::resource::CONFIGMAPS;
use client::{Client, DeleteParams, ListParams, Patch, WatchKind, WatchParams};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::stack::Stack;

const NAMESPACE: Option<&str> = Some("default");
/// With 16 KiB each, half of them are compressed.
const OBJECTS: usize = 1200;
const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(mut stack: Stack) -> Result<()> {
    let admin = stack.client()?;
    // Starts the cache, so that it takes the objects one by one.
    admin.list(CONFIGMAPS, NAMESPACE, &ListParams::default()).await?;
    let create = async |number: usize| {
        let data = json!({"text": format!("{number:04} <&> ü ").repeat(560)});
        admin.create(CONFIGMAPS, NAMESPACE, &json!({"metadata": {"name": format!("m{number:04}")}, "data": data})).await
    };
    let mut written: Vec<Value> = stream::iter(0..OBJECTS).map(create).buffered(8).try_collect().await?;
    check(&admin, &mut written).await?;
    stack.kill("kube-apiserver")?;
    stack.run_api().await?;
    check(&stack.client()?, &mut written).await.context("after a restart")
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
