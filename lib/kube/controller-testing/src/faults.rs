//! The faults of a simulated cluster: how often each kind happens, and the seeded choice of when.

use std::time::Duration;

use fuzzing::Random;

/// The faults that a simulated cluster injects into the requests and watches of the controller's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Faults {
    /// The longest delay of a watch event, and thus the longest time by which a cache lags. Most delays are shorter.
    pub max_watch_lag: Duration,
    /// The longest delay of a request, and of its reply. A delayed write takes effect even if its sender has crashed.
    pub max_latency: Duration,
    /// The chance, in percent, that a watch expires before an event is delivered, so that its informer must list again.
    pub expired_watches: usize,
    /// The percentage of requests that fail with status 500 and have no effect.
    pub failed_requests: usize,
    /// The chance, in percent, that another client changes the object just before a write, so that a precondition
    /// fails.
    pub conflicts: usize,
    /// The percentage of writes that take effect, but whose sender gets a connection error.
    pub lost_replies: usize,
    /// The percentage of writes during which their sender crashes, is restarted, or is cut off from the API server.
    pub leader_changes: usize,
}

impl Faults {
    pub const NONE: Faults = Faults {
        max_watch_lag: Duration::ZERO,
        max_latency: Duration::ZERO,
        expired_watches: 0,
        failed_requests: 0,
        conflicts: 0,
        lost_replies: 0,
        leader_changes: 0,
    };

    /// Frequent faults of all kinds, under which a controller still makes progress.
    pub const ALL: Faults = Faults {
        max_watch_lag: Duration::from_secs(8),
        max_latency: Duration::from_secs(1),
        expired_watches: 2,
        failed_requests: 3,
        conflicts: 10,
        lost_replies: 10,
        leader_changes: 6,
    };
}

/// The number of faults of each kind that have been injected. Failures of reads and of requests for Leases and Events
/// are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts {
    pub expired_watches: usize,
    pub failed_requests: usize,
    pub conflicts: usize,
    pub lost_replies: usize,
    pub leader_changes: usize,
}

/// The faults that one request suffers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestFaults {
    pub request_latency: Duration,
    pub reply_latency: Duration,
    pub fails: bool,
    pub conflicts: bool,
    pub loses_reply: bool,
    pub disrupts_sender: bool,
}

/// Decides which requests and events suffer which faults.
pub(crate) struct Injector {
    pub faults: Faults,
    pub counts: FaultCounts,
    pub random: Random,
}

impl Injector {
    pub fn new(seed: u64) -> Self {
        Injector { faults: Faults::ALL, counts: FaultCounts::default(), random: Random(seed) }
    }

    /// Chooses the faults of a read, or of a write that belongs to leader election or to an Event.
    pub fn for_background_request(&mut self) -> RequestFaults {
        RequestFaults {
            request_latency: self.delay(self.faults.max_latency),
            reply_latency: self.delay(self.faults.max_latency),
            fails: self.happens(self.faults.failed_requests),
            ..RequestFaults::default()
        }
    }

    /// Chooses the faults of one of the controller's own writes.
    pub fn for_write(&mut self) -> RequestFaults {
        let faults = RequestFaults {
            conflicts: self.happens(self.faults.conflicts),
            loses_reply: self.happens(self.faults.lost_replies),
            disrupts_sender: self.happens(self.faults.leader_changes),
            ..self.for_background_request()
        };
        self.counts.failed_requests += usize::from(faults.fails);
        self.counts.conflicts += usize::from(faults.conflicts);
        self.counts.lost_replies += usize::from(faults.loses_reply);
        self.counts.leader_changes += usize::from(faults.disrupts_sender);
        faults
    }

    pub fn watch_expires(&mut self) -> bool {
        let expires = self.happens(self.faults.expired_watches);
        self.counts.expired_watches += usize::from(expires);
        expires
    }

    pub fn watch_lag(&mut self) -> Duration {
        self.delay(self.faults.max_watch_lag)
    }

    fn happens(&mut self, percent: usize) -> bool {
        self.random.below(100) < percent
    }

    /// Returns a delay up to `max`. Three of four delays are divided by 100, so that fast messages overtake slow ones.
    fn delay(&mut self, max: Duration) -> Duration {
        let delay = max.mul_f64(self.random.below(1000) as f64 / 1000.0);
        if self.happens(75) { delay / 100 } else { delay }
    }
}
