//! Leases with their attached keys and deadlines. Pure: time is an argument.
//!
//! Grants and revocations go through Raft, deadlines do not: only the leader has them, and a new leader extends all
//! leases, so that no lease expires early.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::error::Rejection;

/// Maximum TTL in seconds, as in etcd.
pub const MAX_TTL: i64 = 9_000_000_000;

#[derive(Debug)]
struct Lease {
    ttl: i64,
    deadline: Instant,
    keys: BTreeSet<Arc<[u8]>>,
}

impl Lease {
    fn keys(&self) -> Vec<Bytes> {
        self.keys.iter().map(|key| Bytes::copy_from_slice(key)).collect()
    }
}

/// All leases, indexed by key and deadline.
#[derive(Debug, Default)]
pub struct LeaseTable {
    leases: HashMap<i64, Lease>,
    by_key: HashMap<Arc<[u8]>, i64>,
    deadlines: BTreeSet<(Instant, i64)>,
}

fn end(now: Instant, ttl: i64) -> Instant {
    let seconds = u64::try_from(ttl.clamp(0, MAX_TTL)).unwrap_or(0);
    // An `Instant` cannot represent every TTL, but a century.
    let far = Duration::from_secs(100 * 365 * 24 * 3600);
    now + Duration::from_secs(seconds).min(far)
}

impl LeaseTable {
    /// Adds a lease with a TTL in seconds.
    ///
    /// # Errors
    /// The id is in use, or the TTL is too large.
    pub fn grant(&mut self, id: i64, ttl: i64, now: Instant) -> Result<(), Rejection> {
        if ttl > MAX_TTL {
            return Err(Rejection::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(Rejection::LeaseExists);
        }
        let deadline = end(now, ttl);
        self.leases.insert(id, Lease { ttl, deadline, keys: BTreeSet::new() });
        self.deadlines.insert((deadline, id));
        Ok(())
    }

    /// Removes a lease and returns its attached keys in order.
    ///
    /// # Errors
    /// The lease does not exist.
    pub fn revoke(&mut self, id: i64) -> Result<Vec<Bytes>, Rejection> {
        let lease = self.leases.remove(&id).ok_or(Rejection::LeaseNotFound)?;
        self.deadlines.remove(&(lease.deadline, id));
        for key in &lease.keys {
            self.by_key.remove(key);
        }
        Ok(lease.keys())
    }

    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Attaches a key to a lease and detaches it from the previous one; id 0 only detaches. `shared` returns the copy
    /// of the key to keep.
    pub fn attach(&mut self, key: &[u8], id: i64, shared: impl FnOnce(&[u8]) -> Arc<[u8]>) {
        self.detach(key);
        if id == 0 {
            return;
        }
        let key = shared(key);
        self.by_key.insert(Arc::clone(&key), id);
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.insert(key);
        }
    }

    pub fn detach(&mut self, key: &[u8]) {
        if let Some(lease) = self.by_key.remove(key).and_then(|before| self.leases.get_mut(&before)) {
            lease.keys.remove(key);
        }
    }

    /// Extends a lease by its TTL, and returns that in seconds.
    pub fn renew(&mut self, id: i64, now: Instant) -> Option<i64> {
        let lease = self.leases.get_mut(&id)?;
        self.deadlines.remove(&(lease.deadline, id));
        lease.deadline = end(now, lease.ttl);
        self.deadlines.insert((lease.deadline, id));
        Some(lease.ttl)
    }

    /// Extends all leases by their TTL, since a new leader does not know the last keep-alives.
    pub fn renew_all(&mut self, now: Instant) {
        self.deadlines.clear();
        for (id, lease) in &mut self.leases {
            lease.deadline = end(now, lease.ttl);
            self.deadlines.insert((lease.deadline, *id));
        }
    }

    /// Returns the remaining and the granted TTL in seconds.
    pub fn time_to_live(&self, id: i64, now: Instant) -> Option<(i64, i64)> {
        let lease = self.leases.get(&id)?;
        let left = lease.deadline.saturating_duration_since(now).as_secs();
        Some((i64::try_from(left).unwrap_or(lease.ttl), lease.ttl))
    }

    /// Lists the keys that are attached to a lease.
    pub fn keys(&self, id: i64) -> Vec<Bytes> {
        self.leases.get(&id).map(Lease::keys).unwrap_or_default()
    }

    /// Lists the ids of all leases, ordered by deadline.
    pub fn ids(&self) -> Vec<i64> {
        self.deadlines.iter().map(|(_, id)| *id).collect()
    }

    /// Returns the earliest deadline.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Lists up to `limit` expired leases.
    pub fn due(&self, now: Instant, limit: usize) -> Vec<i64> {
        self.deadlines.iter().take_while(|(deadline, _)| *deadline <= now).take(limit).map(|(_, id)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn keys_move_between_leases() {
        let now = Instant::now();
        let mut table = LeaseTable::default();
        table.grant(1, 10, now).unwrap();
        table.grant(2, 10, now).unwrap();
        table.attach(b"b", 1, |key| key.into());
        table.attach(b"a", 1, |key| key.into());
        assert_eq!(table.keys(1), ["a", "b"]);
        table.attach(b"a", 2, |key| key.into());
        table.attach(b"b", 0, |key| key.into());
        assert_eq!((table.keys(1), table.keys(2)), (vec![], vec![bytes("a")]));
        assert_eq!(table.revoke(2), Ok(vec![bytes("a")]));
        assert_eq!(table.revoke(2), Err(Rejection::LeaseNotFound));
    }

    #[test]
    fn deadlines_follow_grants_and_renewals() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut table = LeaseTable::default();
        assert_eq!(table.grant(1, 2, start), Ok(()));
        assert_eq!(table.grant(2, 5, start), Ok(()));
        assert_eq!(table.grant(2, 5, start), Err(Rejection::LeaseExists));
        assert_eq!(table.grant(3, MAX_TTL + 1, start), Err(Rejection::LeaseTtlTooLarge));
        assert_eq!(table.grant(4, MAX_TTL, start), Ok(()));
        assert!(table.due(after(1), 9).is_empty());
        assert_eq!(table.due(after(2), 9), [1]);
        assert_eq!(table.renew(1, after(2)), Some(2));
        assert_eq!((table.due(after(3), 9), table.next_deadline()), (vec![], Some(after(4))));
        assert_eq!(table.due(after(5), 9), [1, 2]);
        assert_eq!(table.time_to_live(2, after(3)), Some((2, 5)));
        assert_eq!(table.time_to_live(9, start), None);
        table.renew_all(after(10));
        assert_eq!((table.due(after(11), 9), table.next_deadline()), (vec![], Some(after(12))));
        table.revoke(1).unwrap();
        assert_eq!(table.next_deadline(), Some(after(15)));
        assert_eq!(table.ids(), [2, 4]);
    }
}
