//! The metrics of whole disks, from /proc/diskstats, and of software RAID arrays, from /proc/mdstat.

use std::path::Path;

use daemon::metrics::Page;
use procfs::DiskStat;

use super::{DeviceFamily, family, read, write_devices};

/// /proc/diskstats counts sectors of 512 bytes, whatever the sector size of the disk is.
const SECTOR: f64 = 512.0;
const MILLISECOND: f64 = 1e-3;

#[rustfmt::skip]
const FAMILIES: &[DeviceFamily<DiskStat>] = &[
    DeviceFamily::new("node_disk_reads_completed_total", "Reads.",
        |disk| disk.reads as f64),
    DeviceFamily::new("node_disk_read_bytes_total", "Bytes read.",
        |disk| disk.sectors_read as f64 * SECTOR),
    DeviceFamily::new("node_disk_read_time_seconds_total", "Sum of the durations of reads.",
        |disk| disk.time_reading as f64 * MILLISECOND),
    DeviceFamily::new("node_disk_writes_completed_total", "Writes.",
        |disk| disk.writes as f64),
    DeviceFamily::new("node_disk_written_bytes_total", "Bytes written.",
        |disk| disk.sectors_written as f64 * SECTOR),
    DeviceFamily::new("node_disk_write_time_seconds_total", "Sum of the durations of writes.",
        |disk| disk.time_writing as f64 * MILLISECOND),
    DeviceFamily::new("node_disk_io_time_seconds_total", "Time with a request under way.",
        |disk| disk.time_in_progress as f64 * MILLISECOND),
    DeviceFamily::new("node_disk_io_time_weighted_seconds_total", "Time multiplied by the requests under way.",
        |disk| disk.weighted_time_in_progress as f64 * MILLISECOND),
];

pub fn write(root: &Path, page: &mut Page) {
    let text = read(root, "proc/diskstats");
    let devices = text.lines().filter_map(|line| DiskStat::from_line(line).ok());
    let disks = devices.filter(|device| is_disk(&device.name)).map(|disk| (disk.name.clone(), disk)).collect();
    write_devices(page, "device", FAMILIES, &disks);
    write_arrays(&read(root, "proc/mdstat"), page);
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

/// A software RAID array.
struct Array<'a> {
    name: &'a str,
    /// The number of active disks that the array has when it is not degraded.
    required: usize,
    /// The number of member disks in each state.
    states: [(&'static str, usize); 3],
}

fn write_arrays(mdstat: &str, page: &mut Page) {
    let pairs = mdstat.lines().zip(mdstat.lines().skip(1));
    let arrays: Vec<Array<'_>> = pairs.filter_map(|(first, second)| parse_array(first, second)).collect();
    if arrays.is_empty() {
        return;
    }
    family(page, "node_md_disks", "Disks of a RAID array in each state.");
    for array in &arrays {
        for (state, count) in array.states {
            page.sample("node_md_disks", &[("device", array.name), ("state", state)], count);
        }
    }
    family(page, "node_md_disks_required", "Disks that a RAID array has when it is whole.");
    for array in &arrays {
        page.sample("node_md_disks_required", &[("device", array.name)], array.required);
    }
}

/// Parses the two lines of an array, such as `md0 : active raid1 sdb[1](F) sda[0]` and `1024 blocks [2/1] [U_]`.
fn parse_array<'a>(first: &'a str, second: &str) -> Option<Array<'a>> {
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
    Some(Array { name, required, states: [("active", active), ("failed", count("(F)")), ("spare", count("(S)"))] })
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
