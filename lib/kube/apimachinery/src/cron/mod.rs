//! Schedules of CronJobs, compatible with upstream's parser (robfig/cron v3) and its messages: the five fields of cron,
//! macros such as `@daily`, `@every 1h30m`, and an optional time zone in front, such as `TZ=Europe/Berlin `.
//!
//! A time that daylight saving skips does not occur, and one that it repeats occurs twice. There is one intended
//! difference: upstream finds a wrong day or none where a day has no midnight, and is half an hour wrong on Lord Howe
//! Island.

#[cfg(test)]
mod tests;

use std::iter;
use std::num::IntErrorKind;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::duration;
use crate::strconv::quote;
use crate::time::load_location;

/// Number of years to search for the next time. A schedule for the 30th of February has none.
const YEARS_MAX: i16 = 5;

/// A text that is not a schedule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CronError(String);

/// The times at which a CronJob runs.
#[derive(Clone, Debug, PartialEq)]
pub enum Schedule {
    /// By calendar fields in a time zone.
    Calendar(Calendar, TimeZone),
    /// At an interval of whole seconds.
    Every(SignedDuration),
}

/// The minutes, hours and days that the five fields allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Calendar {
    minute: Field,
    hour: Field,
    day_of_month: Field,
    month: Field,
    day_of_week: Field,
}

/// The values that one field allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Field {
    /// A bit set of the values.
    values: u64,
    /// One of the ranges is `*` or `?` without a step above 1, so the field restricts nothing.
    star: bool,
}

/// The valid values of a field.
struct Bounds {
    low: i64,
    high: i64,
    /// Names of the values, starting with the lowest.
    names: &'static [&'static str],
}

const MINUTE: Bounds = Bounds { low: 0, high: 59, names: &[] };
const HOUR: Bounds = Bounds { low: 0, high: 23, names: &[] };
const DAY_OF_MONTH: Bounds = Bounds { low: 1, high: 31, names: &[] };
const MONTH: Bounds = Bounds {
    low: 1,
    high: 12,
    names: &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"],
};
const DAY_OF_WEEK: Bounds = Bounds { low: 0, high: 6, names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"] };

/// Parses a schedule. The default time zone is UTC.
///
/// # Errors
/// The text is not a schedule; the message is the one of upstream's API server.
pub fn parse(text: &str) -> Result<Schedule, CronError> {
    if text.is_empty() {
        return Err(CronError("empty spec string".to_owned()));
    }
    let Some(zoned) = text.strip_prefix("CRON_TZ=").or_else(|| text.strip_prefix("TZ=")) else {
        return parse_in(text, TimeZone::UTC);
    };
    let (name, rest) = zoned.split_once(' ').unwrap_or((zoned, ""));
    let zone = load_location(name).map_err(|error| CronError(format!("provided bad location {name}: {error}")))?;
    parse_in(rest.trim(), zone)
}

fn parse_in(text: &str, zone: TimeZone) -> Result<Schedule, CronError> {
    let text = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ if text.starts_with('@') => return parse_every(text),
        _ => text,
    };
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [minute, hour, day_of_month, month, day_of_week] = fields.as_slice() else {
        return Err(CronError(format!("expected exactly 5 fields, found {}: [{}]", fields.len(), fields.join(" "))));
    };
    let calendar = Calendar {
        minute: MINUTE.field(minute)?,
        hour: HOUR.field(hour)?,
        day_of_month: DAY_OF_MONTH.field(day_of_month)?,
        month: MONTH.field(month)?,
        day_of_week: DAY_OF_WEEK.field(day_of_week)?,
    };
    Ok(Schedule::Calendar(calendar, zone))
}

fn parse_every(text: &str) -> Result<Schedule, CronError> {
    let delay = text.strip_prefix("@every ").ok_or_else(|| CronError(format!("unrecognized descriptor: {text}")))?;
    let delay = duration::parse_signed(delay)
        .map_err(|error| CronError(format!("failed to parse duration {text}: {error}")))?;
    Ok(Schedule::Every(SignedDuration::from_secs(delay.as_secs().max(1))))
}

impl Bounds {
    /// Parses comma-separated ranges. Empty ones are ignored.
    fn field(&self, text: &str) -> Result<Field, CronError> {
        text.split(',').filter(|range| !range.is_empty()).try_fold(Field::default(), |field, range| {
            let Field { values, star } = self.range(range)?;
            Ok(Field { values: field.values | values, star: field.star | star })
        })
    }

