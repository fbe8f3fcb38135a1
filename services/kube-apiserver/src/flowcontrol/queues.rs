//! The queue set of one priority level (KEP-1040): a state machine driven by arrivals, departures and time.
//!
//! A request needs one or more seats and runs immediately if they are free. Otherwise it waits in one of the queues
//! dealt to its flow. This is shuffle sharding: a flooding flow fills only its own hand of queues, which other flows
//! are unlikely to share entirely. Queues are served by start-time fair queueing: the one furthest behind in virtual
//! time goes next.
//!
//! Times are [`Duration`]s since an arbitrary epoch, and work is measured in seat-seconds.

use std::collections::VecDeque;
use std::time::Duration;

/// Assumed service time of a request in seconds; corrected when it finishes.
const ESTIMATED_SERVICE_TIME: f64 = 0.003;

/// The `queuing` settings of a priority level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queuing {
    /// With 0 queues, requests are rejected instead of queued.
    pub queues: usize,
    /// Number of queues dealt to each flow.
    pub hand: usize,
    /// Maximum number of requests in one queue.
    pub length: usize,
}

impl Queuing {
    pub const NO_QUEUES: Self = Self { queues: 0, hand: 0, length: 0 };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// No seat is free and the level has no queues.
    ConcurrencyLimit,
    /// The shortest queue of the flow's hand is full.
    QueueFull,
    TimeOut,
    Cancelled,
}

impl RejectReason {
    /// All variants in discriminant order.
    pub const ALL: [Self; 4] = [Self::ConcurrencyLimit, Self::QueueFull, Self::TimeOut, Self::Cancelled];

    /// Returns the value of the `reason` metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::QueueFull => "queue-full",
            Self::TimeOut => "time-out",
            Self::Cancelled => "cancelled",
        }
    }
}

/// Seats of an executing request. Must be passed to `finish`.
#[derive(Debug, PartialEq)]
pub struct Grant {
    queue: Option<usize>,
    seats: u32,
    start: Duration,
}

impl Grant {
    pub fn seats(&self) -> u32 {
        self.seats
    }
}

/// Identifies a queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    queue: usize,
    number: u64,
}

#[derive(Debug, PartialEq)]
pub enum Arrival {
    Run(Grant),
    /// Queued until a later call returns its token, or until it leaves.
    Wait(Position),
    Reject(RejectReason),
}

#[derive(Debug)]
struct Waiting<T> {
    number: u64,
    seats: u32,
    token: T,
}

#[derive(Debug)]
struct Queue<T> {
    waiting: VecDeque<Waiting<T>>,
    running: u32,
    /// Seats held by its executing requests.
    seats: u32,
    /// Service received, in seat-seconds of virtual time.
    served: f64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), running: 0, seats: 0, served: 0.0 }
    }
}

/// A view of one queue for the debug tables.
pub struct QueueDump<'a, T> {
    /// Queued requests and the seats that each needs.
    pub waiting: Vec<(&'a T, u32)>,
    pub running: u32,
    pub seats: u32,
    /// Service received, in seat-seconds of virtual time.
    pub served: f64,
    /// Estimated seat-seconds of the queued requests.
    pub work: f64,
}

/// One level's seats and queues. `T` is the caller's token for a queued request.
#[derive(Debug)]
pub struct QueueSet<T> {
    queuing: Queuing,
    limit: u32,
    queues: Vec<Queue<T>>,
    used: u32,
    running: u32,
    seats_waiting: u32,
    waiting: u32,
    active: u32,
    virtual_now: f64,
    now: Duration,
    robin_index: usize,
    numbers: u64,
    demand: Demand,
}

impl<T> QueueSet<T> {
    /// An idle level with this many seats.
    pub fn new(queuing: Queuing, limit: u32) -> Self {
        let queues = std::iter::repeat_with(Queue::default).take(queuing.queues).collect();
        Self {
            queuing,
            limit,
            queues,
            used: 0,
            running: 0,
            seats_waiting: 0,
            waiting: 0,
            active: 0,
            virtual_now: 0.0,
            now: Duration::ZERO,
            robin_index: 0,
            numbers: 0,
            demand: Demand::default(),
        }
    }

