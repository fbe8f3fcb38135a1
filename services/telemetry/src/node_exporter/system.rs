//! The metrics of CPUs, memory, kernel tables and the clock.

use std::path::Path;

use daemon::metrics::{Family, Page};
use procfs::{LoadAverage, Meminfo, VmStat};

use super::{numbers, parse, read, single};

/// The columns of a CPU's line in /proc/stat. The two guest columns that follow are included in `user` and `nice`.
const MODES: [&str; 8] = ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];

pub fn write(root: &Path, page: &mut Page) {
    cpus(&read(root, "proc/stat"), page);
    if let Some(meminfo) = parse(root, "proc/meminfo") {
        memory(&meminfo, page);
    }
    if let Some(VmStat(counters)) = parse(root, "proc/vmstat") {
        for (field, family) in [
            ("oom_kill", Family::counter("node_vmstat_oom_kill", "Out-of-memory (OOM) kills.")),
            (
                "pgmajfault",
                Family::counter("node_vmstat_pgmajfault", "Major page faults, which had to read from a disk."),
            ),
        ] {
            if let Some(count) = counters.get(field) {
                page.single(family, *count);
            }
        }
    }
    if let Some(load) = parse::<LoadAverage>(root, "proc/loadavg") {
        // The kernel writes two decimal places. Rounding removes the error of the parser's `f32`.
        let rounded = |load: f32| Some((f64::from(load) * 100.0).round() / 100.0);
        single(page, Family::gauge("node_load1", "Load average over 1 minute."), rounded(load.one));
        single(page, Family::gauge("node_load5", "Load average over 5 minutes."), rounded(load.five));
        single(page, Family::gauge("node_load15", "Load average over 15 minutes."), rounded(load.fifteen));
    }
    kernel_tables(root, page);
    uname(page);
}

/// Writes the CPU times and the boot time. It parses /proc/stat by hand, because `procfs` drops the CPU numbers. A
/// CPU's position in the list cannot replace its number, since offline CPUs are not listed.
fn cpus(stat: &str, page: &mut Page) {
    let name = page.family(Family::counter("node_cpu_seconds_total", "CPU time, by CPU and mode."));
    let ticks_per_second = procfs::ticks_per_second() as f64;
    let lines = stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
    // The line without a number holds the totals of all CPUs.
    for (cpu, times) in lines.filter(|(cpu, _)| !cpu.is_empty()) {
        for (mode, ticks) in MODES.into_iter().zip(numbers(times)) {
            page.sample(name, &[("cpu", cpu), ("mode", mode)], ticks / ticks_per_second);
        }
    }
    let boot_time = stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok());
    single(page, Family::gauge("node_boot_time_seconds", "Unix time at which the machine booted."), boot_time);
}

fn memory(meminfo: &Meminfo, page: &mut Page) {
    for (family, bytes) in [
        (Family::gauge("node_memory_Buffers_bytes", "Memory used for block device buffers."), Some(meminfo.buffers)),
        (Family::gauge("node_memory_Cached_bytes", "Memory used for the page cache."), Some(meminfo.cached)),
        (
            Family::gauge("node_memory_HardwareCorrupted_bytes", "Memory that the kernel has found to be corrupted."),
            meminfo.hardware_corrupted,
        ),
        (Family::gauge("node_memory_MemAvailable_bytes", "Memory available without swapping."), meminfo.mem_available),
        (Family::gauge("node_memory_MemFree_bytes", "Unused memory."), Some(meminfo.mem_free)),
        (Family::gauge("node_memory_MemTotal_bytes", "Total usable memory."), Some(meminfo.mem_total)),
        (
            Family::gauge("node_memory_SReclaimable_bytes", "Kernel slab memory that can be reclaimed."),
            meminfo.s_reclaimable,
        ),
        (Family::gauge("node_memory_Slab_bytes", "Kernel slab memory."), Some(meminfo.slab)),
        (Family::gauge("node_memory_SwapFree_bytes", "Unused swap space."), Some(meminfo.swap_free)),
        (Family::gauge("node_memory_SwapTotal_bytes", "Total swap space."), Some(meminfo.swap_total)),
    ] {
        single(page, family, bytes.map(|bytes| bytes as f64));
    }
}

/// Writes the size and the limit of the table of open files and of the conntrack table.
fn kernel_tables(root: &Path, page: &mut Page) {
    if let [allocated, _unused, maximum] = numbers(&read(root, "proc/sys/fs/file-nr"))[..] {
        single(page, Family::gauge("node_filefd_allocated", "Open files of all processes."), Some(allocated));
        single(page, Family::gauge("node_filefd_maximum", "Limit on open files of all processes."), Some(maximum));
    }
    let sysctl = |name: &str| read(root, &format!("proc/sys/net/netfilter/{name}")).trim().parse().ok();
    single(
        page,
        Family::gauge("node_nf_conntrack_entries", "Entries in the connection tracking (conntrack) table."),
        sysctl("nf_conntrack_count"),
    );
    single(
        page,
        Family::gauge("node_nf_conntrack_entries_limit", "Limit on the entries in the conntrack table."),
        sysctl("nf_conntrack_max"),
    );
}

fn uname(page: &mut Page) {
    let sysctl = |name| read(Path::new("/proc/sys/kernel"), name).trim().to_owned();
    let name = page
        .family(Family::gauge("node_uname_info", "Always 1. The labels give the host name and the kernel version."));
    page.sample(
        name,
        &[
            ("domainname", &sysctl("domainname")),
            ("machine", std::env::consts::ARCH),
            ("nodename", &sysctl("hostname")),
            ("release", &sysctl("osrelease")),
            ("sysname", &sysctl("ostype")),
            ("version", &sysctl("version")),
        ],
        1,
    );
}

pub fn clock(page: &mut Page) {
    let now = jiff::Timestamp::now().as_millisecond() as f64 / 1e3;
    single(page, Family::gauge("node_time_seconds", "Unix time according to the machine's clock."), Some(now));
    let Ok(clock) = linux::clock::accuracy() else { return };
    for (family, value) in [
        (Family::gauge("node_timex_maxerror_seconds", "Maximum error of the clock."), clock.max_error_seconds),
        (
            Family::gauge("node_timex_offset_seconds", "Clock offset that the kernel has yet to correct."),
            clock.offset_seconds,
        ),
        (
            Family::gauge("node_timex_sync_status", "1 if the clock is synchronized, otherwise 0."),
            f64::from(clock.is_synchronized),
        ),
    ] {
        page.single(family, value);
    }
}
