//! Lets the watches that nodes resume in a few at a time. Not in upstream.
//!
//! After a restart thousands ask at once, each with a hundred more to follow. A resumption waits for nothing, so it
//! returns its seat at once and priority and fairness has nothing to queue. They would all be in the scheduler's queue
//! instead, where each step of a Lease, a health check or a controller's list takes seconds behind them.

use tokio::sync::Semaphore;

use crate::authz::node_identity::NodeIdentity;
use crate::context::Call;

/// Those let in while the runtime polls about 60 tasks. Each causes a handful of polls, so others keep their share.
const AT_ONCE: usize = 8;
/// Corten's nodes send two each. Further ones go on without a turn, which bounds the memory of those that wait.
const MAX_WAITING: usize = 50_000;

static GATE: Gate = Gate::new();

/// Waits for its turn, if this is such a watch. A new one goes at once, since a pod may wait for it.
pub async fn wait(call: &Call) {
    let is_resumed = || call.attributes().verb == "watch" && !matches!(call.query.get("resourceVersion"), "" | "0");
    if is_resumed() && NodeIdentity::of(&call.user).is_some() {
        Box::pin(GATE.pass()).await;
    }
}

struct Gate {
    waiting: Semaphore,
    turns: Semaphore,
}

impl Gate {
    const fn new() -> Self {
        Gate { waiting: Semaphore::const_new(MAX_WAITING), turns: Semaphore::const_new(AT_ONCE) }
    }

    async fn pass(&self) {
        if let Ok(_place) = self.waiting.try_acquire() {
            let _turn = self.turns.acquire().await;
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test]
    async fn a_request_of_several_steps_overtakes_a_crowd() {
        const CROWD: usize = 10_000;
        static SERVED: AtomicUsize = AtomicUsize::new(0);
        let resume = async |_| {
            GATE.pass().await;
            SERVED.fetch_add(1, Ordering::Relaxed);
        };
        let crowd: JoinSet<()> = (0..CROWD).map(resume).collect();
        let other = tokio::spawn(async {
            for _ in 0..5 {
                yield_now().await;
            }
            SERVED.load(Ordering::Relaxed)
        });
        let overtaken_by = other.await.unwrap();
        assert!(overtaken_by < CROWD / 10, "{overtaken_by}");
        crowd.join_all().await;
        assert_eq!(SERVED.load(Ordering::Relaxed), CROWD);
    }
}