    /// Parses `*`, `5` or `5-10`, with an optional step: `*/2`. The range `5/2` ends at the highest value.
    fn range(&self, text: &str) -> Result<Field, CronError> {
        let (range, step) = text.split_once('/').map_or((text, None), |(range, step)| (range, Some(step)));
        let (first, rest) = range.split_once('-').map_or((range, None), |(first, rest)| (first, Some(rest)));
        let star = matches!(first, "*" | "?");
        let (first, last) = if star {
            (self.low, self.high)
        } else {
            let first = self.value(first)?;
            let last = match rest {
                Some(last) if last.contains('-') => return Err(CronError(format!("too many hyphens: {text}"))),
                Some(last) => self.value(last)?,
                None if step.is_some() => self.high,
                None => first,
            };
            (first, last)
        };
        let step = match step {
            None => 1,
            Some(step) if step.contains('/') => return Err(CronError(format!("too many slashes: {text}"))),
            Some(step) => integer(step)?,
        };
        let low = self.low;
        let high = self.high;
        let wrong = if first < low {
            format!("beginning of range ({first}) below minimum ({low}): {text}")
        } else if last > high {
            format!("end of range ({last}) above maximum ({high}): {text}")
        } else if first > last {
            format!("beginning of range ({first}) beyond end of range ({last}): {text}")
        } else if step == 0 {
            format!("step of range should be a positive number: {text}")
        } else {
            let values = (first..=last).filter(|value| (value - first) % step == 0);
            return Ok(Field { values: values.fold(0, |bits, value| bits | 1 << value), star: star && step == 1 });
        };
        Err(CronError(wrong))
    }

    fn value(&self, text: &str) -> Result<i64, CronError> {
        let named = (self.low..).zip(self.names).find(|(_, name)| name.eq_ignore_ascii_case(text));
        named.map_or_else(|| integer(text), |(value, _)| Ok(value))
    }
}

fn integer(text: &str) -> Result<i64, CronError> {
    let number: i64 = text.parse().map_err(|error: std::num::ParseIntError| {
        let reason = match error.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        CronError(format!("failed to parse int from {text}: strconv.Atoi: parsing {}: {reason}", quote(text)))
    })?;
    if number < 0 {
        return Err(CronError(format!("negative number ({number}) not allowed: {text}")));
    }
    Ok(number)
}

impl Field {
    fn has(self, value: i8) -> bool {
        u32::try_from(value).is_ok_and(|value| self.values & 1 << value != 0)
    }
}

impl Schedule {
    /// Returns the first time after `after`, if there is one within five years.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        match self {
            Schedule::Every(delay) => Timestamp::from_second(after.checked_add(*delay).ok()?.as_second()).ok(),
            Schedule::Calendar(calendar, zone) => calendar.next(after, zone),
        }
    }

    /// Iterates over all times after `after`.
    pub fn times(&self, after: Timestamp) -> impl Iterator<Item = Timestamp> {
        iter::successors(self.next(after), |time| self.next(*time))
    }

    /// Returns the last time after `after` and up to `now`.
    pub fn last(&self, after: Timestamp, now: Timestamp) -> Option<Timestamp> {
        if let Schedule::Every(delay) = self {
            let passed = now.as_second() - after.as_second();
            let last = now.as_second() - passed % delay.as_secs();
            return Timestamp::from_second(last).ok().filter(|_| passed >= delay.as_secs());
        }
        // Searches backwards in growing windows, because a schedule may have millions of times since `after`.
        let mut window = SignedDuration::from_hours(1);
        loop {
            let from = now.checked_sub(window).map_or(after, |from| from.max(after));
            let last = self.times(from).take_while(|time| *time <= now).last();
            if last.is_some() || from == after {
                return last;
            }
            window = window.saturating_mul(8);
        }
    }
}

impl Calendar {
    /// If both day fields are restricted, one match is enough. Otherwise the restricted one decides.
    fn has_day(&self, local: DateTime) -> bool {
        let in_month = self.day_of_month.has(local.day());
        let in_week = self.day_of_week.has(local.weekday().to_sunday_zero_offset());
        if self.day_of_month.star || self.day_of_week.star { in_month && in_week } else { in_month || in_week }
    }

    /// Advances from `after` by the largest unit that does not match, until all units match.
    fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        if [self.minute, self.hour, self.month].iter().any(|field| field.values == 0) {
            return None;
        }
        let start_of = |date: Date| zone.to_timestamp(date.to_datetime(Time::midnight())).ok();
        let mut time = Timestamp::from_second(after.as_second().checked_add(1)?).ok()?;
        let year_max = zone.to_datetime(time).year().saturating_add(YEARS_MAX);
        loop {
            let local = zone.to_datetime(time);
            let minute = i64::from(local.minute());
            let second = i64::from(local.second());
            if local.year() > year_max {
                return None;
            }
            time = if !self.month.has(local.month()) {
                start_of(local.date().last_of_month().tomorrow().ok()?)?
            } else if !self.has_day(local) {
                start_of(local.date().tomorrow().ok()?)?
            } else if !self.hour.has(local.hour()) {
                time.checked_add(SignedDuration::from_secs(3600 - 60 * minute - second)).ok()?
            } else if !self.minute.has(local.minute()) || second != 0 {
                time.checked_add(SignedDuration::from_secs(60 - second)).ok()?
            } else {
                return Some(time);
            };
        }
    }
}
