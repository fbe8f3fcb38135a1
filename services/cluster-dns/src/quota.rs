//! A limit on something that clients hold, in total and for each of them, so that one pod cannot shut out the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// A client with less than this part of its own limit may go beyond the total, which a few pods can use up.
const MODEST: usize = 16;
/// The multiple of the total at which that ends. It has room for the modest share of every pod of a full node.
const HEADROOM: usize = 5;

#[derive(Debug)]
pub struct Quota {
    total: usize,
    each: usize,
    held: Mutex<Held>,
}

#[derive(Debug, Default)]
struct Held {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// One unit of a quota, returned on drop.
#[derive(Debug)]
pub struct Permit(Arc<Quota>, IpAddr);

impl Quota {
    pub fn new(total: usize, each: usize) -> Arc<Self> {
        Arc::new(Quota { total, each, held: Mutex::default() })
    }

    pub fn acquire(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let mut held = self.held.lock();
        let own = held.by_client.get(&client).copied().unwrap_or(0);
        let total = if own < self.each / MODEST { self.total * HEADROOM } else { self.total };
        if held.total >= total || own >= self.each {
            return None;
        }
        held.total += 1;
        *held.by_client.entry(client).or_default() += 1;
        Some(Permit(Arc::clone(self), client))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut held = self.0.held.lock();
        held.total -= 1;
        if let Some(count @ 2..) = held.by_client.remove(&self.1) {
            held.by_client.insert(self.1, count - 1);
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
        let held: Vec<Vec<Permit>> = (0..250).map(take).collect();
        assert_eq!([held[0].len(), held[249].len()], [64, 4]);
    }

    #[test]
    fn one_client_cannot_take_everything() {
        let quota = Quota::new(3, 2);
        let permits = [1, 1, 1, 2, 3].map(|client| quota.acquire(IpAddr::from([10, 0, 0, client])));
        assert_eq!(permits.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(permits);
        assert!(quota.held.lock().by_client.is_empty() && quota.acquire(IpAddr::from([10, 0, 0, 3])).is_some());
    }
}
