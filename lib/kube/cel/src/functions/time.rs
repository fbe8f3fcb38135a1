//! Durations and timestamps. Calendar functions use UTC unless they are given a time zone.

use apimachinery::duration::parse_signed;
use apimachinery::time::{load_location, parse_rfc3339};
use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::CostClass::Unit;
use super::conversions::{identity, parsed};
use super::{EvalResult, Row, fail, no_such_overload, operators};
use crate::error::RunError;
use crate::value::Value;

/// The start of the year 1, in seconds since the epoch.
const EARLIEST: i64 = -62_135_596_800;

pub const ROWS: &[Row] = &[
    ("duration(duration): duration", Unit, identity),
    ("duration(string): duration", Unit, |v| {
        parsed(parse_signed(v[0].text()?).ok().map(Value::Duration), "google.protobuf.Duration")
    }),
    ("timestamp(timestamp): timestamp", Unit, identity),
    ("timestamp(string): timestamp", Unit, |v| match parse_rfc3339(v[0].text()?) {
        Ok(time) => timestamp(Some(time)),
        // The range of `Timestamp` ends a day before that of CEL, whose end is a common way to say "never".
        Err(_) if v[0].text()?.starts_with("9999-12-31T") => timestamp(Some(Timestamp::MAX)),
        Err(_) => parsed(None, "google.protobuf.Timestamp"),
    }),
    ("timestamp(int): timestamp", Unit, |v| timestamp(Timestamp::from_second(v[0].int()?).ok())),
    ("duration.getHours(): int", Unit, |v| length(v, 3_600_000)),
    ("duration.getMinutes(): int", Unit, |v| length(v, 60_000)),
    ("duration.getSeconds(): int", Unit, |v| length(v, 1000)),
    ("duration.getMilliseconds(): int", Unit, |v| length(v, 1)),
    ("timestamp.getFullYear(): int", Unit, |v| calendar(v, DateTime::year)),
    ("timestamp.getFullYear(string): int", Unit, |v| calendar(v, DateTime::year)),
    ("timestamp.getMonth(): int", Unit, |v| calendar(v, |t| (t.month() - 1).into())),
    ("timestamp.getMonth(string): int", Unit, |v| calendar(v, |t| (t.month() - 1).into())),
    ("timestamp.getDate(): int", Unit, |v| calendar(v, |t| t.day().into())),
    ("timestamp.getDate(string): int", Unit, |v| calendar(v, |t| t.day().into())),
    ("timestamp.getDayOfMonth(): int", Unit, |v| calendar(v, |t| (t.day() - 1).into())),
    ("timestamp.getDayOfMonth(string): int", Unit, |v| calendar(v, |t| (t.day() - 1).into())),
    ("timestamp.getDayOfWeek(): int", Unit, |v| calendar(v, |t| t.weekday().to_sunday_zero_offset().into())),
    ("timestamp.getDayOfWeek(string): int", Unit, |v| calendar(v, |t| t.weekday().to_sunday_zero_offset().into())),
    ("timestamp.getDayOfYear(): int", Unit, |v| calendar(v, |t| t.day_of_year() - 1)),
    ("timestamp.getDayOfYear(string): int", Unit, |v| calendar(v, |t| t.day_of_year() - 1)),
    ("timestamp.getHours(): int", Unit, |v| calendar(v, |t| t.hour().into())),
    ("timestamp.getHours(string): int", Unit, |v| calendar(v, |t| t.hour().into())),
    ("timestamp.getMinutes(): int", Unit, |v| calendar(v, |t| t.minute().into())),
    ("timestamp.getMinutes(string): int", Unit, |v| calendar(v, |t| t.minute().into())),
    ("timestamp.getSeconds(): int", Unit, |v| calendar(v, |t| t.second().into())),
    ("timestamp.getSeconds(string): int", Unit, |v| calendar(v, |t| t.second().into())),
    ("timestamp.getMilliseconds(): int", Unit, |v| calendar(v, DateTime::millisecond)),
    ("timestamp.getMilliseconds(string): int", Unit, |v| calendar(v, DateTime::millisecond)),
];

/// Returns a computed duration, if its nanoseconds fit into an integer.
pub fn duration<'a>(duration: Option<SignedDuration>) -> EvalResult<'a> {
    let valid = duration.filter(|duration| i64::try_from(duration.as_nanos()).is_ok());
    valid.map_or_else(|| fail("integer overflow"), |duration| Ok(Value::Duration(duration)))
}

/// Returns a computed timestamp, if it is in the years 1 to 9999.
pub fn timestamp<'a>(time: Option<Timestamp>) -> EvalResult<'a> {
    let valid = time.filter(|time| time.as_second() >= EARLIEST);
    valid.map_or_else(|| fail("timestamp overflow"), |time| Ok(Value::Timestamp(time)))
}

fn length<'a>(v: &[Value<'a>], unit_millis: i128) -> EvalResult<'a> {
    let Value::Duration(duration) = &v[0] else { return no_such_overload() };
    operators::int((duration.as_millis() / unit_millis).try_into().ok())
}

fn calendar<'a>(v: &[Value<'a>], part: fn(DateTime) -> i16) -> EvalResult<'a> {
    let Value::Timestamp(time) = &v[0] else { return no_such_overload() };
    let zone = v.get(1).map_or(Ok(TimeZone::UTC), |name| zone(name.text()?))?;
    Ok(Value::Int(part(zone.to_datetime(*time)).into()))
}

/// Finds a time zone by its name, or by an offset such as `-08:00`.
fn zone(name: &str) -> Result<TimeZone, RunError> {
    let Some((hours, minutes)) = name.split_once(':') else { return load_location(name).map_err(RunError::failed) };
    let number =
        |text: &str| text.parse::<i16>().or_else(|_| fail(format!("strconv.Atoi: parsing {text:?}: invalid syntax")));
    let hours = i32::from(number(hours)?);
    let minutes = i32::from(number(minutes)?);
    let minutes = hours * 60 + if name.starts_with('-') { -minutes } else { minutes };
    Offset::from_seconds(minutes * 60).map(TimeZone::fixed).or_else(|_| fail(format!("unknown time zone {name}")))
}
