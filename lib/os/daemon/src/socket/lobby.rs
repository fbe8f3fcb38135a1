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
const BYTES_PER_PLACE: usize = 16 << 10;
/// The places that an address may hold and still get [`GRACE`]. All services of a node together need fewer.
const FAIR_SHARE: usize = 16;
/// Without it, thousands of nodes that connect at once would break off each other's handshakes.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Stranger {
    source: IpAddr,
    since: Instant,
    bytes: usize,
    evicted: AbortHandle,
}

#[derive(Debug)]
pub(super) struct Lobby {
    places: usize,
    /// By their numbers, which rise.
    strangers: BTreeMap<u64, Stranger>,
    last_number: u64,
    bytes: usize,
}

impl Lobby {
    pub(super) fn new(places: usize) -> Self {
        Self { places, strangers: BTreeMap::new(), last_number: 0, bytes: 0 }
    }

    /// Returns the newcomer's number, or else the time at which a place can be freed.
    pub(super) fn enter(&mut self, source: IpAddr, evicted: &AbortHandle, now: Instant) -> Result<u64, Instant> {
        if self.strangers.len() >= self.places
            && let Some((number, held)) = self.greediest(|_| 1)
        {
            let due = self.strangers[&number].since + GRACE;
            if held <= FAIR_SHARE && now < due {
                return Err(due);
            }
            self.evict(number);
        }
        self.last_number += 1;
        self.strangers.insert(self.last_number, Stranger { source, since: now, bytes: 0, evicted: evicted.clone() });
        Ok(self.last_number)
    }

    pub(super) fn charge(&mut self, number: u64, bytes: usize) {
        let Some(stranger) = self.strangers.get_mut(&number) else { return };
        stranger.bytes += bytes;
        self.bytes += bytes;
        while self.bytes > self.places * BYTES_PER_PLACE
            && let Some((number, _)) = self.greediest(|stranger| stranger.bytes)
        {
            self.evict(number);
        }
    }

    pub(super) fn leave(&mut self, number: u64) {
        self.bytes -= self.strangers.remove(&number).map_or(0, |stranger| stranger.bytes);
    }

    fn evict(&mut self, number: u64) {
        self.strangers[&number].evicted.abort();
        self.leave(number);
    }

    /// Returns the costliest stranger of the costliest address, the oldest among equals, and that address's total.
    fn greediest(&self, cost: impl Fn(&Stranger) -> usize) -> Option<(u64, usize)> {
        let mut totals = HashMap::<IpAddr, usize>::new();
        for stranger in self.strangers.values() {
            *totals.entry(stranger.source).or_default() += cost(stranger);
        }
        let ranks = self.strangers.iter().map(|(number, one)| (totals[&one.source], cost(one), Reverse(*number)));
        ranks.max().map(|(total, _, Reverse(number))| (number, total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enter(lobby: &mut Lobby, host: u8, now: Instant) -> Result<u64, Instant> {
        lobby.enter(IpAddr::from([192, 0, 2, host]), &AbortHandle::default(), now)
    }

    #[test]
    fn a_flood_displaces_only_itself() {
        for bytes in [0, 100 << 10] {
            let mut lobby = Lobby::new(64);
            let now = Instant::now();
            let owner = enter(&mut lobby, 1, now).unwrap();
            lobby.charge(owner, 120 << 10);
            for _ in 0..1000 {
                let number = enter(&mut lobby, 2, now).unwrap();
                lobby.charge(number, bytes);
                assert!(lobby.strangers.len() <= 64 && lobby.bytes <= 64 * BYTES_PER_PLACE);
            }
            assert!(lobby.strangers.contains_key(&owner));
        }
    }

    #[test]
    fn a_crowd_of_nodes_takes_turns() {
        let mut lobby = Lobby::new(64);
        let now = Instant::now();
        let numbers: Vec<_> = (0..64).map(|client| enter(&mut lobby, client / 8, now).unwrap()).collect();
        assert_eq!(enter(&mut lobby, 100, now), Err(now + GRACE));
        lobby.leave(numbers[63]);
        assert!(enter(&mut lobby, 100, now).is_ok());
        assert!(enter(&mut lobby, 101, now + GRACE).is_ok());
        assert!(!lobby.strangers.contains_key(&numbers[0]));
    }
}
