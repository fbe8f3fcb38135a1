//! Processors, memory, the kernel's tables and the clock.

use std::path::Path;

use daemon::metrics::{Kind, Page};

use super::{Column, family, numbers, read, single};

/// The columns of a processor's line in /proc/stat. The two for guests that follow are part of the first two.
const MODES: [&str; 8] = ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
/// `USER_HZ`, a fixed part of the Linux ABI.
const TICKS: f64 = 100.0;

const MEMORY: &[&str] =
    &["Buffers", "Cached", "MemAvailable", "MemFree", "MemTotal", "SReclaimable", "Slab", "SwapFree", "SwapTotal"];

/// Files of a few numbers.
const FILES: &[(&str, &[Column])] = &[
    (
        "proc/loadavg",
        &[
            ("node_load1", "Load average over a minute.", 0, 1.0),
            ("node_load5", "Load average over 5 minutes.", 1, 1.0),
            ("node_load15", "Load average over 15 minutes.", 2, 1.0),
        ],
    ),
    (
        "proc/sys/fs/file-nr",
        &[
            ("node_filefd_allocated", "Open files of all processes.", 0, 1.0),
            ("node_filefd_maximum", "Limit on open files of all processes.", 2, 1.0),
        ],
    ),
    ("proc/sys/net/netfilter/nf_conntrack_count", &[("node_nf_conntrack_entries", "Tracked connections.", 0, 1.0)]),
    (
        "proc/sys/net/netfilter/nf_conntrack_max",
        &[("node_nf_conntrack_entries_limit", "Limit on tracked connections.", 0, 1.0)],
    ),
];

pub fn write(root: &Path, page: &mut Page) {
    let stat = read(root, "proc/stat");
    processors(&stat, page);
    single(page, "node_boot_time_seconds", "Unix time of the boot.", field(&stat, "btime"));
    let memory = read(root, "proc/meminfo");
    for name in MEMORY {
        let bytes = field(&memory, name).map(|kib| kib * 1024.0);
        single(page, &format!("node_memory_{name}_bytes"), &format!("{name} of /proc/meminfo."), bytes);
    }
    let events = read(root, "proc/vmstat");
    for (name, help) in [("oom_kill", "Kills for lack of memory."), ("pgmajfault", "Page faults that read a disk.")] {
        if let Some(count) = field(&events, name) {
            page.single(&format!("node_vmstat_{name}"), Kind::Counter, help, count);
        }
    }
    for (file, columns) in FILES {
        let numbers = numbers(&read(root, file));
        for (name, help, index, factor) in *columns {
            single(page, name, help, numbers.get(*index).map(|number| number * factor));
        }
    }
    uname(page);
}

/// Returns the number after `name` in a file with one on each line.
fn field(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix([' ', ':']))?;
    numbers(rest).first().copied()
}

fn processors(stat: &str, page: &mut Page) {
    const NAME: &str = "node_cpu_seconds_total";
    family(page, NAME, "Time of each processor in each mode.");
    let lines = stat.lines().filter_map(|line| line.strip_prefix("cpu")?.split_once(' '));
    // The line without a number has the sums.
    for (cpu, times) in lines.filter(|(cpu, _)| !cpu.is_empty()) {
        for (mode, ticks) in MODES.into_iter().zip(numbers(times)) {
            page.sample(NAME, &[("cpu", cpu), ("mode", mode)], ticks / TICKS);
        }
    }
}

fn uname(page: &mut Page) {
    let kernel = |file| read(Path::new("/proc/sys/kernel"), file);
    let [domain, node, release, system, version] =
        ["domainname", "hostname", "osrelease", "ostype", "version"].map(kernel);
    let labels = [
        ("domainname", domain.trim()),
        ("machine", std::env::consts::ARCH),
        ("nodename", node.trim()),
        ("release", release.trim()),
        ("sysname", system.trim()),
        ("version", version.trim()),
    ];
    family(page, "node_uname_info", "1, with the names of the machine and its kernel as labels.");
    page.sample("node_uname_info", &labels, 1);
}

pub fn clock(page: &mut Page) {
    let now = jiff::Timestamp::now().as_millisecond() as f64 / 1e3;
    single(page, "node_time_seconds", "Unix time by the machine's clock.", Some(now));
    let Ok(clock) = linux::clock::accuracy() else { return };
    for (name, help, value) in [
        ("node_timex_maxerror_seconds", "The most by which the clock can be wrong.", clock.max_error_seconds),
        ("node_timex_offset_seconds", "What the kernel has yet to correct the clock by.", clock.offset_seconds),
        ("node_timex_sync_status", "1 if the clock is synchronized.", f64::from(clock.is_synchronized)),
    ] {
        single(page, name, help, Some(value));
    }
}
