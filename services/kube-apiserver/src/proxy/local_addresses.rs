//! Lists the IP addresses of this machine's interfaces, without letting the kernel hold up requests.
//!
//! getifaddrs(3) waits for the kernel's RTNL lock, which can be contended for minutes while many pods start. At most
//! one call therefore runs at a time, on a blocking thread. A request normally gets addresses that were read after it
//! arrived. If that takes too long, it gets the last known ones.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;

/// The time for which a request waits for current addresses if older ones are known.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the addresses of all interfaces. The list is empty if the kernel has never provided one.
pub async fn current() -> Vec<IpAddr> {
    static CACHE: Cache = Cache::new();
    CACHE.get(read_from_kernel).await
}

struct Cache {
    /// Held for as long as a thread is reading the addresses.
    reading: tokio::sync::Mutex<()>,
    latest: parking_lot::Mutex<Option<Snapshot>>,
}

struct Snapshot {
    /// The time at which the read began.
    started: Instant,
    addresses: Vec<IpAddr>,
}

impl Cache {
    const fn new() -> Self {
        Cache { reading: tokio::sync::Mutex::const_new(()), latest: parking_lot::Mutex::new(None) }
    }

    async fn get(&'static self, read: impl FnOnce() -> nix::Result<Vec<IpAddr>> + Send + 'static) -> Vec<IpAddr> {
        let has_fallback = self.latest.lock().is_some();
        if has_fallback {
            let _ = tokio::time::timeout(REFRESH_TIMEOUT, self.refresh(read)).await;
        } else {
            // An empty list would let a node claim this machine's addresses, so the first read is always awaited.
            self.refresh(read).await;
        }
        self.latest.lock().as_ref().map(|snapshot| snapshot.addresses.clone()).unwrap_or_default()
    }

    /// Reads the addresses, unless another request starts a read first. A read goes on if this future is dropped.
    async fn refresh(&'static self, read: impl FnOnce() -> nix::Result<Vec<IpAddr>> + Send + 'static) {
        let requested = Instant::now();
        let reading = self.reading.lock().await;
        if self.latest.lock().as_ref().is_some_and(|snapshot| snapshot.started > requested) {
            return;
        }
        daemon::task::blocking(move || {
            let _reading = reading;
            let started = Instant::now();
            match read() {
                Ok(addresses) => *self.latest.lock() = Some(Snapshot { started, addresses }),
                Err(error) => tracing::warn!(%error, "failed to list the addresses of this machine"),
            }
        })
        .await;
    }
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn read_from_kernel() -> nix::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for address in getifaddrs()?.filter_map(|interface| interface.address) {
        if let Some(ipv4) = address.as_sockaddr_in() {
            addresses.push(IpAddr::V4(ipv4.ip()));
        } else if let Some(ipv6) = address.as_sockaddr_in6() {
            addresses.push(IpAddr::V6(ipv6.ip()));
        }
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_known_addresses_are_used_while_a_read_hangs_or_fails() {
        static CACHE: Cache = Cache::new();
        let first = IpAddr::from([192, 0, 2, 1]);
        let second = IpAddr::from([192, 0, 2, 2]);
        assert_eq!(CACHE.get(move || Ok(vec![first])).await, [first]);

        let (release, released) = std::sync::mpsc::channel::<()>();
        let hanging = move || {
            let _ = released.recv();
            Ok(vec![second])
        };
        assert_eq!(CACHE.get(hanging).await, [first]);
        assert_eq!(CACHE.get(|| panic!("a second thread reads")).await, [first]);

        drop(release);
        CACHE.refresh(|| Err(nix::Error::ENOMEM)).await;
        assert_eq!(CACHE.get(|| Err(nix::Error::ENOMEM)).await, [second]);
    }
}