    /// Applies new queuing settings. Surplus queues get no new requests and drain normally.
    pub fn reconfigure(&mut self, queuing: Queuing) {
        self.queuing = queuing;
        if self.queues.len() < queuing.queues {
            self.queues.resize_with(queuing.queues, Queue::default);
        }
    }

    /// Sets the seat limit and returns the requests that this dispatches.
    pub fn resize(&mut self, now: Duration, limit: u32) -> Vec<(T, Grant)> {
        self.advance(now);
        self.limit = limit;
        self.dispatch()
    }

    pub fn limit(&self) -> u32 {
        self.limit
    }

    /// Returns the number of occupied seats.
    #[cfg(test)]
    pub fn used(&self) -> u32 {
        self.used
    }

    pub fn running(&self) -> u32 {
        self.running
    }

    pub fn waiting(&self) -> u32 {
        self.waiting
    }

    pub fn queues(&self) -> impl Iterator<Item = QueueDump<'_, T>> {
        self.queues.iter().map(|queue| {
            let waiting: Vec<(&T, u32)> = queue.waiting.iter().map(|w| (&w.token, w.seats)).collect();
            let work = waiting.iter().map(|(_, seats)| ESTIMATED_SERVICE_TIME * f64::from(*seats)).sum();
            QueueDump { waiting, running: queue.running, seats: queue.seats, served: queue.served, work }
        })
    }

    /// Dispatches, queues or rejects a request. `token` is called only if it is queued.
    pub fn arrive(&mut self, now: Duration, flow: u64, seats: u32, token: impl FnOnce() -> T) -> Arrival {
        self.advance(now);
        if self.queuing.queues == 0 {
            return if self.fits(seats) {
                Arrival::Run(self.begin(None, seats))
            } else {
                Arrival::Reject(RejectReason::ConcurrencyLimit)
            };
        }
        let queue = self.shortest(flow);
        if self.queues[queue].waiting.len() >= self.queuing.length {
            return Arrival::Reject(RejectReason::QueueFull);
        }
        if self.is_idle(queue) {
            // An idle queue accumulates no credit.
            self.queues[queue].served = self.virtual_now;
        }
        if self.waiting == 0 && self.fits(seats) {
            return Arrival::Run(self.begin(Some(queue), seats));
        }
        self.numbers += 1;
        let number = self.numbers;
        self.active += u32::from(self.is_idle(queue));
        self.queues[queue].waiting.push_back(Waiting { number, seats, token: token() });
        self.seats_waiting += seats;
        self.waiting += 1;
        self.record_demand();
        Arrival::Wait(Position { queue, number })
    }

    /// Releases a request's seats and returns the requests that this dispatches.
    pub fn finish(&mut self, now: Duration, grant: &Grant) -> Vec<(T, Grant)> {
        self.advance(now);
        self.used -= grant.seats;
        self.running -= 1;
        if let Some(queue) = grant.queue {
            let took = now.saturating_sub(grant.start).as_secs_f64();
            let state = &mut self.queues[queue];
            state.running -= 1;
            state.seats -= grant.seats;
            state.served += (took - ESTIMATED_SERVICE_TIME) * f64::from(grant.seats);
            self.active -= u32::from(self.is_idle(queue));
        }
        self.record_demand();
        self.dispatch()
    }

    /// Cancels a queued request. Returns whether it was still queued, and the requests that this dispatches.
    pub fn leave(&mut self, now: Duration, position: Position) -> (bool, Vec<(T, Grant)>) {
        self.advance(now);
        let queue = &mut self.queues[position.queue];
        let Some(index) = queue.waiting.iter().position(|w| w.number == position.number) else {
            return (false, Vec::new());
        };
        if let Some(gone) = queue.waiting.remove(index) {
            self.seats_waiting -= gone.seats;
            self.waiting -= 1;
        }
        self.active -= u32::from(self.is_idle(position.queue));
        self.record_demand();
        // The request behind it may need fewer seats.
        (true, self.dispatch())
    }

    /// Returns the seat demand since the last call.
    pub fn take_demand(&mut self, now: Duration) -> DemandStats {
        self.advance(now);
        self.demand.take(f64::from(self.used + self.seats_waiting))
    }

    fn is_idle(&self, queue: usize) -> bool {
        self.queues[queue].running == 0 && self.queues[queue].waiting.is_empty()
    }

    /// A request wider than the whole level runs alone.
    fn fits(&self, seats: u32) -> bool {
        if seats > self.limit { self.running == 0 } else { self.used + seats <= self.limit }
    }

    fn begin(&mut self, queue: Option<usize>, seats: u32) -> Grant {
        self.used += seats;
        self.running += 1;
        if let Some(queue) = queue {
            self.active += u32::from(self.is_idle(queue));
            let queue = &mut self.queues[queue];
            queue.running += 1;
            queue.seats += seats;
            queue.served += ESTIMATED_SERVICE_TIME * f64::from(seats);
        }
        self.record_demand();
        Grant { queue, seats, start: self.now }
    }

    /// Dispatches requests in fair order while seats are free. One that does not fit blocks the rest, or it would
    /// starve.
    fn dispatch(&mut self) -> Vec<(T, Grant)> {
        let mut started = Vec::new();
        while self.waiting > 0 {
            let Some((queue, seats)) = self.next() else { break };
            if !self.fits(seats) {
                break;
            }
            let Some(next) = self.queues[queue].waiting.pop_front() else { break };
            self.seats_waiting -= seats;
            self.waiting -= 1;
            // The queue may be idle for a moment, and `begin` would count it twice.
            self.active -= u32::from(self.is_idle(queue));
            started.push((next.token, self.begin(Some(queue), seats)));
            self.robin_index = queue;
        }
        started
    }

    /// Picks the queue whose head has the earliest virtual finish time; ties go round-robin.
    fn next(&self) -> Option<(usize, u32)> {
        let queues = self.queues.len();
        let finish =
            |(queue, seats): &(usize, u32)| self.queues[*queue].served + ESTIMATED_SERVICE_TIME * f64::from(*seats);
        (1..=queues)
            .map(|step| (self.robin_index + step) % queues)
            .filter_map(|queue| self.queues[queue].waiting.front().map(|w| (queue, w.seats)))
            .min_by(|a, b| finish(a).total_cmp(&finish(b)))
    }

    /// The queue of the flow's hand with the least work in it.
    fn shortest(&self, flow: u64) -> usize {
        let work = |queue: &usize| {
            let queue = &self.queues[*queue];
            (queue.waiting.iter().map(|w| w.seats).sum::<u32>(), queue.running)
        };
        deal(flow, self.queuing.queues, self.queuing.hand).into_iter().min_by_key(work).unwrap_or_default()
    }

    /// Advances virtual time at the service rate of each active queue.
    fn advance(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.now).as_secs_f64();
        self.now = self.now.max(now);
        let serving = (self.used + self.seats_waiting).min(self.limit.max(1));
        if self.active > 0 {
            self.virtual_now += passed * f64::from(serving) / f64::from(self.active);
        }
        self.demand.pass(passed);
    }

    fn record_demand(&mut self) {
        self.demand.set(f64::from(self.used + self.seats_waiting));
    }
}

