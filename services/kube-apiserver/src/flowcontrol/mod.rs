//! API Priority and Fairness (KEP-1040): queues or rejects requests under load, so that one client cannot starve the
//! others.
//!
//! [`classify`] finds a request's FlowSchema and flow, [`work_estimator`] its cost, [`shares`] divides the server's
//! seats among priority levels and [`queues`] dispatches within a level. These are pure; this file adds locks, the
//! clock and futures. A request that finds a free seat takes one lock and allocates only its hand of queues.
//!
//! As upstream, a watch holds its seats until its initial events are collected, and other long-running requests need
//! none. A write that notifies many [`watchers`] keeps its seats for a while after the response. [`retry`] computes
//! Retry-After for rejected requests.
//!
//! Seats do not bound the sending of lists. [`large_lists`] limits their number, and [`time_slice`] their share.

pub mod classify;
pub mod dump;
pub mod inflight;
pub mod large_lists;
pub mod metrics;
pub mod queues;
mod retry;
pub mod shares;
pub mod time_slice;
pub mod watchers;
mod work_estimator;

#[cfg(test)]
mod tests;

use crate::config::Config;
use crate::request_info::Attributes;
use crate::user::UserInfo;
use api_resources::strategy::flow_defaults;
use arc_swap::ArcSwap;
use classify::FlowSchema;
use daemon::task;
use http::{HeaderMap, HeaderValue};
use metrics::Counts;
use parking_lot::Mutex;
use queues::{Arrival, Grant, Position, QueueSet, Queuing, RejectReason};
use serde_json::Value;
use shares::{Bounds, Claim, Share};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
pub use work_estimator::{Work, WorkEstimate};

/// Maximum queueing time: a quarter of the request timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// Clock offset in seconds, so that rejections just after startup can already raise Retry-After.
const RETRY_BASE: u64 = 60;
/// Response headers with the UIDs of the request's FlowSchema and priority level.
const HEADERS: [&str; 2] = ["x-kubernetes-pf-flowschema-uid", "x-kubernetes-pf-prioritylevel-uid"];

/// Limits the number of concurrent requests.
pub enum RequestLimiter {
    PriorityAndFairness(FlowControl),
    MaxInFlight(inflight::InFlight),
}

/// Held while a request executes.
#[expect(dead_code, reason = "the guards are only held, and release their seats on drop")]
pub enum Seat {
    PriorityAndFairness(Ticket),
    /// `None` if no limit applies.
    MaxInFlight(Option<tokio::sync::OwnedSemaphorePermit>),
}

impl RequestLimiter {
    /// Reads the max-in-flight flags. Priority and fairness uses their sum as the server's seats.
    pub fn new(config: &Config) -> Result<Self, String> {
        let reads = config.max_requests_inflight;
        let writes = config.max_mutating_requests_inflight;
        if !config.enable_priority_and_fairness {
            return Ok(Self::MaxInFlight(inflight::InFlight::new(reads, writes)));
        }
        match reads.saturating_add(writes) {
            0 => Err("--max-requests-inflight and --max-mutating-requests-inflight: with priority and fairness their sum must be positive".into()),
            server => Ok(Self::PriorityAndFairness(FlowControl::new(server))),
        }
    }

    /// Returns `None` if priority and fairness is disabled.
    pub fn flow_control(&self) -> Option<&FlowControl> {
        match self {
            Self::PriorityAndFairness(control) => Some(control),
            Self::MaxInFlight(_) => None,
        }
    }

    /// Waits until the request may run. Sets `class` even if the request is rejected.
    pub async fn acquire(
        &self,
        user: &UserInfo,
        a: &Attributes,
        work: Work,
        class: &mut Option<Arc<Classification>>,
    ) -> Result<(Seat, large_lists::Permit), RejectReason> {
        match self {
            Self::PriorityAndFairness(control) => match control.classify(user, a) {
                Some(found) => {
                    *class = Some(found.clone());
                    let permit = match found.is_exempt {
                        true => large_lists::Permit::default(),
                        false => {
                            large_lists::acquire(user, work).await.inspect_err(|why| found.counts.rejected(*why))?
                        }
                    };
                    Ok((Seat::PriorityAndFairness(found.acquire(user, a, work).await?), permit))
                }
                // Only a user who is neither authenticated nor anonymous matches no schema.
                None => Err(RejectReason::ConcurrencyLimit),
            },
            Self::MaxInFlight(limits) => {
                let reads = matches!(a.verb.as_str(), "get" | "list" | "watch");
                Ok((Seat::MaxInFlight(limits.acquire(user, reads)?), large_lists::Permit::default()))
            }
        }
    }
}

/// The priority and fairness controller.
pub struct FlowControl {
    server: u32,
    start: Instant,
    configuration: ArcSwap<Configuration>,
    /// The fair fraction of the last adjustment.
    fair: Mutex<f64>,
}

/// The configuration in force.
#[derive(Default)]
struct Configuration {
    /// Sorted by matching precedence.
    classes: Vec<Arc<Classification>>,
    levels: BTreeMap<String, ConfiguredLevel>,
}

