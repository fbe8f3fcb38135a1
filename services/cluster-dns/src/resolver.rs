//! Turns queries into responses: from our own names, else from the cache, else from upstream servers.
//!
//! All state is behind one lock, which a query takes once and nobody holds while waiting.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::metrics::Page;
use daemon::task;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::answer::{Answer, answer};
use crate::cache::{self, Cache, CacheLookup, STALE_TTL};
use crate::forward::Forwarder;
use crate::metrics::Metrics;
use crate::quota::{Permit, Quota};
use crate::records::Records;
use crate::settings::Settings;
use crate::wire::{Question, Rcode, Reply, Request, Response, Transport};
use crate::zone::{Update, Zone};

/// The limit on questions that upstream servers have yet to answer, and on the queries that wait for them. Further
/// queries are dropped, and their clients retry.
const IN_FLIGHT_MAX: usize = 1024;
const IN_FLIGHT_MAX_PER_CLIENT: usize = 256;
/// The wait for upstream servers after which a client gets a stale reply (RFC 8767).
const CLIENT_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1800);

/// The future reply to a question in flight, which all identical queries share.
type PendingReply = watch::Receiver<Option<Arc<Reply>>>;

pub struct Resolver {
    state: Mutex<State>,
    waiting: Arc<Quota>,
    /// An upstream query counts against the client that started it, even if that client does not wait for it.
    upstream_quota: Arc<Quota>,
    /// The threads that serve UDP are outside the runtime.
    pub runtime: Handle,
}

struct State {
    zone: Zone,
    records: Records,
    forwarder: Arc<Forwarder>,
    cache: Cache,
    in_flight: HashMap<Box<[u8]>, PendingReply>,
    metrics: Metrics,
}

/// The source, transport and arrival time of a query.
#[derive(Clone, Copy, Debug)]
pub struct QueryInfo {
    pub client: IpAddr,
    pub transport: Transport,
    pub time: Instant,
}

pub enum Outcome {
    /// The response is in the buffer.
    Ready,
    Waiting(Box<Waiting>),
    Dropped,
}

/// A response that lacks the reply of an upstream server.
pub struct Waiting {
    resolver: Arc<Resolver>,
    query_info: QueryInfo,
    response: Response,
    pending_reply: PendingReply,
    stale: Option<Arc<Reply>>,
    _permit: Permit,
}

/// The result of looking for an outside name.
enum Lookup {
    Complete(Rcode),
    Wait(PendingReply, Option<Arc<Reply>>, Permit),
    Busy,
}

impl Resolver {
    pub fn new(zone: Zone, forwarder: Forwarder) -> Arc<Self> {
        let state = Mutex::new(State {
            zone,
            records: Records::default(),
            forwarder: Arc::new(forwarder),
            cache: Cache::default(),
            in_flight: HashMap::new(),
            metrics: Metrics::default(),
        });
        let quota = || Quota::new(IN_FLIGHT_MAX, IN_FLIGHT_MAX_PER_CLIENT);
        Arc::new(Resolver { state, waiting: quota(), upstream_quota: quota(), runtime: Handle::current() })
    }

    pub fn update(&self, update: Update) {
        self.state.lock().zone.update(update);
    }

    /// Replaces the settings. Other forwarding rules empty the cache, whose replies may be from the wrong servers now.
    pub fn configure(&self, Settings { records, rules }: Settings) {
        let current = Arc::clone(&self.state.lock().forwarder);
        let changed = (current.rules != rules).then(|| current.with_rules(rules));
        let mut state = self.state.lock();
        state.records = records;
        if let Some(forwarder) = changed {
            state.forwarder = Arc::new(forwarder);
            state.cache.clear();
            state.in_flight.clear();
        }
    }

    pub fn count_failed_reload(&self) {
        self.state.lock().metrics.failed_reloads += 1;
    }

    pub fn metrics(&self) -> String {
        let state = self.state.lock();
        let metrics = state.metrics.clone();
        let forwarder = Arc::clone(&state.forwarder);
        let entries = state.cache.entries();
        let evictions = state.cache.evictions;
        drop(state);
        let mut page = Page::default();
        metrics.write_server(&mut page);
        metrics.write_cache(&mut page, entries, evictions);
        forwarder.metrics.lock().write(&mut page);
        client::metrics::finish(page)
    }