/// Deals a flow a uniformly distributed hand of distinct queues.
fn deal(flow: u64, queues: usize, hand: usize) -> Vec<usize> {
    let mut left = flow;
    let mut dealt: Vec<usize> = Vec::with_capacity(hand);
    for i in 0..hand.min(queues) {
        let deck = (queues - i) as u64;
        // Smaller than the deck, which is a usize.
        let mut card = (left % deck) as usize;
        left /= deck;
        let mut sorted = dealt.clone();
        sorted.sort_unstable();
        for taken in sorted {
            card += usize::from(card >= taken);
        }
        dealt.push(card);
    }
    dealt
}

/// Statistics of seat demand over a period.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DemandStats {
    /// The period's high watermark.
    pub high: f64,
    /// Mean, weighted by time.
    pub mean: f64,
    pub deviation: f64,
}

#[derive(Debug, Default)]
struct Demand {
    now: f64,
    high: f64,
    seconds: f64,
    sum: f64,
    squares: f64,
}

impl Demand {
    fn set(&mut self, seats: f64) {
        self.now = seats;
        self.high = self.high.max(seats);
    }

    fn pass(&mut self, seconds: f64) {
        self.seconds += seconds;
        self.sum += self.now * seconds;
        self.squares += self.now * self.now * seconds;
    }

