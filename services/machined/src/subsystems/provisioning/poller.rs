//! A [`Controller`] for work that must poll, because no event tells that a server has finished booting.
//!
//! An ordinary controller backs off only after failures, and reconciles a key at once after each change of its object.
//! Provisioning needs different rules. Every attempt is followed by another one after a growing delay, whatever its
//! result. The delay ends early only if the key's *trigger* changes, which is a value that the caller chooses. The
//! status that an attempt writes is not part of the trigger.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};

use controller::{Action, Controller, Error, WorkQueue};
use daemon::backoff::Backoff;
use parking_lot::Mutex;

/// Something to poll.
pub(super) struct PollTarget<T, I> {
    pub(super) key: String,
    /// When this value changes, the next attempt starts at once and the backoff begins again.
    pub(super) trigger: T,
    /// The argument for the next attempt.
    pub(super) input: I,
}

pub(super) struct Poller<I> {
    queue: WorkQueue<String>,
    entries: Mutex<HashMap<String, Entry<I>>>,
    hasher: RandomState,
}

#[derive(Clone)]
struct Entry<I> {
    trigger_hash: u64,
    input: I,
    /// The number of attempts that have ended since the trigger last changed.
    attempts: u32,
}

impl<I: Clone + Send> Poller<I> {
    pub(super) fn new() -> Self {
        Poller { queue: WorkQueue::new(), entries: Mutex::default(), hasher: RandomState::new() }
    }

    /// Replaces the set of targets. An attempt that is running for a removed key is allowed to finish.
    pub(super) fn set_targets<T: Hash>(&self, targets: impl Iterator<Item = PollTarget<T, I>>) {
        let mut entries = self.entries.lock();
        let previous = std::mem::take(&mut *entries);
        for PollTarget { key, trigger, input } in targets {
            let trigger_hash = self.hasher.hash_one(trigger);
            let attempts = match previous.get(&key) {
                Some(old) if old.trigger_hash == trigger_hash => old.attempts,
                _ => {
                    self.queue.add(key.clone());
                    0
                }
            };
            entries.insert(key, Entry { trigger_hash, input, attempts });
        }
    }

    /// Polls the targets until the future is dropped. `attempt` gets a key and its latest input, and returns the
    /// backoff from which the delay before the next attempt is taken.
    pub(super) async fn run<F>(&self, name: &'static str, workers: usize, attempt: impl Fn(String, I) -> F + Sync)
    where
        F: Future<Output = Backoff> + Send,
    {
        Controller::with_queue(name, self.queue.clone())
            .workers(workers)
            .run(|key| self.reconcile(key, &attempt))
            .await;
    }

    async fn reconcile<F>(&self, key: String, attempt: &(impl Fn(String, I) -> F + Sync)) -> Result<Action, Error>
    where
        F: Future<Output = Backoff> + Send,
    {
        let entry = self.entries.lock().get(&key).cloned();
        let Some(Entry { trigger_hash, input, .. }) = entry else {
            return Ok(Action::AwaitChange);
        };
        let backoff = attempt(key.clone(), input).await;
        match self.entries.lock().get_mut(&key) {
            Some(entry) if entry.trigger_hash == trigger_hash => {
                entry.attempts = entry.attempts.saturating_add(1);
                Ok(Action::Requeue(backoff.after(entry.attempts)))
            }
            // The key has been removed, or its trigger has changed and it is queued again already.
            _ => Ok(Action::AwaitChange),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_are_bounded_and_back_off_unless_the_trigger_changes() {
        let poller = Poller::new();
        let set_triggers = |triggers: &[(&str, u32)]| {
            let target =
                |(key, trigger): &(&str, u32)| PollTarget { key: (*key).to_owned(), trigger: *trigger, input: () };
            poller.set_targets(triggers.iter().map(target));
        };
        let start = Instant::now();
        let log = Mutex::new(Vec::new());
        let attempt = |key: String, ()| {
            log.lock().push(format!("{key}{}", start.elapsed().as_secs()));
            async {
                sleep(Duration::from_secs(1)).await;
                Backoff::new(Duration::from_secs(10), Duration::from_secs(60))
            }
        };
        let scenario = async {
            // Each pair is a key and its trigger.
            set_triggers(&[("a", 0), ("b", 0)]);
            sleep(Duration::from_secs(5)).await;
            // At second 5, the trigger of `b` changes.
            set_triggers(&[("a", 0), ("b", 1)]);
            sleep(Duration::from_secs(15)).await;
            // At second 20, `b` is removed.
            set_triggers(&[("a", 0)]);
            sleep(Duration::from_secs(30)).await;
        };
        tokio::select! {
            () = poller.run("test", 1, attempt) => {}
            () = scenario => {}
        }
        // Each entry is a key and the second at which its attempt began. An attempt takes one second on the only
        // worker, and is followed by a delay of 10 seconds, then of 20.
        assert_eq!(*log.lock(), ["a0", "b1", "b5", "a11", "b16", "a32"]);
    }
}
