//! Applies the age and size limits to the log store.
//!
//! A *stream* is the log of one container or service, and each of its files is a *segment*. The limits cover only
//! *released* segments, which are complete files to which the store holds the only link.
//!
//! The age limit removes an expired segment once all shipping destinations have received it. The size limit evicts the
//! lines of the *tenant* that uses the most space, even if they have not been shipped. There is one tenant for each
//! namespace, one for all services together, and one for the audit log.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;

use daemon::fs::{remove_if_exists, with_path};
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use telemetry_api::settings::{LogSource, Retention};

use crate::logs::cri::Position;
use crate::logs::reader::line_start;
use crate::logs::shipping::Destination;
use crate::logs::store::{Segment, Store, Stream};
use crate::logs::time;

/// The maximum number of streams whose released segments are kept, which bounds the memory that the store needs.
///
/// A stream's *charge* is the size with which it counts against the size limit. The maximum is enforced by charging
/// even a tiny stream the size limit divided by this number.
const MAX_STREAMS: u64 = 2000;
/// A stream is never charged less than this: the disk blocks of its directories, its pod's metadata and one file.
const MIN_CHARGE: u64 = 16 << 10;
/// By default the kubelet begins to remove images, and then to evict pods, when this much of the disk is free.
const PRESSURE_PERCENT: u64 = 15;
/// Additional free space to leave, for what is written between two sweeps.
const MARGIN: u64 = 256 << 20;
/// Disk pressure never lowers the size limit below this many bytes. A full disk makes the kubelet evict pods, and the
/// last lines of those pods are especially valuable.
const MIN_SIZE_LIMIT: u64 = 16 << 20;

/// Applies both limits once. Without a `retention`, lines are kept only until they have been shipped. Blocks.
pub fn sweep(store: &Store, retention: Option<Retention>, destinations: &[Arc<Destination>]) -> io::Result<()> {
    let streams = store.streams();
    let now = time::now();
    for stream in &streams {
        // The copy of the audit log exists only to be shipped.
        let retention = if stream.origin.source() == LogSource::Audit { None } else { retention };
        for segment in stream.segments() {
            let Some(released) = segment.released else { continue };
            let end = Position::at(segment.id, released.size);
            // A segment is needed while it is within the age limit, or while a destination has yet to receive it.
            let is_needed = retention.is_some_and(|retention| !is_expired(released.time, now, retention.seconds))
                || destinations.iter().any(|destination| destination.still_needs(stream, end));
            if released.size == 0 || !is_needed {
                remove(stream, &segment)?;
            }
        }
    }
    enforce_size_limit(&streams, retention.unwrap_or(Retention::LOGS).bytes, destinations)?;
    for stream in &streams {
        let is_empty = stream.segments.lock().is_empty();
        // Forget the streams of containers that have no files left.
        if is_empty && stream.origin.source() == LogSource::Pods {
            store.remove(stream);
        }
    }
    Ok(())
}

/// Evicts lines until the released segments fit into `max_bytes`, or into less if the disk is nearly full.
fn enforce_size_limit(all: &[Arc<Stream>], max_bytes: u64, destinations: &[Arc<Destination>]) -> io::Result<()> {
    // The streams that have released segments, and at the same index the space that those segments use.
    let mut streams = Vec::new();
    let mut usages = Vec::new();
    for stream in all {
        if let Some(usage) = StreamUsage::of(stream) {
            streams.push(stream);
            usages.push(usage);
        }
    }
    // All streams are on one file system, so any of them serves to measure its free space.
    let Some(first) = streams.first() else { return Ok(()) };
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    let disk = statvfs(&first.directory())?;
    let bytes = |blocks| blocks * disk.fragment_size();
    let used = usages.iter().map(|usage| usage.bytes).sum();
    let limit = size_limit(max_bytes, used, bytes(disk.blocks_available()), bytes(disk.blocks()));
    let allowances = allocate(&usages, limit);
    for ((stream, usage), allowed) in streams.iter().zip(&usages).zip(allowances) {
        evict(stream, usage.bytes - allowed, destinations)?;
    }
    Ok(())
}

