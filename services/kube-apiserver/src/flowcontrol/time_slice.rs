//! Lets long responses take turns with each other, behind all other work. Not in upstream, where Go preempts them.
//!
//! The runtime runs its tasks in the order in which they became ready, each until it waits. With hundreds of lists
//! among them, every step of a Lease's renewal would take a second.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use daemon::task;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Enough for about a megabyte of stored JSON.
const LENGTH: Duration = Duration::from_millis(1);

static TURNS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(Handle::current().metrics().num_workers()));

/// The work of one response since its last turn. The first slice is free, so small responses never wait.
#[derive(Default)]
pub struct TimeSlice {
    used: Duration,
}

impl TimeSlice {
    /// Does a step of work, after waiting for a turn if the slice is used up.
    pub async fn run<T>(&mut self, step: impl FnOnce() -> T) -> T {
        if self.used >= LENGTH {
            // In a task of its own: a response is not polled while its client takes nothing, and would keep the turn.
            let _ = tokio::spawn(task::isolated(async {
                let _turn = TURNS.acquire().await;
                tokio::task::yield_now().await;
            }))
            .await;
            self.used = Duration::ZERO;
        }
        let begun = Instant::now();
        let result = step();
        self.used += begun.elapsed();
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::FutureExt as _;
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test]
    async fn other_work_overtakes_long_responses_and_a_stalled_one_stops_none() {
        const CROWD: usize = 1000;
        static STEPS: AtomicUsize = AtomicUsize::new(0);
        let respond = async |_| TimeSlice { used: LENGTH }.run(|| STEPS.fetch_add(1, Ordering::Relaxed)).await;
        let mut stalled = Box::pin(respond(0));
        assert!(stalled.as_mut().now_or_never().is_none());
        let crowd: JoinSet<usize> = (0..CROWD).map(respond).collect();
        let other = tokio::spawn(async {
            for _ in 0..5 {
                yield_now().await;
            }
            STEPS.load(Ordering::Relaxed)
        });
        let overtaken_by = other.await.unwrap();
        assert!(overtaken_by < CROWD / 10, "{overtaken_by}");
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), crowd.join_all()).await.unwrap().len(), CROWD);
    }
}
