//! Tracks the addresses from which other machines of the cluster have recently called the machine API. The firewall
//! admits these addresses, so that it does not block a machine that has no Node yet or whose address has changed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The minimum time for which a call keeps its address admitted.
pub(crate) const LINGER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Callers {
    /// The calls from each address.
    calls: Mutex<HashMap<IpAddr, Calls>>,
    /// Wakes the firewall when there is a new address.
    pub(crate) added: Notify,
}

#[derive(Debug)]
struct Calls {
    last_began: Instant,
    /// Each unfinished call holds a clone, so the reference count tells whether there are any.
    unfinished: Arc<()>,
}

impl Callers {
    /// Registers a call from `address`. The call counts as unfinished until the result is dropped.
    pub(crate) fn add(&self, address: IpAddr) -> Arc<()> {
        let mut by_address = self.calls.lock();
        let calls = by_address.entry(address).or_insert_with(|| {
            self.added.notify_one();
            Calls { last_began: Instant::now(), unfinished: Arc::default() }
        });
        calls.last_began = Instant::now();
        calls.unfinished.clone()
    }

    /// Forgets the addresses that have neither a recent nor an unfinished call, and lists the others.
    pub(crate) fn sweep(&self) -> Vec<IpAddr> {
        let mut by_address = self.calls.lock();
        by_address.retain(|_, calls| calls.last_began.elapsed() < LINGER || Arc::strong_count(&calls.unfinished) > 1);
        by_address.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_is_kept_for_a_minute_or_as_long_as_its_call() {
        let callers = Callers::default();
        let [short, long] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        // The first call finishes at once, while the second call lasts until `stream` is dropped.
        callers.add(short);
        let stream = callers.add(long);
        assert_eq!(callers.sweep().len(), 2);
        tokio::time::advance(LINGER).await;
        assert_eq!(callers.sweep(), [long]);
        drop(stream);
        assert!(callers.sweep().is_empty());
    }
}
