//! Content, order and starting point of watches.

use anyhow::{Context as _, Result, bail, ensure};
use apimachinery::meta;
use client::WatchKind::{Added, Modified};
use client::resource::CONFIGMAPS;
use client::{DeleteParams, Error};
use serde_json::{Value, json};
use tokio::time::{Duration, interval};

use super::fixture::Fixture;
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-api-machinery] Watchers should receive events on concurrent watches in same order" => same_order(),
    "[sig-api-machinery] Watchers should observe add, update, and delete watch notifications on configmaps" => label_selectors(),
    "[sig-api-machinery] Watchers should be able to start watching from a specific resource version" => from_resource_version(),
    "[sig-api-machinery] Watchers should be able to restart watching from the last resource version observed by the previous watch" => resume_watch(),
    "[sig-api-machinery] Watchers should observe an object deletion if it stops meeting the requirements of the selector" => leaving_selector(),
};

const WATCHES: usize = 100;
/// Delay between writes, as upstream.
const PACE: Duration = Duration::from_millis(5);

fn map(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"watched": name}}})
}

impl Fixture {
    /// Writes a new number to a ConfigMap.
    async fn mutate(&self, name: &str, number: u32) -> Result<Value> {
        self.change(CONFIGMAPS, name, None, |map| map["data"] = json!({"mutation": number.to_string()})).await
    }

    async fn label(&self, name: &str, value: &str) -> Result<Value> {
        self.change(CONFIGMAPS, name, None, |map| meta::set_label(map, "watched", value)).await
    }
}

async fn label_selectors(fixture: Fixture) -> Result<()> {
    let mut one = fixture.watch(CONFIGMAPS, "watched=a", "").await?;
    let mut other = fixture.watch(CONFIGMAPS, "watched=b", "").await?;
    let mut both = fixture.watch(CONFIGMAPS, "watched in (a,b)", "").await?;
    for (name, watch) in [("a", &mut one), ("b", &mut other)] {
        let created = fixture.create(CONFIGMAPS, &map(name)).await?;
        let changed = [fixture.mutate(name, 1).await?, fixture.mutate(name, 2).await?];
        fixture.delete(CONFIGMAPS, name).await?;
        for watch in [watch, &mut both] {
            watch.expect_event(Added, &created).await?;
            watch.expect_event(Modified, &changed[0]).await?;
            watch.expect_event(Modified, &changed[1]).await?;
            watch.expect_deleted(name).await?;
        }
    }
    // Had the first watch seen the second object, that event would precede this one.
    let last = fixture.create(CONFIGMAPS, &map("a")).await?;
    one.expect_event(Added, &last).await
}

async fn from_resource_version(fixture: Fixture) -> Result<()> {
    fixture.create(CONFIGMAPS, &map("a")).await?;
    let first = fixture.mutate("a", 1).await?;
    let second = fixture.mutate("a", 2).await?;
    fixture.delete(CONFIGMAPS, "a").await?;
    let mut watch = fixture.watch(CONFIGMAPS, "watched=a", meta::resource_version(&first)).await?;
    watch.expect_event(Modified, &second).await?;
    watch.expect_deleted("a").await
}

async fn resume_watch(fixture: Fixture) -> Result<()> {
    let mut watch = fixture.watch(CONFIGMAPS, "watched=a", "").await?;
    let created = fixture.create(CONFIGMAPS, &map("a")).await?;
    fixture.mutate("a", 1).await?;
    watch.expect_event(Added, &created).await?;
    let last = watch.next().await?;
    ensure!(last.kind == Modified, "{last:?}");
    drop(watch);
    let second = fixture.mutate("a", 2).await?;
    let mut watch = fixture.watch(CONFIGMAPS, "watched=a", meta::resource_version(&last.object)).await?;
    fixture.delete(CONFIGMAPS, "a").await?;
    watch.expect_event(Modified, &second).await?;
    watch.expect_deleted("a").await
}

async fn leaving_selector(fixture: Fixture) -> Result<()> {
    let mut watch = fixture.watch(CONFIGMAPS, "watched=a", "").await?;
    let created = fixture.create(CONFIGMAPS, &map("a")).await?;
    let changed = fixture.mutate("a", 1).await?;
    fixture.label("a", "wrong").await?;
    fixture.mutate("a", 2).await?;
    let restored = fixture.label("a", "a").await?;
    let again = fixture.mutate("a", 3).await?;
    fixture.delete(CONFIGMAPS, "a").await?;
    watch.expect_event(Added, &created).await?;
    watch.expect_event(Modified, &changed).await?;
    watch.expect_deleted("a").await?;
    watch.expect_event(Added, &restored).await?;
    watch.expect_event(Modified, &again).await?;
    watch.expect_deleted("a").await
}

/// Watches started at each version of the first watch deliver the same subsequent events.
async fn same_order(fixture: Fixture) -> Result<()> {
    let watching = async {
        let mut watches = Vec::new();
        let mut version = "0".to_owned();
        for _ in 0..WATCHES {
            watches.push(fixture.watch(CONFIGMAPS, "", &version).await?);
            let mut first_seen = None;
            for (number, watch) in watches.iter_mut().enumerate() {
                let event = watch.next().await.with_context(|| format!("watch {number} of {version}"))?;
                let at = meta::resource_version(&event.object).to_owned();
                let first = first_seen.get_or_insert_with(|| at.clone());
                ensure!(*first == at, "watch {number} delivered {at}, the first watch {first}");
            }
            version = first_seen.unwrap_or_default();
        }
        Ok::<(), anyhow::Error>(())
    };
    tokio::select! {
        watched = watching => watched,
        error = write_forever(&fixture) => bail!("writing: {error}"),
    }
}

/// Creates, updates and deletes ConfigMaps until dropped or a request fails.
async fn write_forever(fixture: &Fixture) -> Error {
    let mut pace = interval(PACE);
    let client = &fixture.client;
    for number in 0.. {
        let name = format!("map-{number}");
        let changed = json!({"metadata": {"name": name}, "data": {"a": "b"}});
        for step in 0..3 {
            pace.tick().await;
            let done = match step {
                0 => client.create(CONFIGMAPS, fixture.scope(), &map(&name)).await,
                1 => client.update(CONFIGMAPS, fixture.scope(), &name, &changed).await,
                _ => client.delete(CONFIGMAPS, fixture.scope(), &name, &DeleteParams::default()).await,
            };
            if let Err(error) = done {
                return error;
            }
        }
    }
    std::future::pending().await
}
