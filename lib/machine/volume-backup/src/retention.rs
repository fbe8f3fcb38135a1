//! Decides which backups of a volume have expired. This module does no I/O.

use storage_api::catalog::Backup;
use storage_api::{BackupId, Retention};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const WEEK: i64 = 7 * DAY;
/// The Unix time of a Monday at midnight in UTC, from which hours, days and weeks are counted.
const A_MONDAY: i64 = 4 * DAY;

/// Returns the backups that are not pinned, not `in_use`, and not kept by any rule of `retention`. `all` must hold the
/// backups of one volume, oldest first.
///
/// `newest` never expires. After the clock has been set back, some backups may be dated later than `newest`. Those
/// backups do not expire either, and do not count towards the number that a rule keeps.
pub(crate) fn expired<'a>(
    all: &'a [Backup],
    newest: &BackupId,
    retention: Retention,
    in_use: &[BackupId],
) -> Vec<&'a BackupId> {
    let mut candidates: Vec<&Backup> = all.iter().filter(|backup| backup.id.time <= newest.time).collect();
    candidates.reverse();
    let mut is_kept: Vec<bool> =
        candidates.iter().map(|backup| backup.is_pinned || in_use.contains(&backup.id)).collect();
    // Each rule keeps the newest backup of a period. For example, `daily: 3` keeps one backup from each of the three
    // most recent days that have a backup. The rule `last` uses periods of one second, which works because no two
    // backups of a volume are from the same second.
    let Retention { last, hourly, daily, weekly } = retention;
    for (seconds, mut remaining) in [(1, last.max(1)), (HOUR, hourly), (DAY, daily), (WEEK, weekly)] {
        let mut previous_period = None;
        for (index, backup) in candidates.iter().enumerate() {
            let period = Some((backup.id.time.as_second() - A_MONDAY).div_euclid(seconds));
            if remaining > 0 && period != previous_period {
                is_kept[index] = true;
                remaining -= 1;
            }
            previous_period = period;
        }
    }
    candidates.into_iter().zip(is_kept).filter(|(_, is_kept)| !is_kept).map(|(backup, _)| &backup.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::id;

    #[test]
    fn a_backup_stays_if_any_rule_keeps_it() {
        // 4 January 2026 is a Sunday. The rows refer to the backups by their index in this list.
        let times = ["03T12:00", "04T10:00", "04T23:59", "05T00:00", "20T08:10", "20T08:50", "20T09:10", "20T09:20"];
        let ids = times.map(|time| BackupId { time: format!("2026-01-{time}:00Z").parse().unwrap(), ..id(0) });
        let none = Retention::default();
        // The columns are the newest backup, the retention, the pinned backup, the one in use, and those that stay.
        for (newest, retention, pinned, in_use, expected) in [
            (7, none, None, None, vec![7]),
            (7, Retention::last(3), None, None, vec![5, 6, 7]),
            (7, Retention::last(99), None, None, vec![0, 1, 2, 3, 4, 5, 6, 7]),
            // Periods without a backup do not count.
            (7, Retention { hourly: 3, ..none }, None, None, vec![3, 5, 7]),
            (7, Retention { daily: 4, ..none }, None, None, vec![0, 2, 3, 7]),
            (7, Retention { weekly: 9, ..none }, None, None, vec![2, 3, 7]),
            (7, Retention { last: 2, hourly: 2, daily: 1, weekly: 2 }, None, None, vec![3, 5, 6, 7]),
            (7, Retention::last(2), Some(0), Some(2), vec![0, 2, 6, 7]),
            // The clock has been set back.
            (5, Retention::last(2), None, None, vec![4, 5, 6, 7]),
        ] {
            let backup = |index: usize| Backup {
                id: ids[index].clone(),
                cluster: String::new(),
                is_pinned: pinned == Some(index),
            };
            let all: Vec<Backup> = (0..ids.len()).map(backup).collect();
            let in_use = Vec::from_iter(in_use.map(|index: usize| ids[index].clone()));
            let expired = expired(&all, &ids[newest], retention, &in_use);
            let kept: Vec<usize> = (0..ids.len()).filter(|index| !expired.contains(&&ids[*index])).collect();
            assert_eq!(kept, expected, "{retention:?}");
        }
    }
}
