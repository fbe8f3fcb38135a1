//! The metrics of whole disks, from /proc/diskstats, and of software RAID arrays, from /proc/mdstat.

use std::path::Path;

use daemon::metrics::{Family, Page};
use procfs::DiskStat;

use super::{DeviceFamily, attribute, entries, labelled, read, write_devices};

/// /proc/diskstats counts sectors of 512 bytes, whatever the sector size of the disk is.
const SECTOR: f64 = 512.0;
const MILLISECOND: f64 = 1e-3;

#[rustfmt::skip]
const FAMILIES: &[DeviceFamily<DiskStat>] = &[
    (Family::counter("node_disk_reads_completed_total", "Completed reads, by disk."),
        |disk| disk.reads as f64),
    (Family::counter("node_disk_read_bytes_total", "Bytes read, by disk."),
        |disk| disk.sectors_read as f64 * SECTOR),
    (Family::counter("node_disk_read_time_seconds_total", "Total time spent on reads, by disk."),
        |disk| disk.time_reading as f64 * MILLISECOND),
    (Family::counter("node_disk_writes_completed_total", "Completed writes, by disk."),
        |disk| disk.writes as f64),
    (Family::counter("node_disk_written_bytes_total", "Bytes written, by disk."),
        |disk| disk.sectors_written as f64 * SECTOR),
    (Family::counter("node_disk_write_time_seconds_total", "Total time spent on writes, by disk."),
        |disk| disk.time_writing as f64 * MILLISECOND),
    (Family::counter("node_disk_io_time_seconds_total", "Time in which the disk had I/O in progress."),
        |disk| disk.time_in_progress as f64 * MILLISECOND),
    (Family::counter("node_disk_io_time_weighted_seconds_total", "I/O time, weighted by the requests in progress."),
        |disk| disk.weighted_time_in_progress as f64 * MILLISECOND),
];

pub fn write(root: &Path, page: &mut Page) {
    let text = read(root, "proc/diskstats");
    let devices = text.lines().filter_map(|line| DiskStat::from_line(line).ok());
    let disks = devices.filter(|device| is_disk(&device.name)).map(|disk| (disk.name.clone(), disk)).collect();
    write_devices(page, "device", FAMILIES, &disks);
    let mdstat = read(root, "proc/mdstat");
    let lines: Vec<&str> = mdstat.lines().collect();
    let arrays: Vec<Array<'_>> = (0..lines.len()).filter_map(|start| parse_array(&lines[start..])).collect();
    write_arrays(&arrays, page);
    write_members(root, &arrays, page);
}

/// Returns false for partitions, floppy drives, loop devices and RAM disks, as the node exporter's default filter does.
fn is_disk(name: &str) -> bool {
    let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    // A name without a trailing number, such as `sda`, is always a whole disk.
    if stem == name {
        return true;
    }
    let is_partition = ["hd", "sd", "vd", "xvd"].iter().any(|prefix| stem.starts_with(prefix))
        || (stem.starts_with("nvme") && stem.ends_with('p'));
    !is_partition && !matches!(stem, "fd" | "loop" | "ram" | "zram")
}

const ACTIVITIES: [&str; 5] = ["active", "inactive", "recovering", "resync", "check"];

