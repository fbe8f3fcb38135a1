//! Work estimation, following upstream: a list costs seats for the bytes it loads, a write for the watchers it
//! notifies.

use crate::storage::Stats;
use std::time::Duration;

/// A list takes one seat per this many bytes.
const BYTES_PER_SEAT: u64 = 100_000;
/// Cap on the bytes charged for a list from the watch cache, which is streamed.
const MAX_STREAMED_BYTES: u64 = 1_000_000;
const MAX_LIST_SEATS: u32 = 100;
const MAX_WRITE_SEATS: u32 = 10;
/// A write takes one seat per this many watchers; fewer are free.
const WATCHERS_PER_SEAT: usize = 10;
/// Estimated time to notify one seat's worth of watchers.
const EVENT_LATENCY: Duration = Duration::from_millis(5);
/// Largest fraction of a level's seats that one request may take.
const MAX_SEATS_FRACTION: f64 = 0.15;

/// The properties of a request that determine its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Plain,
    /// A list, or a watch with initial events.
    List {
        stats: Stats,
        /// Page size; 0 means no limit.
        limit: u64,
        /// Selects one object by name.
        single: bool,
        /// Has a label or field selector.
        selective: bool,
        /// Served from the watch cache.
        cached: bool,
    },
    /// A write that notifies this many watchers.
    Write(usize),
}

/// The cost of a request: at least one seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkEstimate {
    pub seats: u32,
    /// Time for which the seats stay occupied after the response.
    pub additional_latency: Duration,
}

impl Work {
    /// Estimates the cost, capped at `max_seats`.
    pub fn estimate(self, max_seats: u32) -> WorkEstimate {
        match self {
            Work::Plain => WorkEstimate { seats: 1, additional_latency: Duration::ZERO },
            Work::List { stats, limit, single, selective, cached } => {
                let limited = if limit > 0 { limit.min(stats.count) } else { stats.count };
                let loaded = match (single, cached, selective) {
                    (true, ..) => 1,
                    (_, false, true) => limited.max(stats.count / 2),
                    _ => limited,
                };
                let bytes = loaded * stats.bytes.checked_div(stats.count).unwrap_or(0);
                let bytes = if cached { bytes.min(MAX_STREAMED_BYTES) } else { bytes };
                let seats = u32::try_from(bytes.div_ceil(BYTES_PER_SEAT)).unwrap_or(u32::MAX);
                WorkEstimate {
                    seats: seats.clamp(1, max_seats.min(MAX_LIST_SEATS)),
                    additional_latency: Duration::ZERO,
                }
            }
            Work::Write(watchers) if watchers >= WATCHERS_PER_SEAT => {
                let needed = u32::try_from(watchers.div_ceil(WATCHERS_PER_SEAT)).unwrap_or(u32::MAX);
                let seats = needed.clamp(1, max_seats.min(MAX_WRITE_SEATS));
                // The same work on fewer seats takes longer.
                WorkEstimate { seats, additional_latency: EVENT_LATENCY.mul_f64(f64::from(needed) / f64::from(seats)) }
            }
            Work::Write(_) => WorkEstimate { seats: 1, additional_latency: Duration::ZERO },
        }
    }
}

/// Returns the per-request seat limit for a level's nominal concurrency.
pub fn max_seats(nominal: u32) -> u32 {
    ((f64::from(nominal) * MAX_SEATS_FRACTION).ceil() as u32).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_seats_scale_with_objects_loaded() {
        let of = |count, bytes| Stats { count, bytes };
        // stats, limit, single, selective, cached, seats
        let table = [
            (of(0, 0), 0, false, false, true, 1),
            (of(100, 100_000), 0, false, false, true, 1),
            (of(200, 200_000), 0, false, false, true, 2),
            (of(5000, 50_000_000), 0, false, false, true, 10),
            (of(5000, 50_000_000), 20, false, false, true, 2),
            (of(5000, 50_000_000), 0, true, false, true, 1),
            (of(5000, 50_000_000), 0, false, false, false, 100),
            (of(5000, 50_000_000), 100, false, false, false, 10),
            (of(500, 5_000_000), 100, false, true, false, 25),
        ];
        for (stats, limit, single, selective, cached, want) in table {
            let work = Work::List { stats, limit, single, selective, cached };
            assert_eq!(
                work.estimate(1000),
                WorkEstimate { seats: want, additional_latency: Duration::ZERO },
                "{work:?}"
            );
        }
        let all = Work::List { stats: of(5000, 50_000_000), limit: 0, single: false, selective: false, cached: false };
        assert_eq!(all.estimate(37).seats, 37, "the level's own bound");
    }

    #[test]
    fn write_final_seats_scale_with_watchers() {
        for (watchers, max_seats, seats, additional_latency) in [
            (0, 10, 1, 0),
            (9, 10, 1, 0),
            (10, 10, 1, 5),
            (11, 10, 2, 5),
            (100, 100, 10, 5),
            (500, 100, 10, 25),
            (100, 4, 4, 12),
        ] {
            let width = Work::Write(watchers).estimate(max_seats);
            assert_eq!(
                (width.seats, width.additional_latency.as_millis()),
                (seats, additional_latency),
                "{watchers} {max_seats}"
            );
        }
        for (nominal, want) in [(0, 1), (13, 2), (245, 37)] {
            assert_eq!(super::max_seats(nominal), want, "{nominal}");
        }
    }
}