/// Returns true if at least `seconds` lie between the two times, which are in nanoseconds.
fn is_expired(released: i64, now: i64, seconds: u64) -> bool {
    u64::try_from((now - released) / time::SECOND).is_ok_and(|age| age >= seconds)
}

/// Returns the effective size limit, which is lowered so that logs do not cause disk pressure. `used` is the current
/// size of the released segments. `free` and `total` describe the file system.
fn size_limit(max_bytes: u64, used: u64, free: u64, total: u64) -> u64 {
    let reserved = total / 100 * PRESSURE_PERCENT + MARGIN;
    (used + free).saturating_sub(reserved).max(MIN_SIZE_LIMIT).min(max_bytes)
}

/// The space that the released segments of one stream use.
struct StreamUsage<'a> {
    tenant: &'a str,
    bytes: u64,
    /// When the newest of these segments was released.
    time: i64,
}

impl<'a> StreamUsage<'a> {
    fn of(stream: &'a Stream) -> Option<Self> {
        let segments = stream.segments.lock();
        let time = segments.iter().filter_map(|segment| segment.released).map(|released| released.time).max()?;
        Some(StreamUsage {
            tenant: stream.origin.tenant(),
            bytes: segments.iter().map(Segment::released_bytes).sum(),
            time,
        })
    }
}