/// A software RAID array.
struct Array<'a> {
    name: &'a str,
    /// The number of active disks that the array has when it is not degraded.
    required: usize,
    /// The number of member disks in each state.
    states: [(&'static str, usize); 3],
    /// One of [`ACTIVITIES`].
    activity: &'static str,
    /// The size in KiB, and how much of it a running rebuild or check has covered.
    blocks: f64,
    synced_blocks: f64,
}

fn write_arrays(arrays: &[Array<'_>], page: &mut Page) {
    if arrays.is_empty() {
        return;
    }
    let name = page.family(Family::gauge("node_md_disks", "Disks of the RAID array, by state."));
    for array in arrays {
        for (state, count) in array.states {
            page.sample(name, &[("device", array.name), ("state", state)], count);
        }
    }
    let name = page.family(Family::gauge(
        "node_md_disks_required",
        "Active disks that the RAID array has when it is not degraded.",
    ));
    for array in arrays {
        page.sample(name, &[("device", array.name)], array.required);
    }
    let states = arrays
        .iter()
        .flat_map(|array| ACTIVITIES.map(|activity| ([array.name, activity], f64::from(array.activity == activity))));
    let family = Family::gauge("node_md_state", "1 for the current state of the RAID array.");
    labelled(page, family, ["device", "state"], states);
    let blocks = arrays.iter().map(|array| ([array.name], array.blocks));
    let family = Family::gauge("node_md_blocks", "Size of the RAID array, in KiB.");
    labelled(page, family, ["device"], blocks);
    let synced = arrays.iter().map(|array| ([array.name], array.synced_blocks));
    let family = Family::gauge("node_md_blocks_synced", "Part of the RAID array that is in sync, in KiB.");
    labelled(page, family, ["device"], synced);
}

/// Says which members have failed. An array with a list of bad blocks keeps a disk after a write error, and
/// /proc/mdstat then shows nothing.
fn write_members(root: &Path, arrays: &[Array<'_>], page: &mut Page) {
    let mut members = Vec::new();
    for array in arrays {
        for (name, directory) in entries(&root.join("sys/block").join(array.name).join("md")) {
            let Some(member) = name.strip_prefix("dev-") else { continue };
            let has_failed = attribute(&directory, "state").split(',').any(|it| matches!(it, "faulty" | "write_error"));
            members.push((array.name, member.to_owned(), has_failed));
        }
    }
    let rows = members.iter().map(|(array, member, has_failed)| ([*array, member.as_str()], f64::from(*has_failed)));
    let family = Family::gauge("corten_md_member_failed", "1 if this disk of a RAID array has failed, otherwise 0.");
    labelled(page, family, ["device", "member"], rows);
}

/// Parses the array at the start of `lines`, such as `md0 : active raid1 sdb[1](F) sda[0]` and `1024 blocks [2/1]
/// [U_]`. A third line may show the progress, as in `[=>...] recovery = 25.0% (256/1024)`.
fn parse_array<'a>(lines: &[&'a str]) -> Option<Array<'a>> {
    let (first, second): (&'a str, &str) = (*lines.first()?, *lines.get(1)?);
    let (name, members) = first.split_once(" : ")?;
    if !name.starts_with("md") {
        return None;
    }
    let counts = second.split(' ').find_map(|word| {
        let (required, active) = word.strip_prefix('[')?.strip_suffix(']')?.split_once('/')?;
        required.parse().ok().zip(active.parse().ok())
    });
    let count = |mark| members.matches(mark).count();
    // A RAID level without redundancy has no `[required/active]`, so its members are counted instead.
    // Each member is written with its index in brackets, such as `sda[0]`.
    let member_count = if members.starts_with("active") { count("[") } else { 0 };
    let (required, active) = counts.unwrap_or((member_count, member_count));
    let states = [("active", active), ("failed", count("(F)")), ("spare", count("(S)"))];
    let blocks: f64 = second.split_ascii_whitespace().next()?.parse().ok()?;
    let progress = lines.get(2).copied().unwrap_or_default();
    let running = [("recovery", "recovering"), ("resync", "resync"), ("check", "check")];
    let (activity, synced_blocks) = match running.into_iter().find(|(word, _)| progress.contains(*word)) {
        // An operation that is pending or delayed has no position yet.
        Some((_, activity)) => (activity, position(progress).unwrap_or(0.0)),
        None if members.starts_with("active") => ("active", blocks),
        None => ("inactive", blocks),
    };
    Some(Array { name, required, states, activity, blocks, synced_blocks })
}

fn position(progress: &str) -> Option<f64> {
    progress.split_once('(')?.1.split_once('/')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_whole_disks_count() {
        for name in ["sda", "sdab", "nvme0n1", "mmcblk0", "dm-0", "md127"] {
            assert!(super::is_disk(name), "{name}");
        }
        for name in ["sda1", "sdab12", "xvda1", "nvme0n1p2", "loop7", "zram0"] {
            assert!(!super::is_disk(name), "{name}");
        }
    }
}
