//! Watches and informers across a restart of the API server, and how informers begin.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use client::resource::CONFIGMAPS;
use client::{Client, DeleteParams, Patch};
use controller::{Change, Informer, InformerParams};
use serde_json::{Value, json};

use super::session::Server;
use crate::support::stack::Stack;

const NAMESPACE: Option<&str> = Some("default");
const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(mut stack: Stack) -> Result<()> {
    let client = stack.client()?;
    create(&client, "changed").await?;
    let before = create(&client, "deleted").await?;
    let params = InformerParams { namespace: NAMESPACE.map(str::to_owned), ..InformerParams::default() };
    let informer = Informer::start(client.clone(), CONFIGMAPS, params);
    tokio::time::timeout(TIMEOUT, informer.synced()).await?;
    ensure!(informer.count() == 2, "the informer has {:?}", informer.list());
    ensure!(requests(&client, "LIST").await? == 0, "the informer has listed instead of using its watch");
    let patch = Patch::Merge(json!({"data": {"new": "value"}}));
    client.patch(CONFIGMAPS, NAMESPACE, "changed", None, &patch).await?;
    create(&client, "added").await?;
    client.delete(CONFIGMAPS, NAMESPACE, "deleted", &DeleteParams::default()).await?;

    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let version = apimachinery::meta::resource_version(&before);
    let path = format!("{}?watch=1&resourceVersion={version}", CONFIGMAPS.path(NAMESPACE, None, None));
    let expected = events(&server, &path).await?;
    stack.kill("kube-apiserver")?;
    stack.run_api().await?;
    let resumed = events(&server, &path).await?;
    ensure!(resumed == expected, "before the restart came {expected:?}, and after it {resumed:?}");

    let client = stack.client()?;
    let mut changes = informer.subscribe();
    create(&client, "late").await?;
    while !matches!(tokio::time::timeout(TIMEOUT, changes.recv()).await?.context("the informer has ended")?,
        Change::Applied { new, .. } if new["metadata"]["name"] == "late")
    {}
    // One is this test's. An informer that began anew would have needed two.
    let watches = requests(&client, "WATCH").await?;
    ensure!(watches == 2 && requests(&client, "LIST").await? == 0, "{watches} watches, or a list");
    Ok(())
}

async fn create(client: &Client, name: &str) -> Result<Value> {
    Ok(client.create(CONFIGMAPS, NAMESPACE, &json!({"metadata": {"name": name}})).await?)
}

async fn events(server: &Server, path: &str) -> Result<[Value; 3]> {
    let mut events = server.open().await?.watch(path).await?;
    Ok([events.next().await?, events.next().await?, events.next().await?])
}

/// Counts the successful requests for ConfigMaps since the server's start.
async fn requests(client: &Client, verb: &str) -> Result<u64> {
    let parts = ["apiserver_request_total{code=\"200\"", "resource=\"configmaps\"", &format!("verb=\"{verb}\"")];
    let metrics = client.get_text("/metrics").await?;
    let lines = metrics.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}
