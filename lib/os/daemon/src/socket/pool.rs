//! The strangers of one port, and the choice of the one that has to go. Pure.
//!
//! A full port never turns the newcomer away, who may be the owner. The address that takes most gives way instead.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::AbortHandle;

/// The average that the strangers of a full port may cost. A handshake and a request take half of it.
const BYTES_PER_CONNECTION: usize = 16 << 10;
/// The places that an address may hold and still get [`GRACE_PERIOD`]. All services of a node together need fewer.
const FAIR_SHARE: usize = 16;
/// Without it, thousands of nodes that connect at once would break off each other's handshakes.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Connection {
    source: IpAddr,
    accepted_at: Instant,
    bytes: usize,
    evicted: AbortHandle,
}

#[derive(Debug)]
pub(super) struct PreAuthPool {
    capacity: usize,
    /// By their numbers, which rise.
    connections: BTreeMap<u64, Connection>,
    last_id: u64,
    bytes: usize,
}

impl PreAuthPool {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, connections: BTreeMap::new(), last_id: 0, bytes: 0 }
    }

    /// Returns the newcomer's number, or else the time at which a place can be freed.
    pub(super) fn insert(&mut self, source: IpAddr, evicted: &AbortHandle, now: Instant) -> Result<u64, Instant> {
        if self.connections.len() >= self.capacity
            && let Some((id, from_same_address)) = self.eviction_candidate(|_| 1)
        {
            let evictable_at = self.connections[&id].accepted_at + GRACE_PERIOD;
            if from_same_address <= FAIR_SHARE && now < evictable_at {
                return Err(evictable_at);
            }
            self.evict(id);
        }
        self.last_id += 1;
        self.connections
            .insert(self.last_id, Connection { source, accepted_at: now, bytes: 0, evicted: evicted.clone() });
        Ok(self.last_id)
    }

    pub(super) fn charge(&mut self, id: u64, bytes: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.bytes += bytes;
        self.bytes += bytes;
        while self.bytes > self.capacity * BYTES_PER_CONNECTION
            && let Some((id, _)) = self.eviction_candidate(|connection| connection.bytes)
        {
            self.evict(id);
        }
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.bytes -= self.connections.remove(&id).map_or(0, |connection| connection.bytes);
    }

    fn evict(&mut self, id: u64) {
        self.connections[&id].evicted.abort();
        self.remove(id);
    }

    /// Returns the costliest stranger of the costliest address, the oldest among equals, and that address's total.
    fn eviction_candidate(&self, cost: impl Fn(&Connection) -> usize) -> Option<(u64, usize)> {
        let mut totals = HashMap::<IpAddr, usize>::new();
        for connection in self.connections.values() {
            *totals.entry(connection.source).or_default() += cost(connection);
        }
        let ranks = self
            .connections
            .iter()
            .map(|(id, connection)| (totals[&connection.source], cost(connection), Reverse(*id)));
        ranks.max().map(|(total, _, Reverse(id))| (id, total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(pool: &mut PreAuthPool, host: u8, now: Instant) -> Result<u64, Instant> {
        pool.insert(IpAddr::from([192, 0, 2, host]), &AbortHandle::default(), now)
    }

    #[test]
    fn a_flooding_address_loses_only_its_own_connections() {
        for bytes in [0, 100 << 10] {
            let mut pool = PreAuthPool::new(64);
            let now = Instant::now();
            let administrator = insert(&mut pool, 1, now).unwrap();
            pool.charge(administrator, 120 << 10);
            for _ in 0..1000 {
                let id = insert(&mut pool, 2, now).unwrap();
                pool.charge(id, bytes);
                assert!(pool.connections.len() <= 64 && pool.bytes <= 64 * BYTES_PER_CONNECTION);
            }
            assert!(pool.connections.contains_key(&administrator));
        }
    }

    #[test]
    fn many_small_clients_wait_instead_of_evicting_each_other() {
        let mut pool = PreAuthPool::new(64);
        let now = Instant::now();
        let ids: Vec<_> = (0..64).map(|client| insert(&mut pool, client / 8, now).unwrap()).collect();
        assert_eq!(insert(&mut pool, 100, now), Err(now + GRACE_PERIOD));
        pool.remove(ids[63]);
        assert!(insert(&mut pool, 100, now).is_ok());
        assert!(insert(&mut pool, 101, now + GRACE_PERIOD).is_ok());
        assert!(!pool.connections.contains_key(&ids[0]));
    }
}
