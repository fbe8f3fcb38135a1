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
use crate::cache::{self, Cache, Found, STALE_TTL};
use crate::forward::Forwarder;
use crate::metrics::Metrics;
use crate::quota::{Permit, Quota};
use crate::records::Records;
use crate::settings::Settings;
use crate::wire::{Code, Question, Reply, Request, Response, Transport};
use crate::zone::{Update, Zone};

/// The limit on questions that upstream servers have yet to answer, and on the queries that wait for them. Further
/// queries are dropped, and their clients retry.
const IN_FLIGHT_MAX: usize = 1024;
const IN_FLIGHT_MAX_OF_CLIENT: usize = 256;
/// The wait for upstream servers after which a client gets a stale reply (RFC 8767).
const STALE_AFTER: Duration = Duration::from_millis(1800);

/// The reply to a question in flight, which all equal queries share.
type Flight = watch::Receiver<Option<Arc<Reply>>>;

pub struct Resolver {
    state: Mutex<State>,
    waiting: Arc<Quota>,
    /// A flight counts against the client that started it, also when that client does not wait for it.
    flying: Arc<Quota>,
    /// The threads that serve UDP are outside the runtime.
    pub runtime: Handle,
}

struct State {
    zone: Zone,
    records: Records,
    forwarder: Arc<Forwarder>,
    cache: Cache,
    flights: HashMap<Box<[u8]>, Flight>,
    metrics: Metrics,
}

/// The circumstances of a query.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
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
    arrival: Arrival,
    response: Response,
    flight: Flight,
    stale: Option<Arc<Reply>>,
    _permit: Permit,
}

/// The result of looking for an outside name.
enum Lookup {
    Complete(Code),
    Wait(Flight, Option<Arc<Reply>>, Permit),
    Busy,
}

impl Resolver {
    pub fn new(zone: Zone, forwarder: Forwarder) -> Arc<Self> {
        let state = Mutex::new(State {
            zone,
            records: Records::default(),
            forwarder: Arc::new(forwarder),
            cache: Cache::default(),
            flights: HashMap::new(),
            metrics: Metrics::default(),
        });
        let quota = || Quota::new(IN_FLIGHT_MAX, IN_FLIGHT_MAX_OF_CLIENT);
        Arc::new(Resolver { state, waiting: quota(), flying: quota(), runtime: Handle::current() })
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
            state.flights.clear();
        }
    }

    pub fn count_failed_reload(&self) {
        self.state.lock().metrics.failed_reloads += 1;
    }

    pub fn metrics(&self) -> String {
        let state = self.state.lock();
        let (metrics, forwarder) = (state.metrics.clone(), Arc::clone(&state.forwarder));
        let (entries, evictions) = (state.cache.entries(), state.cache.evictions);
        drop(state);
        let mut page = Page::default();
        metrics.write_server(&mut page);
        metrics.write_cache(&mut page, entries, evictions);
        forwarder.metrics.lock().write(&mut page);
        page.process();
        page.into_text()
    }

    /// Handles one message. The content of `buffer` is replaced, and its memory reused.
    pub fn respond(self: &Arc<Self>, message: &[u8], arrival: Arrival, buffer: &mut Vec<u8>) -> Outcome {
        let Some((request, rejection)) = Request::parse(message) else { return Outcome::Dropped };
        let turn = usize::from(rand::random::<u16>());
        let mut response = Response::new(&request, arrival.transport, std::mem::take(buffer), turn);
        let state = &mut *self.state.lock();
        state.metrics.request(arrival.transport, arrival.client, request.kind, message.len());
        state.metrics.dnssec_ok += u64::from(request.dnssec_ok);
        let answer = match rejection {
            Some(code) => Answer::Complete(code),
            None => answer(&state.zone, &state.records, &request, &mut response),
        };
        let lookup = match answer {
            Answer::Complete(code) => Lookup::Complete(code),
            Answer::Forward(name) => {
                let question = Question::new(name, &request);
                self.look_up(state, &question, arrival, &mut response)
            }
        };
        match lookup {
            Lookup::Complete(code) => {
                *buffer = state.finish(response, code, arrival);
                Outcome::Ready
            }
            Lookup::Wait(flight, stale, _permit) => {
                let resolver = Arc::clone(self);
                Outcome::Waiting(Box::new(Waiting { resolver, arrival, response, flight, stale, _permit }))
            }
            Lookup::Busy => {
                state.metrics.rejects += 1;
                Outcome::Dropped
            }
        }
    }

    fn look_up(self: &Arc<Self>, state: &mut State, question: &Question, at: Arrival, out: &mut Response) -> Lookup {
        match state.cache.get(question.key(), at.time) {
            Found::Hit { reply, ttl, refresh } => {
                state.metrics.cache_hits[usize::from(reply.is_denial)] += 1;
                state.metrics.served_stale += u64::from(ttl.is_none());
                if refresh && self.flight(state, question, at.client).is_some() {
                    state.metrics.prefetches += u64::from(ttl.is_some());
                }
                Lookup::Complete(out.reply(&reply, ttl.unwrap_or(STALE_TTL)))
            }
            Found::Miss(stale) => {
                state.metrics.cache_misses += 1;
                let Some(permit) = self.waiting.acquire(at.client) else { return Lookup::Busy };
                let Some(flight) = self.flight(state, question, at.client) else { return Lookup::Busy };
                Lookup::Wait(flight, stale, permit)
            }
        }
    }

    /// Joins or starts the flight of a question. It ends in the cache even if no client waits for it any more.
    fn flight(self: &Arc<Self>, state: &mut State, question: &Question, client: IpAddr) -> Option<Flight> {
        if let Some(flight) = state.flights.get(question.key()) {
            return Some(flight.clone());
        }
        let permit = self.flying.acquire(client)?;
        let (sender, flight) = watch::channel(None);
        state.flights.insert(question.key().into(), flight.clone());
        let (resolver, forwarder, question) = (Arc::clone(self), Arc::clone(&state.forwarder), question.clone());
        self.runtime.spawn(task::isolated(async move {
            let reply = Arc::new(forwarder.ask(&question).await);
            let mut state = resolver.state.lock();
            if Arc::ptr_eq(&state.forwarder, &forwarder) {
                state.flights.remove(question.key());
                state.cache.insert(question.key(), Arc::clone(&reply), Instant::now());
            }
            drop((state, permit));
            sender.send_replace(Some(reply));
        }));
        Some(flight)
    }
}

impl State {
    fn finish(&mut self, response: Response, code: Code, arrival: Arrival) -> Vec<u8> {
        let bytes = response.finish(code);
        self.metrics.response(arrival.transport, code, bytes.len(), arrival.time.elapsed());
        bytes
    }
}

impl Waiting {
    /// Waits for the reply and returns the complete response.
    pub async fn finish(mut self: Box<Self>) -> Vec<u8> {
        let landing = async { self.flight.wait_for(Option::is_some).await.ok()?.clone() };
        let reply = match self.stale {
            Some(_) => tokio::time::timeout(STALE_AFTER, landing).await.ok().flatten(),
            None => landing.await,
        };
        let mut state = self.resolver.state.lock();
        let code = match (reply.filter(|reply| !reply.is_failure()), &self.stale) {
            (Some(reply), _) => self.response.reply(&reply, cache::lifetime(&reply)),
            (None, Some(stale)) => {
                state.metrics.served_stale += 1;
                self.response.reply(stale, STALE_TTL)
            }
            (None, None) => self.response.reply(&Reply::failure(), 0),
        };
        state.finish(self.response, code, self.arrival)
    }
}

#[cfg(test)]
mod tests;