/// Returns how many bytes each stream may keep. It repeatedly takes from the largest stream of the largest tenant.
/// Among streams of the minimum charge, the oldest goes first.
fn allocate(usages: &[StreamUsage<'_>], limit: u64) -> Vec<u64> {
    let min_charge = (limit / MAX_STREAMS).max(MIN_CHARGE);
    let charge = |bytes: u64| if bytes == 0 { 0 } else { bytes.max(min_charge) };
    let mut kept: Vec<_> = usages.iter().map(|usage| usage.bytes).collect();
    let mut tenants = BTreeMap::<_, u64>::new();
    for usage in usages {
        *tenants.entry(usage.tenant).or_default() += charge(usage.bytes);
    }
    loop {
        let excess = tenants.values().sum::<u64>().saturating_sub(limit);
        if excess == 0 {
            break;
        }
        let Some((tenant, total)) = tenants.iter_mut().max_by_key(|(_, total)| **total) else { break };
        let candidates = (0..usages.len()).filter(|index| usages[*index].tenant == *tenant);
        let largest = candidates.max_by_key(|index| (charge(kept[*index]), Reverse(usages[*index].time)));
        let Some(index) = largest else { break };
        let bytes = kept[index];
        kept[index] = if bytes <= min_charge {
            // Shrinking this stream would not lower its charge, so remove it entirely.
            0
        } else {
            // Take at most an eighth at a time, since a different stream may be the largest after this step.
            (bytes - excess.min(bytes / 8)).max(min_charge)
        };
        *total -= charge(bytes) - charge(kept[index]);
    }
    kept
}

/// Frees at least `bytes` of the stream's oldest released lines, and counts those that were not shipped as dropped.
fn evict(stream: &Stream, mut bytes: u64, destinations: &[Arc<Destination>]) -> io::Result<()> {
    for segment in stream.segments().iter().filter(|segment| segment.released.is_some()) {
        if bytes == 0 {
            break;
        }
        // Trim the segment if only a part of it has to go. Remove it if all of it has to go, or if trimming fails.
        let end = if bytes < segment.released_bytes()
            && let Ok(new_start) = trim(stream, segment, segment.start + bytes)
        {
            new_start
        } else {
            remove(stream, segment)?;
            segment.start + segment.released_bytes()
        };
        for destination in destinations {
            destination.record_eviction(stream, segment.id, segment.start..end);
        }
        bytes = bytes.saturating_sub(end - segment.start);
    }
    Ok(())
}

/// Frees the lines before `offset`, and returns the new start. It punches a hole, so all offsets in the file stay
/// valid. Fails if no line would remain.
fn trim(stream: &Stream, segment: &Segment, offset: u64) -> io::Result<u64> {
    let file = File::options().read(true).write(true).open(stream.path(segment.id))?;
    let start = line_start(&file, offset)?;
    let metadata = file.metadata()?;
    if start >= metadata.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    stream.update(segment.id, |segment| segment.start = start);
    fallocate(&file, FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, start as i64)?;
    // Restore the modification time, by which queries skip old files.
    file.set_modified(metadata.modified()?)?;
    Ok(start)
}

fn remove(stream: &Stream, segment: &Segment) -> io::Result<()> {
    let path = stream.path(segment.id);
    remove_if_exists(&path).map_err(with_path(&path))?;
    stream.segments.lock().retain(|known| known.id != segment.id);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_largest_user_is_evicted_first() {
        // Columns: a title, the tenant and size of each stream, the limit, and the sizes that remain. All are in MiB.
        for (what, usages, bound, want) in [
            ("room", &[("a", 40), ("b", 60)][..], 100, &[40, 60][..]),
            ("a loud pod", &[("a", 10), ("a", 900), ("b", 20)], 100, &[10, 70, 20]),
            ("a loud namespace", &[("a", 30), ("a", 30), ("a", 30), ("b", 40)], 100, &[20, 20, 20, 40]),
            ("two loud namespaces", &[("a", 500), ("b", 900)], 100, &[50, 50]),
        ] {
            let usage = |(tenant, size): &(&'static str, u64)| StreamUsage { tenant, bytes: size * MIB, time: 0 };
            let kept = allocate(&usages.iter().map(usage).collect::<Vec<_>>(), bound * MIB);
            assert!(kept.iter().sum::<u64>() <= bound * MIB, "{what}");
            // `allocate` takes up to an eighth at a time, so the result may be off by that much.
            let is_near = |(kept, want): (&u64, &u64)| kept.abs_diff(want * MIB) <= want * MIB / 8;
            assert!(kept.iter().zip(want).all(is_near), "{what}: {kept:?}");
        }
    }

    #[test]
    fn many_small_pods_evict_their_own_oldest() {
        let mut usages = vec![StreamUsage { tenant: "quiet", bytes: 10, time: 0 }];
        usages.extend((1..=2100).map(|time| StreamUsage { tenant: "jobs", bytes: 10, time }));
        let kept = allocate(&usages, 2000 * MIB);
        // Only 2000 of the 2101 streams fit, so the oldest 101 streams of `jobs` are evicted.
        assert_eq!((kept[0], kept[1], kept[101], kept[102], kept[2100]), (10, 0, 0, 10, 10));
    }

    #[test]
    fn files_are_evicted_before_the_disk_is_under_pressure() {
        // Sizes are in MiB. Of the disk's 10,000, the reserve of 15 % and the margin of 256 must stay free: 1756.
        // Each row has the size of the logs, the free space, and the expected limit. The configured limit is 512.
        // The expected limit is logs + free - 1756, but at most 512 and at least 16 (`MIN_SIZE_LIMIT`).
        for (held, free, want) in [(0, 9000, 512), (512, 1500, 256), (300, 1756, 300), (512, 100, 16)] {
            assert_eq!(size_limit(512 * MIB, held * MIB, free * MIB, 10_000 * MIB), want * MIB, "{held} {free}");
        }
    }

    #[test]
    fn a_clock_that_is_set_back_expires_nothing() {
        // The segment was released at second 100, and is kept for 60 seconds.
        let expired = |now| is_expired(100 * time::SECOND, now * time::SECOND, 60);
        assert_eq!([0, 159, 160].map(expired), [false, false, true]);
    }
}
