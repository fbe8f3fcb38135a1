//! Gathers what the dashboard shows. The dashboard refreshes every few seconds, so only a few small files are read.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use machine_api::v1::{self, SummaryResponse, Usage};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use procfs::{FromRead as _, FromReadSI as _, KernelStats, LoadAverage, current_system_info};

use crate::host::blocking::DATA_DISK;
use crate::machine::{Machine, Paths, Phase};

const LOG: &str = "/var/log/services/machined.log";
/// How much of the log's end is read. This is enough to fill a large terminal.
const LOG_BYTES: u64 = 8 * 1024;
/// The minimum interval between CPU samples, in clock ticks of 10 ms. A shorter interval would be mostly noise.
const MIN_TICKS: u64 = 100;

/// If the data disk does not answer within this time, the summary leaves out the disk's usage and the log.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// The lines of machined's log that a reader may see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Log {
    Nothing,
    /// Warnings and errors, which PID 1 prints on the console anyway.
    Warnings,
    Everything,
}

/// The CPUs' times since boot, in clock ticks.
#[derive(Debug, Clone, Copy)]
struct Sample {
    busy: u64,
    total: u64,
    /// The CPU usage since the previous sample.
    percent: u32,
}

pub(crate) async fn collect(machine: &Machine, log: Log) -> Result<SummaryResponse, init_api::Error> {
    static CPU: Mutex<Sample> = Mutex::new(Sample { busy: 0, total: 0, percent: 0 });
    let services = machine.init.services().await?;
    let read_disk = |paths: &Paths| (data(&paths.at("/var")), tail(&paths.at(LOG)).unwrap_or_default());
    let from_disk = tokio::time::timeout(DISK_TIMEOUT, DATA_DISK.run_with(&machine.paths, read_disk)).await;
    let (data, log_tail) = from_disk.unwrap_or_default();
    let read = |path| fs::read_to_string(machine.paths.at(path)).unwrap_or_default();
    let stats = KernelStats::from_file(machine.paths.at("/proc/stat"), current_system_info()).ok();
    let mut cpu = CPU.lock().unwrap_or_else(PoisonError::into_inner);
    *cpu = cpu.next(stats.as_ref());
    let phase = machine.phase.borrow().clone();
    let member_state = machine.membership.state.borrow().clone();
    Ok(SummaryResponse {
        hostname: read("/proc/sys/kernel/hostname").trim().to_owned(),
        role: machine.role.get().copied().unwrap_or_default().to_owned(),
        version: crate::upgrade::version(machine),
        uptime_seconds: linux::clock::since_boot().as_secs(),
        phase: match phase {
            Phase::Booting => v1::Phase::Booting,
            Phase::Locked(_) => v1::Phase::Locked,
            Phase::Maintenance(_) => v1::Phase::Maintenance,
            Phase::Joining(_) => v1::Phase::Joining,
            Phase::Running => v1::Phase::Running,
        }
        .into(),
        reason: member_state.inactive_reason().unwrap_or(phase.reason()).to_owned(),
        network: Some(machine.network.borrow().clone()),
        time: Some(machine.time.borrow().clone()),
        cpus: stats.map_or(0, |stats| stats.cpu_time.len() as u32),
        cpu_percent: cpu.percent,
        load: load_averages(&machine.paths.at("/proc/loadavg")),
        memory: memory(),
        data,
        services,
        log: log_lines(&log_tail, log),
    })
}

impl Sample {
    /// Takes a new sample from /proc/stat (proc_stat(5)). Returns `self` if too little time has passed since `self`.
    fn next(self, stats: Option<&KernelStats>) -> Self {
        let Some(KernelStats { total: ticks, cpu_time, .. }) = stats else { return self };
        // The CPU time of virtual machines (`guest`) is not added, because `user` and `nice` already include it.
        let busy = ticks.user
            + ticks.nice
            + ticks.system
            + [ticks.irq, ticks.softirq, ticks.steal].into_iter().flatten().sum::<u64>();
        let total = busy + ticks.idle + ticks.iowait.unwrap_or(0);
        let passed = total.saturating_sub(self.total);
        // The ticks are summed over all CPUs, so the minimum is multiplied by the number of CPUs.
        if passed < MIN_TICKS * cpu_time.len().max(1) as u64 {
            return self;
        }
        Self { busy, total, percent: (busy.saturating_sub(self.busy) * 100 / passed).min(100) as u32 }
    }
}

