//! Tracks the unauthenticated connections of a listener, and picks one to evict when they exceed the limits.
//!
//! A full pool never rejects a new connection, because that could lock the administrator out. Instead it evicts a
//! connection of the source address that uses the most connections or bytes, so a client that floods the port loses its
//! own connections first. This module does no I/O and reads no clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::AbortHandle;

/// The pool's byte limit is this value times its capacity. A TLS handshake and one request take about 8 KiB.
const BYTES_PER_CONNECTION: usize = 16 << 10;
/// The [`GRACE_PERIOD`] protects only the connections of an address that has at most this many in the pool. All
/// services of a node together need fewer connections than this.
const FAIR_SHARE: usize = 16;
/// How long a new connection is safe from eviction. Without this, thousands of nodes that connect at once would abort
/// each other's handshakes.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// A connection whose client has not authenticated yet.
#[derive(Debug)]
struct Connection {
    source: IpAddr,
    accepted_at: Instant,
    bytes: usize,
    /// Aborts the connection when it is evicted.
    abort_handle: AbortHandle,
}

#[derive(Debug)]
pub(super) struct PreAuthPool {
    /// The maximum number of connections.
    capacity: usize,
    /// The connections by ID. IDs increase, so the oldest connection comes first.
    connections: BTreeMap<u64, Connection>,
    last_id: u64,
    bytes: usize,
}

impl PreAuthPool {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, connections: BTreeMap::new(), last_id: 0, bytes: 0 }
    }

    /// Adds a connection and returns its ID, evicting another connection if the pool is full.
    ///
    /// If the connection to evict is still in its grace period, adds nothing and returns the time at which to retry.
    pub(super) fn insert(&mut self, source: IpAddr, handle: &AbortHandle, now: Instant) -> Result<u64, Instant> {
        // With a cost of 1 for each connection, the total cost of an address is its number of connections.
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
        let connection = Connection { source, accepted_at: now, bytes: 0, abort_handle: handle.clone() };
        self.connections.insert(self.last_id, connection);
        Ok(self.last_id)
    }

    /// Adds `bytes` to a connection's usage, and evicts connections until the pool is within its byte limit.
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
        if let Some(connection) = self.connections.remove(&id) {
            self.bytes -= connection.bytes;
        }
    }

    fn evict(&mut self, id: u64) {
        self.connections[&id].abort_handle.abort();
        self.remove(id);
    }

    /// Finds the source address with the highest total `cost`, and picks its most costly connection, or the oldest in
    /// case of a tie. Returns the ID of that connection and the total cost of its address.
    fn eviction_candidate(&self, cost: impl Fn(&Connection) -> usize) -> Option<(u64, usize)> {
        let mut totals = HashMap::<IpAddr, usize>::new();
        for connection in self.connections.values() {
            *totals.entry(connection.source).or_default() += cost(connection);
        }
        let (id, connection) = self.connections.iter().max_by_key(|(id, connection)| {
            let cost_of_address = totals[&connection.source];
            let age = Reverse(**id);
            (cost_of_address, cost(connection), age)
        })?;
        Some((*id, totals[&connection.source]))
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
        // In the first round, the flood exceeds the limit of 64 connections. In the second round, ten connections of
        // 100 KiB and the administrator's 120 KiB exceed the limit on bytes, which is 64 * 16 KiB = 1,024 KiB.
        for bytes in [0, 100 << 10] {
            let mut pool = PreAuthPool::new(64);
            let now = Instant::now();
            // The administrator's connection is the oldest and the largest, but its address uses less in total.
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
        // Eight addresses with eight connections each fill the pool. Each address is within `FAIR_SHARE`.
        let ids: Vec<_> = (0..64).map(|client| insert(&mut pool, client / 8, now).unwrap()).collect();
        assert_eq!(insert(&mut pool, 100, now), Err(now + GRACE_PERIOD));
        // A free place admits the new client at once.
        pool.remove(ids[63]);
        assert!(insert(&mut pool, 100, now).is_ok());
        // The pool is full again. After the grace period, the oldest connection is evicted.
        assert!(insert(&mut pool, 101, now + GRACE_PERIOD).is_ok());
        assert!(!pool.connections.contains_key(&ids[0]));
    }
}
