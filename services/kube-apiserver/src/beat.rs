//! Instants at which work that can wait is done together. Not in upstream.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A series of instants for each period. That of a period has all instants of its multiples.
#[derive(Clone, Copy, Debug, Default)]
pub struct Beat {
    offset_millis: u32,
}

impl Beat {
    /// Returns the beat of a node. Those of different nodes are spread evenly over any period.
    pub fn of(node: &str) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Beat { offset_millis: (HASHER.hash_one(node) >> 32) as u32 }
    }

    /// Returns the first instant after now, which is at most `period` away.
    pub fn next(self, period: Duration) -> Instant {
        let elapsed = EPOCH.elapsed();
        *EPOCH + self.after(elapsed, period)
    }

    fn after(self, elapsed: Duration, period: Duration) -> Duration {
        let shifted = elapsed + Duration::from_millis(self.offset_millis.into());
        elapsed + period - Duration::from_nanos_u128(shifted.as_nanos() % period.as_nanos())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_of_one_period_wait_for_the_same_instant() {
        let end = |micros| Beat::default().after(Duration::from_micros(micros), Duration::from_millis(50)).as_micros();
        assert_eq!([0, 1, 49_999, 50_000].map(end), [50_000, 50_000, 50_000, 100_000]);
    }

    #[test]
    fn nodes_are_spread_and_the_periods_of_one_coincide() {
        let mut by_second = [0; 5];
        for beat in (0..5000).map(|number| Beat::of(&format!("node-{number}"))) {
            let short = Duration::from_secs(5);
            by_second[usize::try_from(beat.after(Duration::ZERO, short).as_secs()).unwrap().min(4)] += 1;
            let long = beat.after(Duration::from_secs(99), 12 * short);
            assert_eq!(beat.after(long - Duration::from_millis(1), short / 64), long);
        }
        assert!(by_second.iter().all(|count| (500..1500).contains(count)), "{by_second:?}");
    }
}