/// Reads the load averages over 1, 5 and 15 minutes, with the two decimals that the kernel prints.
fn load_averages(path: &Path) -> Vec<f64> {
    let Ok(load) = LoadAverage::from_file(path) else { return Vec::new() };
    [load.one, load.five, load.fifteen].into_iter().map(|load| (f64::from(load) * 100.0).round() / 100.0).collect()
}

fn memory() -> Option<Usage> {
    let memory = crate::host::meminfo::read().ok()?;
    let total_bytes = memory.total_bytes;
    Some(Usage { used_bytes: total_bytes.saturating_sub(memory.available_bytes), total_bytes })
}

/// Returns the usage of the DATA partition, or `None` while a tmpfs is still mounted in its place.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn data(path: &Path) -> Option<Usage> {
    let stat = statfs(path).ok().filter(|stat| stat.filesystem_type() != TMPFS_MAGIC)?;
    let block = u64::try_from(stat.block_size()).ok()?;
    Some(Usage { used_bytes: (stat.blocks() - stat.blocks_free()) * block, total_bytes: stat.blocks() * block })
}

/// Reads the whole lines near the end of a file.
fn tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    let start = file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES)))?;
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    // The first line is probably incomplete, unless reading began at the start of the file.
    let partial_lines = usize::from(start > 0);
    Ok(String::from_utf8_lossy(&bytes).split_inclusive('\n').skip(partial_lines).collect())
}

/// Selects the lines that `log` allows, and shortens each from `TIMESTAMP LEVEL MODULE: MESSAGE` to `HH:MM:SS LEVEL
/// MESSAGE`. Lines in another format are shown only with `Log::Everything`.
fn log_lines(text: &str, log: Log) -> Vec<String> {
    let shorten = |line: &str| {
        let (time, rest) = line.split_once(' ')?;
        let (level, rest) = rest.trim_start().split_once(' ')?;
        let is_shown = match log {
            Log::Nothing => false,
            Log::Warnings => matches!(level, "WARN" | "ERROR"),
            Log::Everything => true,
        };
        // `HH:MM:SS` is the first 8 characters after the `T` of an RFC 3339 timestamp.
        let (_date, time) = time.split_once('T')?;
        let time = time.get(..8)?;
        let (_module, message) = rest.split_once(": ")?;
        if is_shown { Some(format!("{time} {level} {message}")) } else { None }
    };
    let mut lines = Vec::new();
    for line in text.lines() {
        if let Some(short) = shorten(line) {
            lines.push(short);
        } else if log == Log::Everything {
            lines.push(line.to_owned());
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_covers_the_time_since_the_last_sample() {
        let mut sample = Sample { busy: 0, total: 0, percent: 0 };
        // The ticks are user, nice, system, idle, iowait, irq, softirq, steal, guest and guest_nice.
        for (ticks, percent) in [
            // 200 of 1000 ticks are busy.
            ("100 0 100 700 100 0 0 0 50 0", 20),
            // Only 90 ticks have passed, and a new sample of two CPUs needs 200.
            ("190 0 100 700 100 0 0 0 50 0", 20),
            // 150 of the 200 ticks since the first row are busy.
            ("250 0 100 750 100 0 0 0 50 0", 75),
            // A file that cannot be parsed leaves the sample unchanged.
            ("", 75),
        ] {
            let text = format!("cpu  {ticks}\ncpu0 1 1 1 1\ncpu1 1 1 1 1\nintr 5\nctxt 1\nbtime 1\nprocesses 1\n");
            sample = sample.next(KernelStats::from_read(text.as_bytes(), current_system_info()).ok().as_ref());
            assert_eq!(sample.percent, percent, "{ticks}");
        }
    }

    #[test]
    fn log_lines_are_filtered_and_shortened() {
        let text = "2026-01-02T03:04:05.678Z  INFO machined::a: not a WARN line\n\
                    2026-01-02T03:04:06.678Z  WARN machined::b: network: no card\nfree text\n";
        let warning = "03:04:06 WARN network: no card";
        assert!(log_lines(text, Log::Nothing).is_empty());
        assert_eq!(log_lines(text, Log::Warnings), [warning]);
        assert_eq!(log_lines(text, Log::Everything), ["03:04:05 INFO not a WARN line", warning, "free text"]);
    }
}
