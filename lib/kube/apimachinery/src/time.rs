//! Times in the API's formats: RFC 3339 in UTC, with seconds ("Time") or microseconds ("MicroTime").

use jiff::Timestamp;
use jiff::tz::TimeZone;

pub use crate::rfc3339::{TimeError, parse_rfc3339, parse_rfc3339_micro};

/// An invalid time zone, with Go's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocationError {
    /// The name could refer to a file outside of the time zone database.
    #[error("time: invalid location name")]
    Invalid,
    /// The time zone does not exist.
    #[error("unknown time zone {0}")]
    Unknown(String),
}

/// Finds a time zone like Go's `time.LoadLocation`: names are case-sensitive. An empty name and `Local` are UTC.
///
/// # Errors
/// The name is invalid or unknown.
pub fn load_location(name: &str) -> Result<TimeZone, LocationError> {
    if matches!(name, "" | "UTC" | "Local") {
        return Ok(TimeZone::UTC);
    }
    if name.starts_with(['/', '\\']) || name.split(['/', '\\']).any(|part| part == "..") {
        return Err(LocationError::Invalid);
    }
    let zone = TimeZone::get(name).ok().filter(|zone| zone.iana_name() == Some(name));
    zone.ok_or_else(|| LocationError::Unknown(name.to_owned()))
}

/// Formats the current time with seconds: `2026-01-02T03:04:05Z`.
pub fn now_rfc3339() -> String {
    rfc3339(Timestamp::now())
}

/// Formats the current time with microseconds: `2026-01-02T03:04:05.000006Z`.
pub fn now_rfc3339_micro() -> String {
    rfc3339_micro(Timestamp::now())
}

/// Formats a time with seconds. Fractions are truncated.
pub fn rfc3339(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a time with microseconds, always with six digits.
pub fn rfc3339_micro(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms() {
        let cases = [
            ("2026-01-02T03:04:05Z", Some(("2026-01-02T03:04:05Z", "2026-01-02T03:04:05.000000Z"))),
            ("2026-01-02T03:04:05.1234567Z", Some(("2026-01-02T03:04:05Z", "2026-01-02T03:04:05.123456Z"))),
            ("2026-01-02T03:04:05+02:00", Some(("2026-01-02T01:04:05Z", "2026-01-02T01:04:05.000000Z"))),
            ("", None),
            ("2026-01-02", None),
            ("2026-01-02 03:04:05Z", None),
            ("2026-01-02T03:04:05", None),
            ("2026-01-02T03:04:05.Z", None),
            ("2026-13-02T03:04:05Z", None),
            ("2026-12-31T23:59:60Z", None),
        ];
        for (text, want) in cases {
            let got = parse_rfc3339(text).ok().map(|t| (rfc3339(t), rfc3339_micro(t)));
            assert_eq!(got.as_ref().map(|(a, b)| (a.as_str(), b.as_str())), want, "{text}");
        }
    }
}
