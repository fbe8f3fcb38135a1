//! The replies of upstream servers, by question. Pure.
//!
//! Entries live in two generations. When the young one is full it replaces the old one, and an old entry that is used
//! becomes young again. That bounds the memory and approximates LRU with one lookup for a hit.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::wire::Reply;

/// Larger replies are not kept, or a few of them would displace everything else.
const REPLY_BYTES_MAX: usize = 16 << 10;
/// An estimate of an entry's share of its table and of the allocator's rounding.
const ENTRY_BYTES: usize = 160;
const SUCCESS_TTL_MAX: u32 = 300;
/// Short, because names are often asked for just before they are created.
const DENIAL_TTL_MAX: u32 = 30;
/// The time for which a failed question is not asked again (RFC 9520).
const FAILURE_TTL: Duration = Duration::from_secs(2);
/// The time after its expiry for which a reply may be served stale. This and the next two values follow RFC 8767.
const STALE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The time after a failure in which clients get the stale reply without waiting for another attempt.
const FAILURE_RECHECK: Duration = Duration::from_secs(30);
pub const STALE_TTL: u32 = 30;

#[derive(Debug, Default)]
pub struct Cache {
    young: HashMap<Box<[u8]>, Entry>,
    old: HashMap<Box<[u8]>, Entry>,
    young_bytes: usize,
    /// The numbers of evicted entries: successes, then denials.
    pub evictions: [u64; 2],
}

#[derive(Debug)]
struct Entry {
    reply: Arc<Reply>,
    expires: Instant,
    /// The time until which a lookup is a hit. Later than `expires` after a failure.
    served_until: Instant,
    /// The time from which a hit starts a refresh; `None` while one runs.
    refresh_at: Option<Instant>,
}

#[derive(Debug, PartialEq)]
pub enum CacheLookup {
    /// A reply to give at once, with the seconds that it has left; `None` if it is stale.
    Hit { reply: Arc<Reply>, ttl: Option<u32>, refresh: bool },
    /// The servers must be asked. The stale reply, if any, is for the case that they fail.
    Miss(Option<Arc<Reply>>),
}

/// Returns the seconds for which this server and its clients keep a reply.
pub fn lifetime(reply: &Reply) -> u32 {
    reply.ttl.min(if reply.is_denial { DENIAL_TTL_MAX } else { SUCCESS_TTL_MAX })
}

impl Entry {
    fn can_serve_stale(&self, now: Instant) -> bool {
        !self.reply.is_failure() && now < self.expires + STALE_MAX
    }

    fn lookup(&mut self, now: Instant) -> CacheLookup {
        if now >= self.served_until {
            return CacheLookup::Miss(self.can_serve_stale(now).then(|| Arc::clone(&self.reply)));
        }
        let ttl = self.expires.checked_duration_since(now).map(|left| left.as_secs() as u32);
        let refresh = self.refresh_at.take_if(|at| now >= *at).is_some();
        CacheLookup::Hit { reply: Arc::clone(&self.reply), ttl, refresh }
    }
}

impl Cache {
    pub fn get(&mut self, key: &[u8], now: Instant) -> CacheLookup {
        if let Some(entry) = self.young.get_mut(key) {
            return entry.lookup(now);
        }
        let Some(mut entry) = self.old.remove(key) else { return CacheLookup::Miss(None) };
        let found = entry.lookup(now);
        self.put(key, entry);
        found
    }

    /// Records the outcome of asking the servers.
    pub fn insert(&mut self, key: &[u8], reply: Arc<Reply>, now: Instant) {
        let earlier = self.take(key);
        let lifetime = Duration::from_secs(lifetime(&reply).into());
        let entry = match earlier.filter(|earlier| earlier.can_serve_stale(now)) {
            Some(earlier) if reply.is_failure() => {
                let served_until = earlier.expires.max(now + FAILURE_RECHECK);
                Entry { served_until, refresh_at: Some(now + FAILURE_TTL), ..earlier }
            }
            None if reply.is_failure() => {
                Entry { reply, expires: now + FAILURE_TTL, served_until: now + FAILURE_TTL, refresh_at: None }
            }
            _ if lifetime.is_zero() || reply.is_truncated || reply.size() > REPLY_BYTES_MAX => return,
            // Prefetches in the last tenth of the TTL, so that clients of a popular name never wait.
            _ => {
                let expires = now + lifetime;
                let refresh_at = Some(now + lifetime * 9 / 10);
                Entry { reply, expires, served_until: expires, refresh_at }
            }
        };
        self.put(key, entry);
    }

    pub fn clear(&mut self) {
        *self = Cache { evictions: self.evictions, ..Cache::default() };
    }

    /// Counts the successes and the denials.
    pub fn entries(&self) -> [u64; 2] {
        count(self.young.values().chain(self.old.values()))
    }

