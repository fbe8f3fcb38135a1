//! The reflector loop: lists a resource, watches from the list's resource version, and relists when that expires.
//!
//! ```text
//! Listing ──page──▶ Listing ──last page──▶ Watching ──event──▶ Watching
//!    ▲                                        │ 410
//!    └────────────────────────────────────────┘
//! ```
//!
//! If the server supports it, the list is streamed as the first events of the watch (a watch-list, KEP-3157).
//!
//! The server closes every watch after a few minutes. The loop then resumes from the last resource version. If the
//! watch delivered nothing, the loop pauses first, so that a server that closes watches immediately does not cause a
//! hot loop.

use std::future::Future;
use std::time::{Duration, Instant};

use daemon::backoff::{Backoff, jitter};
use futures_util::{Stream, StreamExt};
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::error::Error;
use crate::params::{ListParams, WatchEvent, WatchKind, WatchParams};
use crate::requests::Client;
use crate::resource::Resource;
pub use crate::watch::Decode;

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
/// Time for a watch-list to begin. API Priority and Fairness may queue the request for 15 seconds.
const WATCH_LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// A watch-list that is silent for this long is abandoned, since the server may never send the bookmark that ends the
/// initial events.
const INITIAL_EVENT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest Retry-After that is honored, since an aggregated API server may ask for any delay.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// A shorthand for the stream of a watch's events.
trait Events<T>: Stream<Item = Result<WatchEvent<T>, Error>> + Send + Unpin {}

impl<T, S: Stream<Item = Result<WatchEvent<T>, Error>> + Send + Unpin> Events<T> for S {}

/// The objects to list and watch; by default all.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// `None` selects all namespaces.
    pub namespace: Option<String>,
    /// Label selector in query syntax.
    pub label_selector: String,
    /// Field selector in query syntax.
    pub field_selector: String,
}

impl Selection {
    fn watch_from(&self, version: &str) -> WatchParams {
        WatchParams {
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
            resource_version: version.to_owned(),
        }
    }
}

/// The consumer of list pages and watch events.
///
/// An informer or [`crate::follow`] is easier to use than this trait, but keeps some data in memory for every object.
pub trait Sink: Send {
    /// The type into which objects are deserialized.
    type Object: Send;
    fn decoder(&self) -> Decode<Self::Object>;
    /// Returns an object's resource version.
    fn version(object: &Self::Object) -> &str;
    /// Called before the first page of every list.
    fn begin(&mut self);
    fn page(&mut self, items: Vec<Self::Object>) -> impl Future<Output = ()> + Send;
    /// Called after the last page. Objects that were not listed have been deleted. `version` is the list's
    /// resource version.
    fn end(&mut self, version: &str) -> impl Future<Output = ()> + Send;
    /// Called when the server does not serve the resource.
    fn absent(&mut self) -> impl Future<Output = ()> + Send;
    /// Called for ADDED and MODIFIED events.
    fn applied(&mut self, object: Self::Object) -> impl Future<Output = ()> + Send;
    fn deleted(&mut self, object: Self::Object) -> impl Future<Output = ()> + Send;
    /// Called after each event, including bookmarks, with the resource version that the watch has reached.
    fn advanced(&mut self, _version: &str) {}
    /// Tells whether the loop should stop.
    fn is_closed(&self) -> bool;
}

/// Lists and watches until the sink is closed.
pub async fn run<S: Sink>(client: &Client, resource: Resource<'_>, selection: &Selection, sink: &mut S) {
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
                tokio::time::sleep(delay_after(&error, &mut retry)).await;
            }
        }
    }
}

/// Returns the next backoff delay, or the server's Retry-After if that is longer.
fn delay_after(error: &Error, retry: &mut Backoff) -> Duration {
    let retry_after = error.retry_after().map(|after| jitter(after.min(MAX_RETRY_AFTER), JITTER / 2.0));
    retry.next_delay().max(retry_after.unwrap_or_default())
}

