//! Whole disks and RAID arrays.

use std::path::Path;

use daemon::metrics::Page;

use super::{Column, family, numbers, read, table};

/// /proc/diskstats counts in these whatever the disk's own are.
const SECTOR: f64 = 512.0;
const MILLISECOND: f64 = 1e-3;

const COLUMNS: &[Column] = &[
    ("node_disk_reads_completed_total", "Reads.", 0, 1.0),
    ("node_disk_read_bytes_total", "Bytes read.", 2, SECTOR),
    ("node_disk_read_time_seconds_total", "Sum of the durations of reads.", 3, MILLISECOND),
    ("node_disk_writes_completed_total", "Writes.", 4, 1.0),
    ("node_disk_written_bytes_total", "Bytes written.", 6, SECTOR),
    ("node_disk_write_time_seconds_total", "Sum of the durations of writes.", 7, MILLISECOND),
    ("node_disk_io_time_seconds_total", "Time with a request under way.", 9, MILLISECOND),
    ("node_disk_io_time_weighted_seconds_total", "Time multiplied by the requests under way.", 10, MILLISECOND),
];

pub fn write(root: &Path, page: &mut Page) {
    let text = read(root, "proc/diskstats");
    // The device's two numbers stand before its name.
    let lines = text.lines().map(|line| line.trim_start_matches(|letter: char| !letter.is_alphabetic()));
    let disks = lines.filter_map(|line| line.split_once(' ')).filter(|(name, _)| is_disk(name));
    table(page, "device", COLUMNS, &disks.map(|(name, rest)| (name, numbers(rest))).collect::<Vec<_>>());
    arrays(&read(root, "proc/mdstat"), page);
}

/// Returns false for partitions, and for devices in memory or in a file.
fn is_disk(name: &str) -> bool {
    let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let has_partitions = ["hd", "sd", "vd", "xvd"].iter().any(|kind| stem.starts_with(kind));
    let is_partition = has_partitions || stem.starts_with("nvme") && stem.ends_with('p');
    stem == name || !(is_partition || matches!(stem, "fd" | "loop" | "ram" | "zram"))
}

struct Array<'a> {
    name: &'a str,
    required: usize,
    states: [(&'static str, usize); 3],
}

fn arrays(mdstat: &str, page: &mut Page) {
    let pairs = mdstat.lines().zip(mdstat.lines().skip(1));
    let arrays: Vec<Array<'_>> = pairs.filter_map(|(first, second)| array(first, second)).collect();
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

/// Reads `md0 : active raid1 sdb[1](F) sda[0]` and `1024 blocks [2/1] [U_]`.
fn array<'a>(first: &'a str, second: &str) -> Option<Array<'a>> {
    let (name, members) = first.split_once(" : ").filter(|(name, _)| name.starts_with("md"))?;
    let counts = second.split(' ').find_map(|word| {
        let (required, active) = word.strip_prefix('[')?.strip_suffix(']')?.split_once('/')?;
        required.parse().ok().zip(active.parse().ok())
    });
    let count = |mark| members.matches(mark).count();
    // A level without redundancy has no counts.
    let all = if members.starts_with("active") { count("[") } else { 0 };
    let (required, active) = counts.unwrap_or((all, all));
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
