//! The health checks `disk-space` and `disk-latency`, which measure the data disk's free space and the time of a
//! durable write.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use disk_layout::{MIB, format_size};
use tokio::sync::Mutex;

use super::{Status, Verdict, worst};
use crate::host::blocking;
use crate::machine::Machine;

const DATA: &str = "/var";
const PROBE: &str = "/var/lib/.latency-probe";
/// The share of free space or inodes below which the check warns. The kubelet evicts pods at 10 % of free space.
const LOW_PERCENT: u64 = 15;
/// With less free space, the disk counts as full: there is no room for an image layer or a compaction of etcd.
const FULL_BYTES: u64 = 128 * MIB;
/// A synced write that takes this long is slow. This is ten times etcd's recommended limit for the 99th percentile.
pub(super) const SLOW: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
struct Free {
    available: u64,
    total: u64,
}

pub(super) async fn space(machine: &Machine) -> Option<Verdict> {
    Some(match blocking::statvfs(machine.paths.at(DATA)).await {
        Ok(stat) => {
            let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
            let space = Free { available: bytes(stat.blocks_available()), total: bytes(stat.blocks()) };
            evaluate_space(space, Free { available: stat.files_available(), total: stat.files() })
        }
        Err(error) => (Status::Failed, format!("{DATA}: {error}")),
    })
}

fn evaluate_space(bytes: Free, inodes: Free) -> Verdict {
    let is_low = |free: Free| free.available < free.total / 100 * LOW_PERCENT;
    let free = format!("{} of {} free", format_size(bytes.available), format_size(bytes.total));
    let mut problems = Vec::new();
    if bytes.available < FULL_BYTES {
        problems.push((Status::Failed, format!("the data disk is full: {free}")));
    } else if is_low(bytes) {
        problems.push((Status::Warning, format!("the data disk is nearly full: {free}")));
    }
    if is_low(inodes) {
        let status = if inodes.available == 0 { Status::Failed } else { Status::Warning };
        problems.push((status, format!("the data disk has {} inodes left", inodes.available)));
    }
    // If there is no problem, the verdict is `Ok` with `free` as its message.
    worst(problems, free)
}

pub(super) async fn latency(machine: &Machine) -> Option<Verdict> {
    // The probing thread holds this lock, even after the check times out. A hung disk thus blocks only one thread.
    static PROBING: Mutex<()> = Mutex::const_new(());
    let guard = PROBING.lock().await;
    let path = machine.paths.at(PROBE);
    let probing = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        probe(&path)
    });
    Some(evaluate_latency(probing.await.unwrap_or_else(|error| Err(error.into()))))
}

/// Returns the median time of three synced writes.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn probe(path: &Path) -> io::Result<Duration> {
    // The file is overwritten and never truncated or deleted, since a full disk could not allocate a new block.
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    let mut times = [Duration::ZERO; 3];
    for time in &mut times {
        let start = Instant::now();
        file.write_all_at(&[0; 4096], 0)?;
        file.sync_data()?;
        *time = start.elapsed();
    }
    times.sort();
    Ok(times[1])
}

fn evaluate_latency(measured: io::Result<Duration>) -> Verdict {
    let takes = |time: Duration| format!("a synced write takes {:.1} ms", time.as_secs_f64() * 1e3);
    match measured {
        Ok(time) if time < SLOW => (Status::Ok, takes(time)),
        Ok(time) => (Status::Warning, format!("the data disk is slow: {}", takes(time))),
        Err(error) => (Status::Failed, format!("the data disk cannot be written: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_space_or_inodes_is_reported() {
        // The first two columns are the free MiB out of 10,000, and the free inodes out of 1,000.
        for (mebibytes, inodes, status, reason) in [
            (5000, 500, Status::Ok, "free"),
            (1000, 500, Status::Warning, "nearly full"),
            (100, 500, Status::Failed, "is full"),
            (5000, 20, Status::Warning, "20 inodes"),
            (1000, 0, Status::Failed, "free; the data disk has 0 inodes"),
        ] {
            let bytes = Free { available: mebibytes * MIB, total: 10_000 * MIB };
            let verdict = evaluate_space(bytes, Free { available: inodes, total: 1000 });
            assert!(verdict.0 == status && verdict.1.contains(reason), "{verdict:?}");
        }
    }

    #[test]
    fn a_slow_or_unwritable_disk_is_reported() {
        let slow = (Status::Warning, "the data disk is slow: a synced write takes 250.0 ms".to_owned());
        assert_eq!(evaluate_latency(Ok(Duration::from_millis(250))), slow);
        assert_eq!(evaluate_latency(Ok(Duration::from_millis(2))).0, Status::Ok);
        assert_eq!(evaluate_latency(Err(io::ErrorKind::ReadOnlyFilesystem.into())).0, Status::Failed);
    }
}
