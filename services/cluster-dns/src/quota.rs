//! A limit on something that clients hold, in total and for each of them, so that one pod cannot shut out the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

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
        if held.total >= self.total || held.by_client.get(&client).is_some_and(|count| *count >= self.each) {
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
    fn one_client_cannot_take_everything() {
        let quota = Quota::new(3, 2);
        let permits = [1, 1, 1, 2, 3].map(|client| quota.acquire(IpAddr::from([10, 0, 0, client])));
        assert_eq!(permits.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(permits);
        assert!(quota.held.lock().by_client.is_empty() && quota.acquire(IpAddr::from([10, 0, 0, 3])).is_some());
    }
}
