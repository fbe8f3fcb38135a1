//! The addresses from which the cluster's machines call the machine API. The firewall admits them, which is how a
//! machine gets in while it has no Node yet, or has a new address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The least time for which a call admits its address.
pub(crate) const LINGER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Callers {
    /// The start of each address's last call, and a value that its unfinished calls share.
    calls: Mutex<HashMap<IpAddr, (Instant, Arc<()>)>>,
    pub(crate) added: Notify,
}

impl Callers {
    /// Notes a call, which lasts until the result is dropped.
    pub(crate) fn add(&self, address: IpAddr) -> Arc<()> {
        let mut calls = self.calls.lock();
        let (began, unfinished) = calls.entry(address).or_insert_with(|| {
            self.added.notify_one();
            (Instant::now(), Arc::default())
        });
        *began = Instant::now();
        unfinished.clone()
    }

    /// Forgets the addresses whose calls are over, and lists the others.
    pub(crate) fn sweep(&self) -> Vec<IpAddr> {
        let mut calls = self.calls.lock();
        calls.retain(|_, (began, unfinished)| began.elapsed() < LINGER || Arc::strong_count(unfinished) > 1);
        calls.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_is_kept_for_a_minute_or_as_long_as_its_call() {
        let callers = Callers::default();
        let [short, long] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        callers.add(short);
        let stream = callers.add(long);
        assert_eq!(callers.sweep().len(), 2);
        tokio::time::advance(LINGER).await;
        assert_eq!(callers.sweep(), [long]);
        drop(stream);
        assert!(callers.sweep().is_empty());
    }
}
