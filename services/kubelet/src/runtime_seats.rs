//! Limits the costly calls that one namespace has in flight at the runtime. Not in upstream.
//!
//! The runtime works on all calls at once, so beside fifty pods of one tenant, another's would get a fiftieth of it.
//! A seat is the permission to have one call in flight. A call keeps a CPU busy outside its pod's cgroup, so a
//! namespace has seats for half of the CPUs. It borrows seats for the rest while no other namespace makes calls.
//!
//! A drain ends the pods of many namespaces at once, so their teardown also has a limit for the whole node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

/// The time after which a call gives up its seat, so that a hung one does not stop its namespace.
const HOLD_LIMIT: Duration = Duration::from_secs(10);
/// The time after its last call in which a namespace still counts as active. A pod's start takes several calls.
const ACTIVE_PERIOD: Duration = Duration::from_secs(10);
/// The interval at which a waiting call checks whether its namespace has become the only active one. No event marks
/// that moment, since another namespace becomes inactive by making no calls.
const BORROW_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Seats {
    per_namespace: usize,
    active: Mutex<HashMap<String, Namespace>>,
    spare: Semaphore,
    teardowns: Semaphore,
    graceful_stops: Semaphore,
}

#[derive(Debug)]
struct Namespace {
    seats: Arc<Semaphore>,
    last_call: Instant,
}

impl Namespace {
    fn is_active(&self) -> bool {
        Arc::strong_count(&self.seats) > 1 || self.last_call.elapsed() < ACTIVE_PERIOD
    }
}

impl Seats {
    pub fn for_processors(processors: usize) -> Self {
        Seats {
            per_namespace: processors.div_ceil(2),
            active: Mutex::default(),
            spare: Semaphore::new(processors / 2),
            // One namespace can take at most half of these.
            teardowns: Semaphore::new(2 * processors),
            graceful_stops: Semaphore::new(2 * processors),
        }
    }

    /// Runs `call` once its namespace has a free seat, in the order of arrival.
    pub async fn run<T>(&self, namespace: &str, call: impl Future<Output = T>) -> T {
        let call = Box::pin(call);
        let own = self.of(namespace);
        let seat = tokio::select! {
            biased;
            seat = own.acquire() => seat.ok(),
            seat = self.borrow_spare() => seat,
        };
        hold(seat, call).await
    }

    /// Like [`Self::run`], for a call that cleans up after containers whose processes have ended.
    pub async fn tear_down<T>(&self, namespace: &str, call: impl Future<Output = T>) -> T {
        let call = Box::pin(call);
        self.run(namespace, async move { hold(self.teardowns.acquire().await.ok(), call).await }).await
    }

    /// Returns a seat for a call that signals a container and waits out its grace period, if one is free. Waiting for
    /// such a seat would delay the signal.
    pub fn try_graceful_stop(&self) -> Option<SemaphorePermit<'_>> {
        self.graceful_stops.try_acquire().ok()
    }

    fn of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut active = self.active.lock();
        active.retain(|_, namespace| namespace.is_active());
        let seats = active.remove(namespace).map_or_else(|| Arc::new(Semaphore::new(self.per_namespace)), |n| n.seats);
        active.insert(namespace.to_owned(), Namespace { seats: Arc::clone(&seats), last_call: Instant::now() });
        seats
    }

    /// Waits until a spare seat is free and the caller's namespace is the only active one.
    async fn borrow_spare(&self) -> Option<SemaphorePermit<'_>> {
        loop {
            let seat = self.spare.acquire().await.ok();
            if self.active.lock().values().filter(|namespace| namespace.is_active()).count() == 1 {
                return seat;
            }
            drop(seat);
            sleep(BORROW_INTERVAL).await;
        }
    }
}

/// Runs `call`, and releases `seat` when it returns or after [`HOLD_LIMIT`].
async fn hold<T>(seat: Option<SemaphorePermit<'_>>, mut call: impl Future<Output = T> + Unpin) -> T {
    if let Ok(output) = timeout(HOLD_LIMIT, &mut call).await {
        return output;
    }
    drop(seat);
    call.await
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    /// Makes calls, given as the namespace, the second of arrival and the duration. Returns the seconds of their ends.
    async fn ends(processors: usize, calls: &[(&str, u64, u64)]) -> Vec<u64> {
        let seats = &Seats::for_processors(processors);
        let start = Instant::now();
        let calls = calls.iter().map(|&(namespace, arrival, seconds)| async move {
            if arrival > 0 {
                sleep(Duration::from_secs(arrival)).await;
            }
            seats.run(namespace, async { sleep(Duration::from_secs(seconds)).await }).await;
            start.elapsed().as_secs()
        });
        join_all(calls).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_only_for_its_namespace_and_not_for_a_hung_one() {
        assert_eq!(ends(1, &[("a", 0, 2), ("a", 0, 100), ("a", 0, 1), ("b", 0, 1)]).await, [2, 102, 13, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn teardown_is_limited_across_namespaces() {
        let seats = Seats::for_processors(1);
        let start = Instant::now();
        let calls = ["a", "b", "c"].map(|namespace| {
            seats.tear_down(namespace, async move {
                sleep(Duration::from_secs(1)).await;
                start.elapsed().as_secs()
            })
        });
        assert_eq!(join_all(calls).await, [1, 1, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_uses_all_cpus_only_while_no_other_is_active() {
        let four = [("a", 0, 2); 4];
        assert_eq!(ends(2, &four).await, [2, 2, 4, 4]);
        assert_eq!(ends(2, &[&four[..], &[("b", 1, 1)]].concat()).await, [2, 2, 4, 6, 2]);
        assert_eq!(ends(2, &[("b", 0, 1), ("a", 2, 9), ("a", 2, 9)]).await, [1, 11, 19]);
    }
}