struct ConfiguredLevel {
    level: Arc<Level>,
    uid: String,
    share: Share,
    bounds: Bounds,
}

/// One priority level's seats. It outlives its configuration while requests hold some.
struct Level {
    name: String,
    rejections: Mutex<retry::RejectionTracker>,
    state: Mutex<QueueSet<Token>>,
    demand: Mutex<LevelDemand>,
}

/// Seat demand as of the last adjustment.
#[derive(Clone, Copy, Debug, Default)]
struct LevelDemand {
    high: f64,
    smooth: f64,
}

/// A FlowSchema and its priority level: the result of classifying a request.
pub struct Classification {
    schema: FlowSchema,
    level: Arc<Level>,
    /// Seat limit for one request.
    max_seats: u32,
    is_exempt: bool,
    headers: [Option<HeaderValue>; 2],
    counts: Arc<Counts>,
    start: Instant,
}

/// The seats of an executing request; released on drop.
pub struct Ticket {
    class: Arc<Classification>,
    /// `None` only during drop.
    grant: Option<Grant>,
    /// Time for which the seats stay occupied after the drop.
    additional_latency: Duration,
}

/// The queue entry of a waiting request.
struct Token {
    class: Arc<Classification>,
    additional_latency: Duration,
    send: oneshot::Sender<Ticket>,
    /// The flow distinguisher, for the debug tables.
    flow: String,
    arrived: jiff::Timestamp,
}

/// A request that waits; it leaves the queue when dropped.
struct Waiting {
    class: Arc<Classification>,
    position: Position,
    ticket: oneshot::Receiver<Ticket>,
}

impl FlowControl {
    /// Starts with the default configuration and `server` seats in total.
    pub fn new(server: u32) -> Self {
        let control = Self { server, start: Instant::now(), configuration: ArcSwap::default(), fair: Mutex::default() };
        control.configure(&flow_defaults::priority_levels(), &flow_defaults::flow_schemas());
        control
    }

    /// Applies a configuration. Missing mandatory objects are added and dangling schemas ignored.
    pub fn configure(&self, levels: &[Value], schemas: &[Value]) {
        let old = self.configuration.load();
        let levels = with_mandatory(levels, &flow_defaults::priority_levels());
        let schemas = with_mandatory(schemas, &flow_defaults::flow_schemas());
        let read: Vec<(Share, Queuing)> = levels.iter().map(classify::level).collect();
        let shares: Vec<Share> = read.iter().map(|(share, _)| *share).collect();
        let bounds = shares::bounds(self.server, &shares);
        let configure_level = |((object, (share, queuing)), bounds): ((&Value, &(Share, Queuing)), &Bounds)| {
            let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
            let level = self.level(&old, &name, *share, *queuing, *bounds);
            let uid = object["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
            (name, ConfiguredLevel { level, uid, share: *share, bounds: *bounds })
        };
        let levels: BTreeMap<String, ConfiguredLevel> =
            levels.iter().zip(&read).zip(&bounds).map(configure_level).collect();
        let mut schemas: Vec<FlowSchema> = schemas.iter().map(FlowSchema::from_object).collect();
        schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        let class = |schema: FlowSchema| {
            let configured = levels.get(&schema.level)?;
            let known = old.classes.iter().find(|c| c.schema.name == schema.name && c.schema.level == schema.level);
            Some(Arc::new(Classification {
                headers: [&schema.uid, &configured.uid]
                    .map(|uid| HeaderValue::from_str(uid).ok().filter(|u| !u.is_empty())),
                level: configured.level.clone(),
                max_seats: work_estimator::max_seats(configured.bounds.nominal),
                is_exempt: configured.share.exempt,
                counts: known.map(|c| c.counts.clone()).unwrap_or_default(),
                start: self.start,
                schema,
            }))
        };
        let classes = schemas.into_iter().filter_map(class).collect();
        self.configuration.store(Arc::new(Configuration { classes, levels }));
        self.adjust();
    }

    fn level(&self, old: &Configuration, name: &str, share: Share, queuing: Queuing, bounds: Bounds) -> Arc<Level> {
        let limit = if share.exempt { u32::MAX } else { bounds.nominal };
        let level = match old.levels.get(name) {
            Some(configured) => configured.level.clone(),
            None => Arc::new(Level {
                name: name.to_owned(),
                rejections: Mutex::default(),
                state: Mutex::new(QueueSet::new(queuing, limit)),
                demand: Mutex::default(),
            }),
        };
        level.state.lock().reconfigure(queuing);
        level
    }

    /// Redistributes seats according to the demand since the last call.
    pub fn adjust(&self) {
        let configuration = self.configuration.load_full();
        let observe = |configured: &ConfiguredLevel| {
            let observed = configured.level.state.lock().take_demand(self.start.elapsed());
            let mut demand = configured.level.demand.lock();
            *demand = LevelDemand { high: observed.high, smooth: shares::smooth(demand.smooth, &observed) };
            Claim {
                bounds: configured.bounds,
                exempt: configured.share.exempt,
                high: demand.high,
                smooth: demand.smooth,
            }
        };
        let claims: Vec<Claim> = configuration.levels.values().map(observe).collect();
        let (fair, limits) = shares::divide(self.server, &claims);
        for (configured, limit) in configuration.levels.values().zip(limits) {
            let limit = if configured.share.exempt { u32::MAX } else { limit };
            let started = configured.level.state.lock().resize(self.start.elapsed(), limit);
            wake(started);
        }
        *self.fair.lock() = fair;
    }

    /// Returns the first matching schema. `catch-all` matches every authenticated or anonymous user.
    pub fn classify(&self, user: &UserInfo, a: &Attributes) -> Option<Arc<Classification>> {
        self.configuration.load().classes.iter().find(|c| c.schema.matches(user, a)).cloned()
    }
}

impl Classification {
    /// Waits for as many seats as the work takes.
    pub async fn acquire(self: Arc<Self>, user: &UserInfo, a: &Attributes, work: Work) -> Result<Ticket, RejectReason> {
        let flow = self.schema.flow(user, a);
        let WorkEstimate { seats, additional_latency } = work.estimate(self.max_seats);
        let class = self.clone();
        let mut ticket = None;
        let token = || {
            let (send, receive) = oneshot::channel();
            ticket = Some(receive);
            let flow = class.schema.distinguisher(user, a).to_owned();
            Token { class, additional_latency, send, flow, arrived: jiff::Timestamp::now() }
        };
        let arrival = self.level.state.lock().arrive(self.start.elapsed(), flow, seats, token);
        let result = match (arrival, ticket) {
            (Arrival::Run(grant), _) => Ok(Ticket { class: self.clone(), grant: Some(grant), additional_latency }),
            (Arrival::Wait(position), Some(ticket)) => Waiting { class: self.clone(), position, ticket }.wait().await,
            (Arrival::Wait(_), None) => Err(RejectReason::Cancelled),
            (Arrival::Reject(reason), _) => Err(reason),
        };
        match &result {
            Ok(ticket) => self.counts.dispatched(ticket.grant.as_ref().map_or(0, Grant::seats)),
            Err(reason) => self.counts.rejected(*reason),
        }
        result
    }

