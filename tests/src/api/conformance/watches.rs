//! Content, order and starting point of watches.

use anyhow::{Context as _, Result, bail, ensure};
use apimachinery::meta;
use client::WatchKind::{Added, Modified};
use client::resource::CONFIGMAPS;
use client::{DeleteParams, Error};
use serde_json::{Value, json};
use tokio::time::{Duration, interval};

use super::ground::Ground;
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-api-machinery] Watchers should receive events on concurrent watches in same order" => ordered(),
    "[sig-api-machinery] Watchers should observe add, update, and delete watch notifications on configmaps" => selected(),
    "[sig-api-machinery] Watchers should be able to start watching from a specific resource version" => from_a_version(),
    "[sig-api-machinery] Watchers should be able to restart watching from the last resource version observed by the previous watch" => restarted(),
    "[sig-api-machinery] Watchers should observe an object deletion if it stops meeting the requirements of the selector" => unselected(),
};

const WATCHES: usize = 100;
/// Delay between writes, as upstream.
const PACE: Duration = Duration::from_millis(5);

fn map(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"watched": name}}})
}

impl Ground {
    /// Writes a new number to a ConfigMap.
    async fn mutate(&self, name: &str, number: u32) -> Result<Value> {
        self.change(CONFIGMAPS, name, None, |map| map["data"] = json!({"mutation": number.to_string()})).await
    }

    async fn label(&self, name: &str, value: &str) -> Result<Value> {
        self.change(CONFIGMAPS, name, None, |map| meta::set_label(map, "watched", value)).await
    }
}

async fn selected(ground: Ground) -> Result<()> {
    let mut one = ground.watch(CONFIGMAPS, "watched=a", "").await?;
    let mut other = ground.watch(CONFIGMAPS, "watched=b", "").await?;
    let mut both = ground.watch(CONFIGMAPS, "watched in (a,b)", "").await?;
    for (name, watch) in [("a", &mut one), ("b", &mut other)] {
        let made = ground.create(CONFIGMAPS, &map(name)).await?;
        let changed = [ground.mutate(name, 1).await?, ground.mutate(name, 2).await?];
        ground.delete(CONFIGMAPS, name).await?;
        for watch in [watch, &mut both] {
            watch.tells(Added, &made).await?;
            watch.tells(Modified, &changed[0]).await?;
            watch.tells(Modified, &changed[1]).await?;
            watch.tells_end(name).await?;
        }
    }
    // Had the first watch seen the second object, that event would precede this one.
    let last = ground.create(CONFIGMAPS, &map("a")).await?;
    one.tells(Added, &last).await
}

async fn from_a_version(ground: Ground) -> Result<()> {
    ground.create(CONFIGMAPS, &map("a")).await?;
    let first = ground.mutate("a", 1).await?;
    let second = ground.mutate("a", 2).await?;
    ground.delete(CONFIGMAPS, "a").await?;
    let mut watch = ground.watch(CONFIGMAPS, "watched=a", meta::resource_version(&first)).await?;
    watch.tells(Modified, &second).await?;
    watch.tells_end("a").await
}

async fn restarted(ground: Ground) -> Result<()> {
    let mut watch = ground.watch(CONFIGMAPS, "watched=a", "").await?;
    let made = ground.create(CONFIGMAPS, &map("a")).await?;
    ground.mutate("a", 1).await?;
    watch.tells(Added, &made).await?;
    let last = watch.next().await?;
    ensure!(last.kind == Modified, "{last:?}");
    drop(watch);
    let second = ground.mutate("a", 2).await?;
    let mut watch = ground.watch(CONFIGMAPS, "watched=a", meta::resource_version(&last.object)).await?;
    ground.delete(CONFIGMAPS, "a").await?;
    watch.tells(Modified, &second).await?;
    watch.tells_end("a").await
}

async fn unselected(ground: Ground) -> Result<()> {
    let mut watch = ground.watch(CONFIGMAPS, "watched=a", "").await?;
    let made = ground.create(CONFIGMAPS, &map("a")).await?;
    let changed = ground.mutate("a", 1).await?;
    ground.label("a", "wrong").await?;
    ground.mutate("a", 2).await?;
    let restored = ground.label("a", "a").await?;
    let again = ground.mutate("a", 3).await?;
    ground.delete(CONFIGMAPS, "a").await?;
    watch.tells(Added, &made).await?;
    watch.tells(Modified, &changed).await?;
    watch.tells_end("a").await?;
    watch.tells(Added, &restored).await?;
    watch.tells(Modified, &again).await?;
    watch.tells_end("a").await
}

/// Watches started at each version of the first watch deliver the same subsequent events.
async fn ordered(ground: Ground) -> Result<()> {
    let watching = async {
        let (mut watches, mut version) = (Vec::new(), "0".to_owned());
        for _ in 0..WATCHES {
            watches.push(ground.watch(CONFIGMAPS, "", &version).await?);
            let mut told = None;
            for (number, watch) in watches.iter_mut().enumerate() {
                let event = watch.next().await.with_context(|| format!("watch {number} of {version}"))?;
                let at = meta::resource_version(&event.object).to_owned();
                let first = told.get_or_insert_with(|| at.clone());
                ensure!(*first == at, "watch {number} delivered {at}, the first watch {first}");
            }
            version = told.unwrap_or_default();
        }
        Ok::<(), anyhow::Error>(())
    };
    tokio::select! {
        watched = watching => watched,
        error = written(&ground) => bail!("writing: {error}"),
    }
}

/// Creates, updates and deletes ConfigMaps until dropped or a request fails.
async fn written(ground: &Ground) -> Error {
    let (mut pace, client) = (interval(PACE), &ground.client);
    for number in 0.. {
        let name = format!("map-{number}");
        let changed = json!({"metadata": {"name": name}, "data": {"a": "b"}});
        for step in 0..3 {
            pace.tick().await;
            let done = match step {
                0 => client.create(CONFIGMAPS, ground.here(), &map(&name)).await,
                1 => client.update(CONFIGMAPS, ground.here(), &name, &changed).await,
                _ => client.delete(CONFIGMAPS, ground.here(), &name, &DeleteParams::default()).await,
            };
            if let Err(error) = done {
                return error;
            }
        }
    }
    std::future::pending().await
}
