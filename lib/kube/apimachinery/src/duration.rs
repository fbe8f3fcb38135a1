//! Durations in Go's format: `1m30s`, `300ms`, `1.5µs`. All flags and configuration fields use this parser.

use std::time::Duration;

use jiff::SignedDuration;

/// An invalid duration, with Go's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// Not a number with a unit, or out of the range of 64 bits of nanoseconds.
    #[error("time: invalid duration {}", quote(.0))]
    Invalid(String),
    /// A number without a unit.
    #[error("time: missing unit in duration {}", quote(.0))]
    NoUnit(String),
    /// A unit that does not exist.
    #[error("time: unknown unit {} in duration {}", quote(.unit), quote(.text))]
    Unit {
        /// The part in the place of a unit.
        unit: String,
        /// The text of the whole duration.
        text: String,
    },
}

/// Quotes like Go's package `time`, which escapes all bytes that are not ASCII.
fn quote(text: &str) -> String {
    let mut out = String::from('"');
    for byte in text.bytes() {
        match byte {
            b'"' | b'\\' => out.extend(['\\', char::from(byte)]),
            b' '..=0x7f => out.push(char::from(byte)),
            _ => out.push_str(&format!("\\x{byte:02x}")),
        }
    }
    out.push('"');
    out
}

/// Units with their length in nanoseconds.
const UNITS: [(&str, u64); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];
/// The absolute value of the smallest duration.
const NANOS_MAX: u64 = 1 << 63;

/// Parses a duration that must not be negative, as in flags and configurations.
///
/// # Errors
/// The text is not a duration, or it is negative.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let signed = parse_signed(text)?;
    Duration::try_from(signed).map_err(|_| DurationError::Invalid(text.to_owned()))
}

/// Parses a duration like Go's `time.ParseDuration`.
///
/// # Errors
/// The text is not a duration.
pub fn parse_signed(text: &str) -> Result<SignedDuration, DurationError> {
    let invalid = || DurationError::Invalid(text.to_owned());
    let negative = text.starts_with('-');
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(SignedDuration::ZERO);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total: u64 = 0;
    while !rest.is_empty() {
        let (whole, after) = digits(rest);
        let (fraction, after) = after.strip_prefix('.').map_or(("", after), digits);
        if whole.is_empty() && fraction.is_empty() {
            return Err(invalid());
        }
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len()));
        if unit.is_empty() {
            return Err(DurationError::NoUnit(text.to_owned()));
        }
        let Some((_, scale)) = UNITS.iter().find(|(name, _)| *name == unit) else {
            return Err(DurationError::Unit { unit: unit.to_owned(), text: text.to_owned() });
        };
        let part = nanos(whole, fraction, *scale).ok_or_else(invalid)?;
        total = total.checked_add(part).filter(|n| *n <= NANOS_MAX).ok_or_else(invalid)?;
        rest = after;
    }
    let signed = if negative { 0_i64.checked_sub_unsigned(total) } else { i64::try_from(total).ok() };
    signed.map(SignedDuration::from_nanos).ok_or_else(invalid)
}

fn digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

/// Multiplies a number by its unit. Fractions use floating point as in Go, so 0.3333333333333333333h is 20m.
fn nanos(whole: &str, fraction: &str, scale: u64) -> Option<u64> {
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let mut part = 0_u64;
    let mut size = 1.0;
    for digit in fraction.bytes().map(|byte| u64::from(byte - b'0')) {
        // Ignores digits that no longer fit.
        let Some(longer) = part.checked_mul(10).and_then(|n| n.checked_add(digit)).filter(|n| *n <= NANOS_MAX) else {
            break;
        };
        part = longer;
        size *= 10.0;
    }
    let below = part as f64 * (scale as f64 / size);
    whole.checked_mul(scale)?.checked_add(below as u64).filter(|n| *n <= NANOS_MAX)
}

/// Formats a duration like Go: hours, minutes and seconds, or a smaller unit below one second.
pub fn to_text(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    if nanos == 0 {
        return "0s".to_owned();
    }
    for (unit, size) in [("ns", 1), ("µs", 1_000), ("ms", 1_000_000)] {
        if nanos < size * 1000 {
            return format!("{}{unit}", decimal(nanos, size));
        }
    }
    let minutes = duration.as_secs() / 60;
    let seconds = nanos % 60_000_000_000;
    let seconds = decimal(seconds, 1_000_000_000);
    match (minutes / 60, minutes % 60) {
        (0, 0) => format!("{seconds}s"),
        (0, minutes) => format!("{minutes}m{seconds}s"),
        (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Formats a fraction without trailing zeros.
fn decimal(number: u128, size: u128) -> String {
    let whole = number / size;
    let rest = number % size;
    if rest == 0 {
        return whole.to_string();
    }
    let places = size.ilog10() as usize;
    format!("{whole}.{}", format!("{rest:0places$}").trim_end_matches('0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_durations() {
        for (text, nanos, back) in [
            ("0", 0, "0s"),
            ("0s", 0, "0s"),
            ("+5s", 5_000_000_000, "5s"),
            ("1m30s", 90_000_000_000, "1m30s"),
            ("2h45m", 9_900_000_000_000, "2h45m0s"),
            ("1.5s", 1_500_000_000, "1.5s"),
            ("300ms", 300_000_000, "300ms"),
            (".5s", 500_000_000, "500ms"),
            ("1.h", 3_600_000_000_000, "1h0m0s"),
            ("1us1ns", 1001, "1.001µs"),
            ("1h0.001s", 3_600_001_000_000, "1h0m0.001s"),
            ("0.0000000019s", 1, "1ns"),
            ("0.3333333333333333333h", 1_200_000_000_000, "20m0s"),
            ("0.830103483285477580700h", 2_988_372_539_827, "49m48.372539827s"),
            ("9223372036854775807ns", 9_223_372_036_854_775_807, "2562047h47m16.854775807s"),
        ] {
            let read = parse(text);
            assert_eq!(read, Ok(Duration::from_nanos(nanos)), "{text}");
            assert_eq!(read.map(to_text).as_deref(), Ok(back), "{text}");
        }
    }

    #[test]
    fn invalid_durations() {
        for (text, want) in [
            ("", "time: invalid duration \"\""),
            ("s", "time: invalid duration \"s\""),
            (".s", "time: invalid duration \".s\""),
            ("-1s", "time: invalid duration \"-1s\""),
            ("5", "time: missing unit in duration \"5\""),
            ("1x", "time: unknown unit \"x\" in duration \"1x\""),
            ("1m 2s", "time: unknown unit \"m \" in duration \"1m 2s\""),
            ("3000000h", "time: invalid duration \"3000000h\""),
            ("99999999999999999999s", "time: invalid duration \"99999999999999999999s\""),
            ("9223372036854775808ns", "time: invalid duration \"9223372036854775808ns\""),
            ("1µx", r#"time: unknown unit "\xc2\xb5x" in duration "1\xc2\xb5x""#),
        ] {
            assert_eq!(parse(text).map_err(|e| e.to_string()), Err(want.to_owned()), "{text}");
        }
    }

    #[test]
    fn negative_durations() {
        for (text, nanos) in [("-1.5s", -1_500_000_000), ("-0", 0), ("-9223372036854775808ns", i64::MIN), ("+1ns", 1)] {
            assert_eq!(parse_signed(text), Ok(SignedDuration::from_nanos(nanos)), "{text}");
        }
    }
}
