//! The conditions of the alert rules about this machine's file systems and disks. Names, severities and durations are
//! in the table of the parent module.

use jiff::SignedDuration;
use telemetry_api::job::{MACHINED, NODE};
use telemetry_api::series::Series;

use crate::alerts::facts::{Facts, Finding, Findings, Sample, findings_for, percent};

const MOUNT: &[&str] = &["mountpoint"];
const AVAILABLE: &str = "node_filesystem_avail_bytes";
/// The fraction of free space or inodes below which an alert fires.
const LOW: f64 = 0.1;
/// The fraction of a disk's rated endurance at which an alert fires.
const WORN: f64 = 0.9;
const HOUR_MS: f64 = 3_600_000.0;
/// The minimum length of history from which a trend is computed.
const SHORTEST_TREND_MS: i64 = 45 * 60_000;

/// Keeps the samples of the data partition and of user volumes. Other file systems are read-only by design, are in
/// memory, or belong to pods.
fn on_data_mounts(samples: Option<Vec<Sample>>) -> Option<Vec<Sample>> {
    let is_kept =
        |mount: &str| mount == "/var" || mount.strip_prefix("/var/mnt/").is_some_and(|name| !name.contains('/'));
    Some(samples?.into_iter().filter(|sample| is_kept(sample.label("mountpoint"))).collect())
}

/// Finds file systems that will be full within a day, according to the last three hours.
pub fn filling_up(facts: &Facts) -> Findings {
    let present = on_data_mounts(facts.latest(NODE, AVAILABLE));
    // 36 steps of five minutes cover three hours.
    let past = facts.recent(NODE, AVAILABLE, SignedDuration::from_mins(5), 36)?;
    findings_for(present, MOUNT, |free| {
        let history = past.iter().find(|series| series.labels == free.labels)?;
        let bytes_per_hour = steady_loss(history)?;
        let hours = free.value / bytes_per_hour;
        let mebibytes = bytes_per_hour / f64::from(1 << 20);
        let mount = free.label("mountpoint");
        if hours < 24.0 {
            Some(format!("{mount} grows by {mebibytes:.0} MiB per hour, and will be full in {hours:.1} hours."))
        } else {
            None
        }
    })
}

/// Returns by how many bytes per hour the free space shrinks, or `None` if it does not shrink steadily.
///
/// The series is divided into thirds, and the lowest of the three rates is used. A linear regression would mistake the
/// pull of one large image for a trend.
fn steady_loss(Series { points, .. }: &Series) -> Option<f64> {
    let ((start, _), (end, _)) = (points.first()?, points.last()?);
    if end - start < SHORTEST_TREND_MS {
        return None;
    }
    let last = points.len() - 1;
    let loss_per_hour = |third: usize| {
        let (from_time, from_bytes) = points[last * third / 3];
        let (to_time, to_bytes) = points[last * (third + 1) / 3];
        (from_bytes - to_bytes) / (to_time - from_time).max(1) as f64 * HOUR_MS
    };
    (0..3).map(loss_per_hour).reduce(f64::min).filter(|loss| *loss > 0.0)
}

pub fn out_of_space(facts: &Facts) -> Findings {
    low(facts.ratio(NODE, AVAILABLE, "node_filesystem_size_bytes"), "space")
}

pub fn out_of_files(facts: &Facts) -> Findings {
    low(facts.ratio(NODE, "node_filesystem_files_free", "node_filesystem_files"), "inodes")
}

/// Finds the file systems whose free fraction of `what` is below [`LOW`].
fn low(ratios: Option<Vec<Sample>>, what: &str) -> Findings {
    findings_for(on_data_mounts(ratios), MOUNT, |free| {
        (free.value < LOW)
            .then(|| format!("{} has {} of its {what} left.", free.label("mountpoint"), percent(free.value)))
    })
}

/// Finds file systems that have failed. After an I/O error, ext4 becomes read-only, and XFS fails every call.
pub fn read_only(facts: &Facts) -> Findings {
    let both = [facts.latest(NODE, "node_filesystem_readonly")?, facts.latest(NODE, "node_filesystem_device_error")?];
    findings_for(on_data_mounts(Some(both.concat())), MOUNT, |state| {
        (state.value > 0.0).then(|| format!("{} is read-only or has failed.", state.label("mountpoint")))
    })
}

pub fn failing(facts: &Facts) -> Findings {
    findings_for(facts.latest(MACHINED, "corten_disk_failing"), &["device"], |disk| {
        (disk.value > 0.0).then(|| format!("The disk {} reports a failing SMART status.", disk.label("device")))
    })
}

pub fn failed_in_mirror(facts: &Facts) -> Findings {
    let finding = |serial: &String| {
        let description = format!("A mirror has lost the disk with the serial number {serial}.");
        Finding::new(&[("serial", serial.as_str())], description)
    };
    Some(facts.observed.failed_mirror_disks.as_ref()?.iter().map(finding).collect())
}

pub fn worn(facts: &Facts) -> Findings {
    findings_for(facts.latest(MACHINED, "corten_disk_wear_ratio"), &["device"], |disk| {
        let used = percent(disk.value);
        (disk.value >= WORN)
            .then(|| format!("The disk {} has used {used} of its rated endurance.", disk.label("device")))
    })
}
