//! The names of a cluster's objects in the bucket, such as `production-20270131T060000Z.configs`.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

/// The basic format of ISO 8601, which sorts by time and has no character that needs escaping.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const CONFIGURATIONS: &str = ".configs";
const SNAPSHOT: &str = ".snapshot";

/// Returns the name of a backup of the configurations.
#[must_use]
pub fn name(cluster: &str, time: Timestamp) -> String {
    name_with(CONFIGURATIONS, cluster, time)
}

/// Returns the name of a scheduled snapshot of the store.
#[must_use]
pub fn snapshot_name(cluster: &str, time: Timestamp) -> String {
    name_with(SNAPSHOT, cluster, time)
}

/// Returns the times of the cluster's backups of configurations in ascending order. All other names are ignored.
#[must_use]
pub fn times(cluster: &str, names: &[String]) -> Vec<Timestamp> {
    times_with(CONFIGURATIONS, cluster, names)
}

/// Like [`times`], for the snapshots of the store.
#[must_use]
pub fn snapshot_times(cluster: &str, names: &[String]) -> Vec<Timestamp> {
    times_with(SNAPSHOT, cluster, names)
}

fn name_with(suffix: &str, cluster: &str, time: Timestamp) -> String {
    format!("{cluster}-{}{suffix}", time.strftime(TIME_FORMAT))
}

fn times_with(suffix: &str, cluster: &str, names: &[String]) -> Vec<Timestamp> {
    let time = |name: &String| {
        let (_, text) = name.strip_suffix(suffix)?.rsplit_once('-')?;
        let date_time: DateTime = text.strip_suffix('Z')?.parse().ok()?;
        let time = Offset::UTC.to_timestamp(date_time).ok()?;
        // Formatting the name again rejects other clusters and other spellings of the time.
        if name_with(suffix, cluster, time) == *name { Some(time) } else { None }
    };
    let mut times: Vec<Timestamp> = names.iter().filter_map(time).collect();
    times.sort();
    times
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_clusters_own_names_are_recognized() {
        // Only the first three belong to the cluster `a-b`. They are from 100, 5 and 6 seconds after the epoch.
        let names = [
            "a-b-19700101T000140Z.snapshot",
            "a-b-19700101T000005Z.snapshot",
            "a-b-19700101T000006Z.configs",
            "a-19700101T000001Z.snapshot",
            "a-b-c-19700101T000002Z.snapshot",
            "a-b-19700101T000003Z.snapshot.kept",
            "a-b-19700101T0004Z.snapshot",
            "a-b-manual.snapshot",
        ]
        .map(str::to_owned);
        let at = |second| Timestamp::from_second(second).unwrap();
        assert_eq!(snapshot_times("a-b", &names), [at(5), at(100)]);
        assert_eq!(times("a-b", &names), [at(6)]);
    }
}
