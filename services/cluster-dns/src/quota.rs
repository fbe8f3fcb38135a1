//! A concurrency limit, in total and per client, so that one pod cannot starve the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// A client below its own limit divided by this may exceed the total, which a few pods can use up.
const GUARANTEED_SHARE_DIVISOR: usize = 16;
/// The hard limit, as a multiple of the total. It covers that guaranteed share for every pod of a full node.
const HEADROOM: usize = 5;

#[derive(Debug)]
pub struct Quota {
    total: usize,
    per_client: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// One unit of a quota, returned on drop.
#[derive(Debug)]
pub struct Permit(Arc<Quota>, IpAddr);

impl Quota {
    pub fn new(total: usize, per_client: usize) -> Arc<Self> {
        Arc::new(Quota { total, per_client, usage: Mutex::default() })
    }

    pub fn acquire(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let mut usage = self.usage.lock();
        let own = usage.by_client.get(&client).copied().unwrap_or(0);
        let total = if own < self.per_client / GUARANTEED_SHARE_DIVISOR { self.total * HEADROOM } else { self.total };
        if usage.total >= total || own >= self.per_client {
            return None;
        }
        usage.total += 1;
        *usage.by_client.entry(client).or_default() += 1;
        Some(Permit(Arc::clone(self), client))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.0.usage.lock();
        usage.total -= 1;
        if let Some(count @ 2..) = usage.by_client.remove(&self.1) {
            usage.by_client.insert(self.1, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_other_pods_of_a_node_leave_a_share() {
        let quota = Quota::new(256, 64);
        let take = |client| (0..64).filter_map(|_| quota.acquire(IpAddr::from([10, 0, 0, client]))).collect();
        let usage: Vec<Vec<Permit>> = (0..250).map(take).collect();
        assert_eq!([usage[0].len(), usage[249].len()], [64, 4]);
    }

    #[test]
    fn one_client_cannot_take_everything() {
        let quota = Quota::new(3, 2);
        let permits = [1, 1, 1, 2, 3].map(|client| quota.acquire(IpAddr::from([10, 0, 0, client])));
        assert_eq!(permits.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(permits);
        assert!(quota.usage.lock().by_client.is_empty() && quota.acquire(IpAddr::from([10, 0, 0, 3])).is_some());
    }
}
