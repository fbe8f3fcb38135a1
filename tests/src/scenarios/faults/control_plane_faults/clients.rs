//! Concurrent clients of all API servers, which record a [`History`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use client::resource::CONFIGMAPS;
use client::{Client, ListParams, WatchKind, WatchParams};
use futures_util::StreamExt;
use fuzzing::Random;
use serde_json::{Value, json};
use tokio::time::{Interval, MissedTickBehavior, timeout};

use super::history::{History, Outcome, Read, Version, Watch, Write};

pub const KEYS: usize = 3;
const NAMESPACE: Option<&str> = Some("default");
const LABEL: &str = "register";
/// Time after which a client gives up on a request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between the rounds of one client.
const PACE: Duration = Duration::from_millis(40);
/// Longest time in milliseconds for which a watcher stays with one server.
const WATCH_MS: usize = 6000;

/// The clients of the API servers, and their shared record.
pub struct Clients {
    pub servers: Vec<Client>,
    /// Tells writers to end.
    pub stop: AtomicBool,
    history: Mutex<History>,
    epoch: Instant,
}

impl Clients {
    pub fn new(servers: Vec<Client>) -> Arc<Self> {
        Arc::new(Clients { servers, stop: AtomicBool::new(false), history: Mutex::default(), epoch: Instant::now() })
    }

    /// Returns the time on the history's clock.
    pub fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the delay until one of these servers first acknowledged a write that began after `since`.
    pub fn first_write(&self, since: Duration, through: impl Fn(usize) -> bool) -> Result<Duration> {
        let history = self.history();
        let recent = history.writes.iter().rev().take_while(|write| write.start >= since);
        let written = recent.filter(|write| through(write.server) && matches!(write.outcome, Outcome::Written(_)));
        written.map(|write| write.end - since).min().context("no write was acknowledged")
    }

    pub async fn create_objects(&self) -> Result<()> {
        for key in 0..KEYS {
            self.write(0, key, 0).await?;
        }
        Ok(())
    }

    /// Reads an object and replaces it, again and again.
    pub async fn run_writer(self: Arc<Self>, server: usize, mut random: Random) {
        let mut pace = pace();
        while !self.stop.load(Ordering::Relaxed) {
            pace.tick().await;
            let key = random.below(KEYS);
            if let Ok(found) = self.read(server, key, random.below(4) == 0).await {
                // The outcome is in the history.
                let _ = self.write(server, key, found.revision).await;
            }
        }
    }

    /// Reads with GET, or with a LIST, which the watch cache serves.
    pub async fn read(&self, server: usize, key: usize, by_list: bool) -> Result<Version> {
        let client = &self.servers[server];
        let name = name(key);
        let start = self.now();
        let object = if by_list {
            let params = ListParams { field_selector: format!("metadata.name={name}"), ..ListParams::default() };
            timeout(TIMEOUT, client.list(CONFIGMAPS, NAMESPACE, &params)).await??.items.pop().unwrap_or_default()
        } else {
            match timeout(TIMEOUT, client.get(CONFIGMAPS, NAMESPACE, &name)).await? {
                Err(error) if error.is_not_found() => Value::Null,
                found => found?,
            }
        };
        let found = version(&object);
        self.history().reads.push(Read { server, found, start, end: self.now() });
        Ok(found)
    }

