//! Converts the timestamps of log lines between RFC 3339 and nanoseconds since the Unix epoch.

use std::io::Write as _;
use std::time::SystemTime;

use jiff::Timestamp;

pub const SECOND: i64 = 1_000_000_000;
/// The length of a timestamp without its fraction and time zone.
const WHOLE_SECONDS_LENGTH: usize = "2026-01-02T03:04:05".len();

pub fn nanos(time: SystemTime) -> i64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos().try_into().unwrap_or(i64::MAX))
}

pub fn now() -> i64 {
    nanos(SystemTime::now())
}

/// Parses and formats timestamps. Consecutive lines mostly fall into the same second, so the codec caches the last
/// second and its text, and converts only the fraction.
#[derive(Debug, Default)]
pub struct TimestampCodec {
    second: i64,
    text: Vec<u8>,
}

impl TimestampCodec {
    pub fn parse(&mut self, text: &[u8]) -> Option<i64> {
        let (whole, rest) = text.split_at_checked(WHOLE_SECONDS_LENGTH)?;
        let fraction = fraction(rest);
        if let Some(fraction) = fraction
            && whole == self.text
        {
            return (self.second * SECOND).checked_add(fraction);
        }
        let time: Timestamp = str::from_utf8(text).ok()?.parse().ok()?;
        let time = i64::try_from(time.as_nanosecond()).ok().filter(|time| *time >= 0)?;
        // Cache only times that end in a fraction and `Z`. The cached text omits the time zone, so it must be in UTC.
        if fraction.is_some() {
            self.second = time / SECOND;
            whole.clone_into(&mut self.text);
        }
        Some(time)
    }

    /// Appends a time in UTC, with `digits` decimal places. At most nine are possible.
    pub fn write(&mut self, time: i64, digits: usize, out: &mut Vec<u8>) {
        let second = time.div_euclid(SECOND);
        if second != self.second || self.text.is_empty() {
            self.second = second;
            self.text.clear();
            let _ = write!(self.text, "{}", Timestamp::from_second(second).unwrap_or_default().strftime("%FT%T"));
        }
        let mut fraction = *b".000000000";
        let mut rest = time.rem_euclid(SECOND);
        for digit in fraction[1..].iter_mut().rev() {
            *digit += (rest % 10) as u8;
            rest /= 10;
        }
        out.extend_from_slice(&self.text);
        out.extend_from_slice(&fraction[..=digits]);
        out.push(b'Z');
    }
}

/// Parses the end of a UTC timestamp, such as `.123Z`, into nanoseconds. Returns `None` for any other form.
fn fraction(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b".")?.strip_suffix(b"Z")?;
    if !(1..=9).contains(&digits.len()) {
        return None;
    }
    let mut value = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        value = value * 10 + i64::from(digit - b'0');
    }
    Some(value * 10_i64.pow(9 - digits.len() as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_and_written() {
        let mut timestamps = TimestampCodec::default();
        for (text, want) in [
            ("1970-01-01T00:01:00.5Z", Some(60_500_000_000)),
            ("1970-01-01T00:01:00.000000007Z", Some(60_000_000_007)),
            ("1970-01-01T00:01:00Z", Some(60 * SECOND)),
            // A time with an offset must neither use nor change the cached second.
            ("1970-01-01T00:01:00.5-00:01", Some(120_500_000_000)),
            ("1970-01-01T00:01:00.25Z", Some(60_250_000_000)),
            ("1970-01-01T00:01:00.xZ", None),
            // This time overflows 64 bits of nanoseconds.
            ("9999-01-01T00:01:00.5Z", None),
            ("soon", None),
        ] {
            assert_eq!(timestamps.parse(text.as_bytes()), want, "{text}");
        }
        // The first time is written with six decimal places, and the second with nine.
        let mut out = Vec::new();
        TimestampCodec::default().write(123_456_789, 6, &mut out);
        timestamps.write(61_000_000_007, 9, &mut out);
        assert_eq!(out, b"1970-01-01T00:00:00.123456Z1970-01-01T00:01:01.000000007Z");
    }
}