    /// Records a rejection and returns Retry-After in seconds.
    pub fn record_rejection(&self) -> u32 {
        self.level.rejections.lock().add(self.start.elapsed().as_secs() + RETRY_BASE)
    }

    /// Adds the classification headers. They carry UIDs, since names could leak information.
    pub fn add_headers(&self, headers: &mut HeaderMap) {
        for (name, value) in HEADERS.iter().zip(&self.headers) {
            if let Some(value) = value {
                headers.insert(*name, value.clone());
            }
        }
    }
}

impl Waiting {
    async fn wait(mut self) -> Result<Ticket, RejectReason> {
        self.class.counts.queued(1);
        let start = Instant::now();
        let outcome = tokio::time::timeout(QUEUE_TIMEOUT, &mut self.ticket).await;
        self.class.counts.waited(start.elapsed(), matches!(outcome, Ok(Ok(_))));
        match outcome {
            Ok(Ok(ticket)) => Ok(ticket),
            Ok(Err(_)) => Err(RejectReason::Cancelled),
            Err(_) => Err(RejectReason::TimeOut),
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.class.counts.queued(-1);
        let (_, started) = self.class.level.state.lock().leave(self.class.start.elapsed(), self.position);
        // If it was already dispatched, dropping the channel releases its ticket.
        wake(started);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Some(grant) = self.grant.take() else { return };
        self.class.counts.finished(grant.seats());
        let class = self.class.clone();
        let additional_latency = self.additional_latency;
        let release = move || {
            let started = class.level.state.lock().finish(class.start.elapsed(), &grant);
            wake(started);
        };
        // The runtime may be gone during shutdown.
        let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| !additional_latency.is_zero()) else {
            return release();
        };
        runtime.spawn(task::isolated(async move {
            tokio::time::sleep(additional_latency).await;
            release();
        }));
    }
}

/// Wakes dispatched requests. The ticket of a cancelled one is dropped, which dispatches the next.
fn wake(started: Vec<(Token, Grant)>) {
    for (Token { class, additional_latency, send, .. }, grant) in started {
        // A cancelled request wrote nothing, so it has no watchers to notify.
        if let Err(mut ticket) = send.send(Ticket { class, grant: Some(grant), additional_latency }) {
            ticket.additional_latency = Duration::ZERO;
        }
    }
}

fn with_mandatory(objects: &[Value], defaults: &[Value]) -> Vec<Value> {
    let is = |object: &Value, name: &str| object["metadata"]["name"] == name;
    let missing = defaults.iter().filter(|d| {
        flow_defaults::MANDATORY.iter().any(|name| is(d, name) && !objects.iter().any(|object| is(object, name)))
    });
    objects.iter().chain(missing).cloned().collect()
}