    /// Handles one message. The content of `buffer` is replaced, and its memory reused.
    pub fn respond(self: &Arc<Self>, message: &[u8], query_info: QueryInfo, buffer: &mut Vec<u8>) -> Outcome {
        let Some((request, rejection)) = Request::parse(message) else { return Outcome::Dropped };
        let rotation = usize::from(rand::random::<u16>());
        let mut response = Response::new(&request, query_info.transport, std::mem::take(buffer), rotation);
        let state = &mut *self.state.lock();
        state.metrics.request(query_info.transport, query_info.client, request.rtype, message.len());
        state.metrics.dnssec_ok += u64::from(request.dnssec_ok);
        let answer = match rejection {
            Some(rcode) => Answer::Complete(rcode),
            None => answer(&state.zone, &state.records, &request, &mut response),
        };
        let lookup = match answer {
            Answer::Complete(rcode) => Lookup::Complete(rcode),
            Answer::Forward(name) => {
                let question = Question::new(name, &request);
                self.look_up(state, &question, query_info, &mut response)
            }
        };
        match lookup {
            Lookup::Complete(rcode) => {
                *buffer = state.finish(response, rcode, query_info);
                Outcome::Ready
            }
            Lookup::Wait(pending_reply, stale, _permit) => {
                let resolver = Arc::clone(self);
                Outcome::Waiting(Box::new(Waiting { resolver, query_info, response, pending_reply, stale, _permit }))
            }
            Lookup::Busy => {
                state.metrics.rejects += 1;
                Outcome::Dropped
            }
        }
    }

    fn look_up(self: &Arc<Self>, state: &mut State, question: &Question, at: QueryInfo, out: &mut Response) -> Lookup {
        match state.cache.get(question.key(), at.time) {
            CacheLookup::Hit { reply, ttl, refresh } => {
                state.metrics.cache_hits[usize::from(reply.is_denial)] += 1;
                state.metrics.served_stale += u64::from(ttl.is_none());
                if refresh && self.pending_reply(state, question, at.client).is_some() {
                    state.metrics.prefetches += u64::from(ttl.is_some());
                }
                Lookup::Complete(out.reply(&reply, ttl.unwrap_or(STALE_TTL)))
            }
            CacheLookup::Miss(stale) => {
                state.metrics.cache_misses += 1;
                let Some(permit) = self.waiting.acquire(at.client) else { return Lookup::Busy };
                let Some(pending_reply) = self.pending_reply(state, question, at.client) else { return Lookup::Busy };
                Lookup::Wait(pending_reply, stale, permit)
            }
        }
    }

    /// Joins or starts the upstream query for a question. Its reply is cached even if no client waits any more.
    fn pending_reply(self: &Arc<Self>, state: &mut State, question: &Question, client: IpAddr) -> Option<PendingReply> {
        if let Some(pending_reply) = state.in_flight.get(question.key()) {
            return Some(pending_reply.clone());
        }
        let permit = self.upstream_quota.acquire(client)?;
        let (sender, pending_reply) = watch::channel(None);
        state.in_flight.insert(question.key().into(), pending_reply.clone());
        let resolver = Arc::clone(self);
        let forwarder = Arc::clone(&state.forwarder);
        let question = question.clone();
        self.runtime.spawn(task::isolated(async move {
            let reply = Arc::new(forwarder.resolve(&question).await);
            let mut state = resolver.state.lock();
            if Arc::ptr_eq(&state.forwarder, &forwarder) {
                state.in_flight.remove(question.key());
                state.cache.insert(question.key(), Arc::clone(&reply), Instant::now());
            }
            drop((state, permit));
            sender.send_replace(Some(reply));
        }));
        Some(pending_reply)
    }
}

impl State {
    fn finish(&mut self, response: Response, rcode: Rcode, query_info: QueryInfo) -> Vec<u8> {
        let bytes = response.finish(rcode);
        self.metrics.response(query_info.transport, rcode, bytes.len(), query_info.time.elapsed());
        bytes
    }
}

impl Waiting {
    /// Waits for the reply and returns the complete response.
    pub async fn finish(mut self: Box<Self>) -> Vec<u8> {
        let received = async { self.pending_reply.wait_for(Option::is_some).await.ok()?.clone() };
        let reply = match self.stale {
            Some(_) => tokio::time::timeout(CLIENT_RESPONSE_TIMEOUT, received).await.ok().flatten(),
            None => received.await,
        };
        let mut state = self.resolver.state.lock();
        let rcode = match (reply.filter(|reply| !reply.is_failure()), &self.stale) {
            (Some(reply), _) => self.response.reply(&reply, cache::lifetime(&reply)),
            (None, Some(stale)) => {
                state.metrics.served_stale += 1;
                self.response.reply(stale, STALE_TTL)
            }
            (None, None) => self.response.reply(&Reply::failure(), 0),
        };
        state.finish(self.response, rcode, self.query_info)
    }
}

#[cfg(test)]
mod tests;
