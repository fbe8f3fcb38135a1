//! Node-level resource usage, read from the kernel.

use std::fs;
use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::Interface;
use crate::cgroups::usage::{PRESSURES, Psi};
use crate::machine_info::available_memory;

/// File system capacity and availability, in bytes and inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsStats {
    pub capacity: u64,
    pub available: u64,
    pub inodes: u64,
    pub inodes_free: u64,
}

impl FsStats {
    /// Queries the file system that contains `path`. Blocks.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    pub(super) fn of(path: &Path) -> Option<FsStats> {
        let stat = statvfs(path).ok()?;
        let unit = stat.fragment_size();
        Some(FsStats {
            capacity: stat.blocks() * unit,
            available: stat.blocks_available() * unit,
            inodes: stat.files(),
            inodes_free: stat.files_available(),
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeStats {
    /// CPU time since boot in nanoseconds.
    pub cpu: u64,
    /// Total, free, available and anonymous bytes.
    pub memory: [u64; 4],
    /// Bytes in the page cache.
    pub cache: u64,
    /// Total and free bytes.
    pub swap: (u64, u64),
    /// Total and major page faults.
    pub faults: (u64, u64),
    /// Current and maximum number of tasks.
    pub tasks: (u64, u64),
    /// Boot time in Unix seconds.
    pub booted_at: u64,
    /// The default route's interface comes first.
    pub interfaces: Vec<Interface>,
    pub pressure: [Option<Psi>; 3],
}

impl NodeStats {
    /// Blocks while the kernel lists the network interfaces and routes.
    pub(super) fn read() -> NodeStats {
        let file = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let stat = file("/proc/stat");
        let memory = file("/proc/meminfo");
        let vm = file("/proc/vmstat");
        let kib = |name: &str| field(&memory, &format!("{name}:")) * 1024;
        let available = available_memory().and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(0);
        NodeStats {
            cpu: cpu_time(&stat),
            memory: [kib("MemTotal"), kib("MemFree"), available, kib("AnonPages")],
            cache: kib("Cached") + kib("Buffers"),
            swap: (kib("SwapTotal"), kib("SwapFree")),
            faults: (field(&vm, "pgfault"), field(&vm, "pgmajfault")),
            tasks: (tasks(&file("/proc/loadavg")), file("/proc/sys/kernel/pid_max").trim().parse().unwrap_or(0)),
            pressure: PRESSURES.map(|resource| Psi::parse(&file(&format!("/proc/pressure/{resource}")))),
            booted_at: field(&stat, "btime"),
            interfaces: interfaces(&file("/proc/net/dev"), &file("/proc/net/route")),
        }
    }
}

/// Parses the number on the line that starts with `name`.
fn field(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix([' ', '\t']));
    line.and_then(|l| l.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Sums the 10 ms ticks in the first line of /proc/stat, excluding idle and iowait.
fn cpu_time(stat: &str) -> u64 {
    let line = stat.lines().next().unwrap_or_default();
    let ticks = line.split_whitespace().skip(1).take(8).map(|n| n.parse::<u64>().unwrap_or(0));
    ticks.enumerate().filter(|(at, _)| !matches!(at, 3 | 4)).map(|(_, n)| n).sum::<u64>() * 10_000_000
}

fn tasks(loadavg: &str) -> u64 {
    loadavg.split_whitespace().nth(3).and_then(|t| t.split('/').nth(1)?.parse().ok()).unwrap_or(0)
}

fn interfaces(devices: &str, routes: &str) -> Vec<Interface> {
    let default = routes.lines().skip(1).find_map(|l| {
        let mut columns = l.split_whitespace();
        let name = columns.next()?;
        (columns.next()? == "00000000").then_some(name)
    });
    let mut found: Vec<Interface> = devices.lines().skip(2).filter_map(interface).collect();
    found.sort_by_key(|i| Some(i.name.as_str()) != default);
    found
}

/// Lists the interfaces in the network namespace of a process.
pub(super) fn interfaces_of(pid: i32) -> Vec<Interface> {
    interfaces(&fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default(), "")
}

fn interface(line: &str) -> Option<Interface> {
    let (name, numbers) = line.split_once(':')?;
    let numbers: Vec<u64> = numbers.split_whitespace().map(|n| n.parse().unwrap_or(0)).collect();
    let name = name.trim();
    // veth traffic is attributed to the pods.
    if name == "lo" || name.starts_with("veth") || numbers.len() < 12 {
        return None;
    }
    let packets = Some([1, 3, 9, 11].map(|at| numbers[at]));
    Some(Interface {
        name: name.to_owned(),
        received: (numbers[0], numbers[2]),
        sent: (numbers[8], numbers[10]),
        packets,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_stats() {
        assert_eq!(cpu_time("cpu  1 2 3 100 50 4 5 6 7 8\ncpu0 1\n"), 21 * 10_000_000);
        assert_eq!(field("MemFree:        7 kB\nMemTotal: 9 kB\n", "MemTotal:"), 9);
        assert_eq!(field("pgfaults 3\npgfault 4\n", "pgfault"), 4);
        assert_eq!(tasks("0.1 0.2 0.3 1/77 9"), 77);
        let devices = "Inter-|\n face |\n    lo: 1 0 0 0 0 0 0 0 1 0 0 0 0 0 0 0\n  eth1: 5 11 1 12 0 0 0 0 6 13 2 14 0 0 0 0\n  eth0: 7 0 0 0 0 0 0 0 8 0 0 0 0 0 0 0\n veth1: 9 0 0 0 0 0 0 0 9 0 0 0 0 0 0 0\n";
        let routes = "Iface Destination\neth1 0001A8C0 0\neth0 00000000 1\n";
        let found = interfaces(devices, routes);
        assert_eq!(found.iter().map(|i| i.name.as_str()).collect::<Vec<_>>(), ["eth0", "eth1"]);
        assert_eq!((found[1].received, found[1].sent), ((5, 1), (6, 2)));
        assert_eq!(found[1].packets, Some([11, 12, 13, 14]));
    }
}