    fn take(&mut self, now: f64) -> DemandStats {
        let taken = std::mem::replace(self, Self { now, high: now, ..Self::default() });
        if taken.seconds <= 0.0 {
            return DemandStats { high: taken.high, mean: taken.now, deviation: 0.0 };
        }
        let mean = taken.sum / taken.seconds;
        let variance = (taken.squares / taken.seconds - mean * mean).max(0.0);
        DemandStats { high: taken.high, mean, deviation: variance.sqrt() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUING: Queuing = Queuing { queues: 64, hand: 6, length: 10 };

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn run(arrival: Arrival) -> Grant {
        match arrival {
            Arrival::Run(grant) => grant,
            other => panic!("{other:?}"),
        }
    }

    fn wait(arrival: Arrival) -> Position {
        match arrival {
            Arrival::Wait(position) => position,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn shuffle_sharding_deals_distinct_queues_and_covers_all() {
        let mut used = [0u32; 16];
        for flow in 0..5000u64 {
            let flow = flow.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mut hand = deal(flow, 16, 4);
            hand.iter().for_each(|q| used[*q] += 1);
            hand.sort_unstable();
            hand.dedup();
            assert_eq!(hand.len(), 4, "{flow}");
        }
        assert!(used.iter().all(|n| (1000..1500).contains(n)), "{used:?}");
        assert_eq!(deal(7, 1, 8), [0]);
    }

    #[test]
    fn requests_without_a_seat_are_queued_or_rejected() {
        let mut open: QueueSet<u32> = QueueSet::new(Queuing::NO_QUEUES, 2);
        let first = run(open.arrive(ms(0), 1, 1, || 1));
        run(open.arrive(ms(0), 1, 1, || 2));
        assert_eq!(open.arrive(ms(0), 1, 1, || 3), Arrival::Reject(RejectReason::ConcurrencyLimit));
        assert!(open.finish(ms(1), &first).is_empty());
        run(open.arrive(ms(1), 1, 1, || 4));

        let mut queued: QueueSet<u32> = QueueSet::new(Queuing { queues: 1, hand: 1, length: 2 }, 1);
        let first = run(queued.arrive(ms(0), 1, 1, || 1));
        wait(queued.arrive(ms(0), 1, 1, || 2));
        let third = wait(queued.arrive(ms(0), 1, 1, || 3));
        assert_eq!(queued.arrive(ms(0), 1, 1, || 4), Arrival::Reject(RejectReason::QueueFull));
        let started = queued.finish(ms(1), &first);
        assert_eq!(started.iter().map(|(t, _)| *t).collect::<Vec<_>>(), [2]);
        assert_eq!(queued.leave(ms(1), third), (true, Vec::new()));
        assert_eq!(queued.leave(ms(1), third), (false, Vec::new()), "the request already left the queue");
        assert!(queued.finish(ms(2), &started[0].1).is_empty());
        assert_eq!((queued.used(), queued.running(), queued.waiting(), queued.active), (0, 0, 0, 0));
    }

    #[test]
    fn wide_requests_wait_for_seats_or_run_alone() {
        // A single queue is FIFO, even for narrow requests.
        let mut q: QueueSet<u32> = QueueSet::new(Queuing { queues: 1, hand: 1, length: 10 }, 4);
        let narrow = run(q.arrive(ms(0), 1, 2, || 1));
        wait(q.arrive(ms(0), 2, 4, || 2));
        wait(q.arrive(ms(1), 2, 1, || 3));
        let started = q.finish(ms(2), &narrow);
        assert_eq!(started.iter().map(|(t, g)| (*t, g.seats)).collect::<Vec<_>>(), [(2, 4)]);
        let started = q.finish(ms(3), &started[0].1);
        assert_eq!(started.iter().map(|(t, _)| *t).collect::<Vec<_>>(), [3]);
        q.finish(ms(4), &started[0].1);
        run(q.arrive(ms(5), 1, 10, || 4));
        wait(q.arrive(ms(5), 3, 1, || 5));
    }

    #[test]
    fn more_seats_dispatch_queued_requests() {
        let mut q: QueueSet<u32> = QueueSet::new(QUEUING, 0);
        run(q.arrive(ms(0), 1, 1, || 0));
        for i in 1..=3 {
            wait(q.arrive(ms(0), i, 1, || 1));
        }
        assert_eq!(q.resize(ms(1), 3).len(), 2);
        assert_eq!((q.limit(), q.used(), q.waiting()), (3, 3, 1));
    }

    /// While one flow floods, requests of other flows wait for about one turn.
    #[test]
    fn a_flood_does_not_starve_others() {
        let mut q: QueueSet<(&str, u64)> = QueueSet::new(Queuing { queues: 128, hand: 6, length: 50 }, 10);
        let mut running: Vec<(u64, Grant)> = Vec::new();
        let mut refused = 0;
        let mut worst = 0;
        let mut served = [0u64; 2];
        for now in 0..10_000u64 {
            running.sort_by_key(|(end, _)| *end);
            while running.first().is_some_and(|(end, _)| *end <= now) {
                let (_, grant) = running.remove(0);
                for ((who, since), grant) in q.finish(ms(now), &grant) {
                    served[usize::from(who == "mouse")] += 1;
                    if who == "mouse" {
                        worst = worst.max(now - since);
                    }
                    running.push((now + 20, grant));
                }
            }
            // The elephant sends four times the level's capacity; a mouse arrives every 20 ms.
            for _ in 0..2 {
                match q.arrive(ms(now), 1, 1, || ("elephant", now)) {
                    Arrival::Run(grant) => running.push((now + 20, grant)),
                    Arrival::Wait(_) => {}
                    Arrival::Reject(_) => refused += 1,
                }
            }
            if now % 20 == 0 {
                match q.arrive(ms(now), 1000 + now, 1, || ("mouse", now)) {
                    Arrival::Run(grant) => running.push((now + 20, grant)),
                    Arrival::Wait(_) => {}
                    Arrival::Reject(_) => panic!("a mouse was refused"),
                }
            }
        }
        assert!(refused > 10_000, "the flood is throttled: {refused}");
        assert!(served[0] > 3_000 && served[1] > 300, "{served:?}");
        assert!(worst <= 60, "a light flow waited {worst} ms");
    }

    #[test]
    fn demand_is_weighted_by_time() {
        let mut q: QueueSet<u32> = QueueSet::new(QUEUING, 10);
        let grant = run(q.arrive(ms(1000), 1, 4, || 1));
        q.finish(ms(2000), &grant);
        let seen = q.take_demand(ms(4000));
        assert_eq!((seen.high, seen.mean), (4.0, 1.0));
        assert!((seen.deviation - 3f64.sqrt()).abs() < 1e-9);
        assert_eq!(q.take_demand(ms(5000)), DemandStats::default());
    }
}
