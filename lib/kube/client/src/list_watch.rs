//! The reflector loop: lists a resource, watches from the list's resource version, and relists when that expires.
//!
//! ```text
//! Listing ──page──▶ Listing ──last page──▶ Watching ──event──▶ Watching
//!    ▲                                        │ 410
//!    └────────────────────────────────────────┘
//! ```
//!
//! The server closes every watch after a few minutes. It is resumed from the last resource version, after a pause if it
//! delivered nothing, so that a server that closes watches immediately does not cause a hot loop.

use std::future::Future;
use std::time::{Duration, Instant};

use daemon::backoff::{Backoff, jitter};
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use tracing::{debug, warn};

use crate::error::Error;
use crate::params::{ListParams, WatchEvent, WatchKind, WatchParams};
use crate::requests::Client;
use crate::resource::Resource;

const PAGE_SIZE: u32 = 500;
/// Jitter factor, as in client-go's reflector. All nodes watch the same resources and must not retry in step.
const JITTER: f64 = 1.0;
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5)).jitter(JITTER);
/// Backoff for a resource that is not served. An upgrade or a CRD can add it later.
const ABSENT_RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(120)).jitter(JITTER);
/// A watch that lasts this long resets the backoff, even if it ends with an error.
const HEALTHY_WATCH_DURATION: Duration = Duration::from_secs(5);
/// Pause after a watch that closed normally without events.
const EMPTY_WATCH_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// `None` selects all namespaces.
    pub namespace: Option<String>,
    /// Label selector in query syntax.
    pub label_selector: String,
    /// Field selector in query syntax.
    pub field_selector: String,
}

/// The consumer of list pages and watch events.
pub(crate) trait Sink: Send {
    /// The type into which objects are deserialized.
    type Object: DeserializeOwned + Send;
    /// Returns an object's resource version.
    fn version(object: &Self::Object) -> &str;
    /// Called before the first page of every list.
    fn begin(&mut self);
    fn page(&mut self, items: Vec<Self::Object>) -> impl Future<Output = ()> + Send;
    /// Called after the last page. Objects that were not listed have been deleted.
    fn end(&mut self) -> impl Future<Output = ()> + Send;
    /// Called when the server does not serve the resource.
    fn absent(&mut self) -> impl Future<Output = ()> + Send;
    /// Called for ADDED and MODIFIED events.
    fn applied(&mut self, object: Self::Object) -> impl Future<Output = ()> + Send;
    fn deleted(&mut self, object: Self::Object) -> impl Future<Output = ()> + Send;
    /// Tells whether the loop should stop.
    fn is_closed(&self) -> bool;
}

/// Lists and watches until the sink is closed.
pub(crate) async fn run<S: Sink>(client: &Client, resource: Resource<'_>, selection: &Selection, sink: &mut S) {
    let mut retry = RETRY;
    let mut absent = ABSENT_RETRY;
    while !sink.is_closed() {
        let plural = resource.plural;
        match list_then_watch(client, resource, selection, sink, &mut retry).await {
            Ok(()) => return,
            Err(error) if error.is_gone() => {
                debug!(resource = plural, "watch expired, relisting");
                // Back off: after a server restart, or while large objects churn, all watches expire together.
                tokio::time::sleep(retry.next_delay()).await;
            }
            Err(error) if error.is_not_found() => {
                debug!(resource = plural, "resource is not served");
                sink.absent().await;
                tokio::time::sleep(absent.next_delay()).await;
            }
            Err(error) => {
                warn!(resource = plural, %error, "list or watch failed");
                tokio::time::sleep(retry.next_delay()).await;
            }
        }
    }
}

async fn list_then_watch<S: Sink>(
    client: &Client,
    resource: Resource<'_>,
    selection: &Selection,
    sink: &mut S,
    retry: &mut Backoff,
) -> Result<(), Error> {
    // A successful list does not reset the backoff, because its version can expire before the watch starts.
    let mut version = list(client, resource, selection, sink).await?;
    loop {
        let before = version.clone();
        let started = Instant::now();
        let ended = watch(client, resource, selection, sink, &mut version).await;
        if started.elapsed() >= HEALTHY_WATCH_DURATION {
            retry.reset();
        }
        if sink.is_closed() {
            return Ok(());
        }
        let failed = match ended {
            Err(error) if error.is_gone() => return Err(error),
            Err(error) => {
                debug!(resource = resource.plural, %error, "watch failed");
                true
            }
            Ok(()) => false,
        };
        if version != before {
            retry.reset();
            continue;
        }
        tokio::time::sleep(if failed { retry.next_delay() } else { jitter(EMPTY_WATCH_PAUSE, JITTER) }).await;
    }
}

/// Lists all pages and returns the list's resource version.
async fn list<S: Sink>(
    client: &Client,
    resource: Resource<'_>,
    selection: &Selection,
    sink: &mut S,
) -> Result<String, Error> {
    let mut params = ListParams {
        label_selector: selection.label_selector.clone(),
        field_selector: selection.field_selector.clone(),
        limit: PAGE_SIZE,
        ..ListParams::default()
    };
    sink.begin();
    loop {
        let page = client.list_as::<S::Object>(resource, selection.namespace.as_deref(), &params).await?;
        sink.page(page.items).await;
        if page.continue_token.is_empty() {
            sink.end().await;
            return Ok(page.resource_version);
        }
        params.continue_token = page.continue_token;
    }
}

async fn watch<S: Sink>(
    client: &Client,
    resource: Resource<'_>,
    selection: &Selection,
    sink: &mut S,
    version: &mut String,
) -> Result<(), Error> {
    let params = WatchParams {
        label_selector: selection.label_selector.clone(),
        field_selector: selection.field_selector.clone(),
        resource_version: version.clone(),
    };
    let mut events = client.watch_as::<S::Object>(resource, selection.namespace.as_deref(), &params).await?;
    while let Some(event) = events.next().await {
        let WatchEvent { kind, object } = event?;
        let newer = S::version(&object);
        if !newer.is_empty() {
            newer.clone_into(version);
        }
        match kind {
            WatchKind::Added | WatchKind::Modified => sink.applied(object).await,
            WatchKind::Deleted => sink.deleted(object).await,
            WatchKind::Bookmark => {}
        }
        if sink.is_closed() {
            break;
        }
    }
    Ok(())
}
