//! Arithmetic on API timestamps. Plans receive `now` as an argument and never read the clock.

use std::time::Duration;

use jiff::Timestamp;

/// Parses an RFC 3339 timestamp, with or without fractional seconds.
pub fn parse(text: &str) -> Option<Timestamp> {
    apimachinery::time::parse_rfc3339(text).ok()
}

/// Adds seconds to a timestamp. Saturates on overflow.
pub fn plus(time: Timestamp, seconds: i64) -> Timestamp {
    let limit = if seconds < 0 { Timestamp::MIN } else { Timestamp::MAX };
    time.checked_add(jiff::SignedDuration::from_secs(seconds)).unwrap_or(limit)
}

/// Returns the time from `now` until `then`, or zero if it has passed.
pub fn until(now: Timestamp, then: Timestamp) -> Duration {
    Duration::try_from(then.duration_since(now)).unwrap_or(Duration::ZERO)
}

/// Converts a duration to whole seconds, the unit of API fields.
pub fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_offsets_saturate_in_their_direction() {
        let now = parse("2026-01-02T00:00:00.5Z").unwrap();
        assert_eq!([plus(now, -i64::MAX), plus(now, i64::MAX)], [Timestamp::MIN, Timestamp::MAX]);
    }
}