    fn take(&mut self, key: &[u8]) -> Option<Entry> {
        let young = self.young.remove(key).inspect(|entry| self.young_bytes -= size(key, entry));
        young.or_else(|| self.old.remove(key))
    }

    /// Adds an entry whose key is in neither generation.
    fn put(&mut self, key: &[u8], entry: Entry) {
        let size = size(key, &entry);
        if self.young_bytes + size > node_services::sizing::current("cluster-dns").cache / 2 {
            let [successes, denials] = count(self.old.values());
            self.evictions = [self.evictions[0] + successes, self.evictions[1] + denials];
            self.old.clear();
            std::mem::swap(&mut self.young, &mut self.old);
            self.young_bytes = 0;
        }
        self.young_bytes += size;
        self.young.insert(key.into(), entry);
    }
}

fn size(key: &[u8], entry: &Entry) -> usize {
    ENTRY_BYTES + key.len() + entry.reply.size()
}

fn count<'a>(entries: impl Iterator<Item = &'a Entry>) -> [u64; 2] {
    let mut counts = [0; 2];
    entries.for_each(|entry| counts[usize::from(entry.reply.is_denial)] += 1);
    counts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Rcode;

    fn reply(ttl: u32, is_denial: bool) -> Arc<Reply> {
        let mut reply = Reply::failure();
        (reply.rcode, reply.ttl, reply.is_denial) = (Rcode::NoError, ttl, is_denial);
        Arc::new(reply)
    }

    /// Plays steps at their seconds: `+TTL` stores a success, `-TTL` a denial and `!` a failure; any other is the
    /// expected result of a lookup.
    fn play(steps: &[(u64, &str)]) {
        let mut cache = Cache::default();
        let start = Instant::now();
        for (second, step) in steps {
            let now = start + Duration::from_secs(*second);
            match step.split_at(1) {
                ("!", _) => cache.insert(b"a", Arc::new(Reply::failure()), now),
                (sign @ ("+" | "-"), ttl) => cache.insert(b"a", reply(ttl.parse().unwrap(), sign == "-"), now),
                _ => {
                    let found = match cache.get(b"a", now) {
                        CacheLookup::Hit { reply, .. } if reply.is_failure() => "failure".to_owned(),
                        CacheLookup::Hit { ttl, refresh, .. } => {
                            let left = ttl.map_or("stale".to_owned(), |ttl| ttl.to_string());
                            left + if refresh { ", refresh" } else { "" }
                        }
                        CacheLookup::Miss(stale) => stale.map_or("miss", |_| "expired").to_owned(),
                    };
                    assert_eq!(found, *step, "at {second} of {steps:?}");
                }
            }
        }
    }

    #[test]
    fn entries_count_down_and_are_fetched_ahead_once() {
        play(&[(0, "miss"), (0, "+100"), (1, "99"), (89, "11"), (90, "10, refresh"), (91, "9"), (100, "expired")]);
        play(&[(0, "+100"), (95, "5, refresh"), (96, "+100"), (100, "96")]);
    }

    #[test]
    fn lifetimes_are_capped() {
        play(&[(0, "+86400"), (0, "300"), (1, "-3600"), (1, "30"), (2, "+0"), (2, "miss")]);
    }

    #[test]
    fn a_stale_reply_stands_in_for_a_day() {
        play(&[(0, "+10"), (20, "expired"), (20, "!"), (21, "stale"), (22, "stale, refresh"), (23, "stale")]);
        play(&[(0, "+10"), (20, "!"), (50, "expired"), (86_409, "expired"), (86_410, "miss")]);
        play(&[(0, "+10"), (20, "!"), (22, "+10"), (23, "9")]);
        play(&[(0, "+100"), (90, "10, refresh"), (91, "!"), (92, "8"), (93, "7, refresh")]);
    }

    #[test]
    fn a_failure_is_remembered_briefly() {
        play(&[(0, "!"), (1, "failure"), (2, "miss")]);
    }

    #[test]
    fn a_flood_of_names_neither_grows_it_nor_displaces_a_name_in_use() {
        let mut cache = Cache::default();
        let now = Instant::now();
        cache.insert(b"used", reply(100, false), now);
        cache.insert(b"unused", reply(100, false), now);
        for number in 0..20_000_u32 {
            cache.insert(&number.to_be_bytes(), reply(100, true), now);
            assert!(number % 1000 != 0 || matches!(cache.get(b"used", now), CacheLookup::Hit { .. }));
        }
        let bytes: usize = cache.young.iter().chain(&cache.old).map(|(key, entry)| size(key, entry)).sum();
        assert!(bytes <= 1 << 20, "{bytes}");
        assert_eq!((cache.entries()[0], cache.evictions[0], cache.entries()[1] + cache.evictions[1]), (1, 1, 20_000));
    }
}
