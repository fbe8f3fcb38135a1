//! Decides which etcd snapshots of a cluster to take and which to delete. This module does no I/O.

use std::ops::Range;

use apimachinery::cron::Schedule;
use jiff::Timestamp;

/// Leaves out the snapshots from before this cluster was founded, which belong to an earlier cluster of the same name.
/// If `founded` is after the current `period`, it came from a wrong clock, and nothing is left out.
pub(super) fn since(mut times: Vec<Timestamp>, founded: Timestamp, period: &Range<Timestamp>) -> Vec<Timestamp> {
    if founded < period.end {
        times.retain(|time| *time >= founded);
    }
    times
}

/// Returns the current period: the span from the last scheduled time to the next. `@every` intervals count from 1970,
/// so that all machines agree.
pub(super) fn period(schedule: &Schedule, now: Timestamp) -> Range<Timestamp> {
    let start = schedule.last(Timestamp::UNIX_EPOCH, now).unwrap_or(Timestamp::UNIX_EPOCH);
    start..schedule.next(start).unwrap_or(Timestamp::MAX)
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The newest snapshot that is not dated after the current period.
    pub(super) newest: Option<Timestamp>,
    pub(super) is_due: bool,
    /// The snapshots to delete, once the due snapshot has been taken.
    pub(super) expired: Vec<Timestamp>,
}

/// Plans for one snapshot in each period, and keeps at most `retention` snapshots. `existing` must be sorted.
/// Snapshots dated after the current period, which come from a wrong clock, are neither counted nor deleted.
pub(super) fn plan(existing: &[Timestamp], period: &Range<Timestamp>, retention: u32) -> Plan {
    let past = &existing[..existing.partition_point(|time| *time < period.end)];
    let newest = past.last().copied();
    let is_due = newest.is_none_or(|time| time < period.start);
    let surplus = (past.len() + usize::from(is_due)).saturating_sub(retention as usize);
    Plan { newest, is_due, expired: past.iter().copied().take(surplus).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn periods_do_not_depend_on_the_time_of_asking() {
        // Times are in seconds since the epoch.
        for (schedule, now, expected) in [
            ("@every 10s", 100, 100..110),
            ("@every 10s", 109, 100..110),
            ("0 * * * *", 7199, 3600..7200),
            ("0 * * * *", 7200, 7200..10800),
        ] {
            let schedule = apimachinery::cron::parse(schedule).unwrap();
            assert_eq!(period(&schedule, at(now)), at(expected.start)..at(expected.end), "{now}");
        }
    }

    #[test]
    fn each_period_has_a_snapshot_and_the_oldest_expire() {
        // The current period is 100..110. Each row has the existing snapshots, the retention count, whether a snapshot
        // is due, and the snapshots to delete.
        let table: &[(&[i64], u32, bool, &[i64])] = &[
            (&[], 2, true, &[]),
            (&[90], 2, true, &[]),
            (&[90], 1, true, &[90]),
            (&[70, 80, 99], 2, true, &[70, 80]),
            (&[90, 100], 2, false, &[]),
            (&[80, 90, 109], 1, false, &[80, 90]),
            (&[90, 110, 500], 2, true, &[]),
        ];
        let times = |seconds: &[i64]| seconds.iter().copied().map(at).collect::<Vec<_>>();
        for &(existing, retention, is_due, expired) in table {
            let found = plan(&times(existing), &(at(100)..at(110)), retention);
            assert_eq!((found.is_due, found.expired), (is_due, times(expired)), "{existing:?}");
        }
    }

    #[test]
    fn snapshots_from_before_the_cluster_was_founded_do_not_count() {
        // There are snapshots from 80, 90 and 100, and the current period is 100..110. Each pair is a founding time and
        // the number of snapshots that count. The last founding time is in the future, and is ignored.
        for (founded, expected) in [(0, 3), (90, 2), (105, 0), (5000, 3)] {
            let left = since([80, 90, 100].map(at).into(), at(founded), &(at(100)..at(110)));
            assert_eq!(left.len(), expected, "{founded}");
        }
    }
}