async fn list_then_watch<S: Sink>(
    client: &Client,
    resource: Resource<'_>,
    selection: &Selection,
    sink: &mut S,
    retry: &mut Backoff,
) -> Result<(), Error> {
    let namespace = selection.namespace.as_deref();
    // A successful list does not reset the backoff. The list's resource version can expire before the watch starts, and
    // the resulting relists must back off.
    let (mut version, mut open_watch) = match watch_list(client, resource, selection, sink).await? {
        Some((version, events)) => (version, Some(events)),
        None => (list(client, resource, selection, sink).await?, None),
    };
    loop {
        let before = version.clone();
        let started = Instant::now();
        let ended = match open_watch.take() {
            Some(events) => watch(events, sink, &mut version).await,
            None => {
                let params = selection.watch_from(&version);
                let send_initial_events = false;
                match client.watch_as(resource, namespace, &params, send_initial_events, sink.decoder()).await {
                    Ok(events) => watch(events, sink, &mut version).await,
                    Err(error) => Err(error),
                }
            }
        };
        if started.elapsed() >= HEALTHY_WATCH_DURATION {
            retry.reset();
        }
        if sink.is_closed() {
            return Ok(());
        }
        let pause = match ended {
            Err(error) if error.is_gone() => return Err(error),
            // The watch made progress, so resume at once, however it ended.
            _ if version != before => {
                retry.reset();
                continue;
            }
            Err(error) => {
                debug!(resource = resource.plural, %error, "watch failed");
                delay_after(&error, retry)
            }
            Ok(()) => jitter(EMPTY_WATCH_PAUSE, JITTER),
        };
        tokio::time::sleep(pause).await;
    }
}

/// Reads the initial events of a watch, and returns their resource version and the still open stream. Returns `None` if
/// the caller should fall back to a plain list.
async fn watch_list<S: Sink>(
    client: &Client,
    resource: Resource<'_>,
    selection: &Selection,
    sink: &mut S,
) -> Result<Option<(String, impl Events<S::Object> + use<S>)>, Error> {
    // A plain list would fail in the same way if the server is unreachable, lacks the resource (404) or is overloaded
    // (429, 503), so these errors are returned. Any other error leads to the fallback.
    let fail_or_fall_back = |error: Error| match &error {
        Error::Connection { .. } => Err(error),
        Error::Api(status) if matches!(status.code, 404 | 429 | 503) => Err(error),
        _ => Ok(None),
    };
    let params = selection.watch_from("");
    let send_initial_events = true;
    let opening = client.watch_as::<S::Object>(
        resource,
        selection.namespace.as_deref(),
        &params,
        send_initial_events,
        sink.decoder(),
    );
    let mut events = match timeout(WATCH_LIST_TIMEOUT, opening).await {
        Ok(Ok(events)) => events,
        Ok(Err(error)) => return fail_or_fall_back(error),
        Err(_) => return Ok(None),
    };
    sink.begin();
    loop {
        match timeout(INITIAL_EVENT_TIMEOUT, events.next()).await {
            Ok(Some(Ok(WatchEvent { kind: WatchKind::Added, object }))) => sink.page(vec![object]).await,
            // The first bookmark marks the end of the initial events.
            Ok(Some(Ok(WatchEvent { kind: WatchKind::Bookmark, object }))) => {
                let version = S::version(&object).to_owned();
                sink.end(&version).await;
                return Ok(Some((version, events)));
            }
            Ok(Some(Err(error))) => return fail_or_fall_back(error),
            // The watch has timed out, ended or sent an unexpected event, so fall back to a plain list.
            _ => return Ok(None),
        }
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
    let decode = sink.decoder();
    sink.begin();
    loop {
        let page = client.list_as(resource, selection.namespace.as_deref(), &params, &decode).await?;
        sink.page(page.items).await;
        if page.continue_token.is_empty() {
            sink.end(&page.resource_version).await;
            return Ok(page.resource_version);
        }
        params.continue_token = page.continue_token;
    }
}

/// Passes the events of one watch to the sink, and keeps `version` at the last resource version that was seen.
async fn watch<S: Sink>(mut events: impl Events<S::Object>, sink: &mut S, version: &mut String) -> Result<(), Error> {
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
        sink.advanced(version);
        if sink.is_closed() {
            break;
        }
    }
    Ok(())
}
