//! A flood of Events is refused before the store's quota stops all writes, and the API server keeps none in memory.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use client::resource::{CONFIGMAPS, EVENTS};
use client::{Client, DeleteParams, ListParams, Patch, WatchKind, WatchParams};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde_json::json;

use crate::support::stack::Stack;

pub const QUOTA_BYTES: usize = 24 << 20;
const EVENT_BYTES: usize = 100_000;
const NAMESPACE: Option<&str> = Some("default");
/// Longer than the server takes the store's size for known.
const PAUSE: Duration = Duration::from_millis(1100);

pub async fn run(stack: Stack) -> Result<()> {
    let client = stack.client()?;
    watch_and_list(&client).await?;
    let (mut written, mut is_refused) = (0, false);
    while written < 2 * QUOTA_BYTES {
        // The store compresses.
        let mut noise = vec![0; EVENT_BYTES / 4 * 3];
        aws_lc_rs::rand::fill(&mut noise)?;
        let event = json!({"metadata": {"generateName": "flood-"}, "message": base64::prelude::BASE64_STANDARD.encode(noise),
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"}});
        match client.create(EVENTS, NAMESPACE, &event).await {
            Ok(_) => (written, is_refused) = (written + EVENT_BYTES, false),
            Err(error) if !error.to_string().contains("Events may fill the store only to 70 %") => bail!(error),
            Err(_) if std::mem::replace(&mut is_refused, true) => break,
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
    ensure!((QUOTA_BYTES / 2..2 * QUOTA_BYTES).contains(&written), "{written} bytes of Events were taken");
    let metrics = client.get_text("/metrics").await?;
    ensure!(!metrics.contains("apiserver_storage_objects{resource=\"events\"}"), "Events are cached");
    let other = json!({"metadata": {"name": "other"}, "data": {"text": "x".repeat(EVENT_BYTES)}});
    Ok(client.create(CONFIGMAPS, NAMESPACE, &other).await.map(drop)?)
}

/// The first watch of Events sees what has happened since a list, and the next begins with the present ones.
async fn watch_and_list(client: &Client) -> Result<()> {
    let about = json!({"kind": "Pod", "namespace": "default", "name": "p"});
    let event = |name: &str| json!({"metadata": {"name": name}, "reason": "Seen", "involvedObject": about});
    let field_selector = "reason=Seen".to_owned();
    let watch = async |resource_version: &str| {
        let params = WatchParams {
            field_selector: field_selector.clone(),
            resource_version: resource_version.into(),
            ..Default::default()
        };
        client.watch(EVENTS, NAMESPACE, &params).await
    };
    client.create(EVENTS, NAMESPACE, &event("a")).await?;
    let listed = client.list(EVENTS, NAMESPACE, &ListParams::default()).await?.resource_version;
    client.create(EVENTS, NAMESPACE, &event("b")).await?;
    let [since_list, from_now] = [watch(&listed).await?, watch("").await?];
    client.patch(EVENTS, NAMESPACE, "a", None, &Patch::Merge(json!({"reason": "Unseen"}))).await?;
    client.delete(EVENTS, NAMESPACE, "b", &DeleteParams::default()).await?;
    let all = [(WatchKind::Added, "a"), (WatchKind::Added, "b"), (WatchKind::Deleted, "a"), (WatchKind::Deleted, "b")];
    for (events, expected) in [(since_list, &all[1..]), (from_now, &all[..])] {
        let seen: Vec<_> = tokio::time::timeout(30 * PAUSE, events.take(expected.len()).try_collect()).await??;
        let seen: Vec<_> = seen.iter().map(|event| (event.kind, apimachinery::meta::name(&event.object))).collect();
        ensure!(seen == expected, "{seen:?}");
    }
    Ok(())
}