    async fn write(&self, server: usize, key: usize, base: u64) -> Result<()> {
        let index = {
            // The clock is read under the lock, so that the writes are sorted by their start.
            let mut history = self.history();
            let start = self.now();
            history.writes.push(Write { server, key, base, outcome: Outcome::Unknown, start, end: start });
            history.writes.len() - 1
        };
        let client = &self.servers[server];
        let name = name(key);
        let mut object = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "labels": {LABEL: "true"}},
            "data": {"key": key.to_string(), "write": index.to_string()},
        });
        let answer = if base == 0 {
            client.create(CONFIGMAPS, NAMESPACE, &object).await
        } else {
            object["metadata"]["resourceVersion"] = base.to_string().into();
            timeout(TIMEOUT, client.update(CONFIGMAPS, NAMESPACE, &name, &object)).await?
        };
        let outcome = match answer {
            Ok(stored) => Outcome::Written(version(&stored).revision),
            Err(error) if error.is_conflict() => Outcome::Conflict,
            Err(error) => return Err(error.into()),
        };
        let write = &mut self.history().writes[index];
        (write.outcome, write.end) = (outcome, self.now());
        Ok(())
    }

    /// Watches one server after the other, resuming where the last left off, until it has reached `goal`.
    pub async fn run_watcher(
        self: Arc<Self>,
        first: usize,
        mut random: Random,
        goal: tokio::sync::watch::Receiver<u64>,
    ) {
        let mut position = None;
        let mut pace = pace();
        for server in (0..self.servers.len()).cycle().skip(first) {
            pace.tick().await;
            let stay = Duration::from_millis(random.below(WATCH_MS) as u64);
            let mut goal = goal.clone();
            let final_goal = *goal.borrow_and_update();
            tokio::select! {
                // Errors are expected, and only the events that arrive are judged.
                _ = timeout(stay, self.watch(server, &mut position, final_goal)) => {}
                _ = goal.changed() => {}
            }
            if position >= Some(final_goal) {
                return;
            }
        }
    }

    async fn watch(&self, server: usize, position: &mut Option<u64>, goal: u64) -> Result<()> {
        let client = &self.servers[server];
        let label_selector = LABEL.to_owned();
        let after = match *position {
            Some(after) => after,
            None => *position.insert(self.revision(server).await?),
        };
        let params = WatchParams { label_selector, resource_version: after.to_string(), ..WatchParams::default() };
        let mut events = timeout(TIMEOUT, client.watch(CONFIGMAPS, NAMESPACE, &params)).await??;
        let index = {
            let mut history = self.history();
            history.watches.push(Watch { server, after, events: Vec::new() });
            history.watches.len() - 1
        };
        while *position < Some(goal) {
            match events.next().await.context("the watch ended")? {
                Ok(event) if event.kind == WatchKind::Bookmark => {}
                Ok(event) => {
                    let found = version(&event.object);
                    self.history().watches[index].events.push(found);
                    *position = Some(found.revision);
                }
                // A server that has restarted has no older events.
                Err(error) if error.status().is_some_and(|status| status.code == 410) => {
                    *position = None;
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns the current revision of the store.
    pub async fn revision(&self, server: usize) -> Result<u64> {
        let params = ListParams { label_selector: LABEL.to_owned(), ..ListParams::default() };
        let list = timeout(TIMEOUT, self.servers[server].list(CONFIGMAPS, NAMESPACE, &params)).await??;
        Ok(list.resource_version.parse()?)
    }

    /// Expects a server without a quorum to end a watch, and then to refuse requests without delay.
    pub async fn expect_refusals(&self, server: usize, cut: impl FnOnce() -> Result<()>) -> Result<Duration> {
        let client = &self.servers[server];
        let mut events = client.watch(CONFIGMAPS, NAMESPACE, &WatchParams::default()).await?;
        cut()?;
        let start = Instant::now();
        let ended = timeout(5 * TIMEOUT, async { while events.next().await.is_some() {} }).await;
        ended.context("a watch goes on although its server is cut off")?;
        let took = start.elapsed();
        for path in ["/readyz", "/api/v1/namespaces/default", "/api/v1/namespaces/default/configmaps?watch=true"] {
            let answer = timeout(TIMEOUT, client.get_text(path)).await.with_context(|| format!("GET {path} hangs"))?;
            ensure!(answer.is_err(), "GET {path} succeeds on a server that is cut off: {answer:?}");
        }
        Ok(took)
    }
}

fn pace() -> Interval {
    let mut pace = tokio::time::interval(PACE);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pace
}

fn name(key: usize) -> String {
    format!("{LABEL}-{key}")
}

/// Anything but one of our objects becomes a version that nobody wrote, which the check reports.
fn version(object: &Value) -> Version {
    let number = |field: &str| object["data"][field].as_str().and_then(|text| text.parse().ok()).unwrap_or(usize::MAX);
    Version {
        key: number("key"),
        revision: meta::resource_version(object).parse().unwrap_or(0),
        write: number("write"),
    }
}
