//! Parses cgroup v1 and v2 statistics. Pure: the caller supplies the file contents.

use std::collections::BTreeMap;

use serde::Serialize;

use super::settings::{Version, parse_limit};

/// CPU and memory usage of a cgroup; `None` where it is not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Sample time in Unix nanoseconds.
    pub time: i64,
    /// Cumulative CPU time in nanoseconds.
    pub cpu: Option<u64>,
    /// Recent CPU usage in billionths of a core. It takes two samples to compute.
    pub nano_cores: Option<u64>,
    /// Bytes in use, excluding reclaimable caches.
    pub working_set: Option<u64>,
    /// Bytes in use, including caches.
    pub memory: Option<u64>,
    /// Bytes of anonymous memory.
    pub rss: Option<u64>,
    /// Bytes remaining until the limit.
    pub available: Option<u64>,
    /// Total and major page faults.
    pub faults: Option<(u64, u64)>,
    /// Swap usage in bytes.
    pub swap: Option<u64>,
}

/// A cgroup's limits and further counters; `None` where the kernel reports nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CgroupStats {
    /// From the root of the hierarchy, with a leading slash. Empty if it is not known.
    pub path: String,
    pub shares: Option<i128>,
    /// CFS period in microseconds.
    pub period: Option<i128>,
    /// CFS quota in microseconds, if limited.
    pub quota: Option<i128>,
    /// Elapsed periods, throttled periods and throttled nanoseconds.
    pub throttled: Option<[u64; 3]>,
    /// Memory limit in bytes, if any.
    pub memory: Option<i128>,
    /// Bytes in the page cache.
    pub cache: Option<u64>,
    /// Limit on the bytes in swap, if any. cgroup v1 has none apart from memory.
    pub swap_limit: Option<i128>,
    /// Number of OOM kills.
    pub oom_kills: Option<u64>,
    /// Number of processes and threads.
    pub tasks: Option<u64>,
    /// Bytes read and written, reads and writes, by device (`MAJOR:MINOR`).
    pub disks: BTreeMap<String, [u64; 4]>,
    /// For each of [`PRESSURES`]; cgroup v1 has none.
    pub pressure: [Option<Psi>; 3],
}

/// The resources with pressure stall information (KEP-4205).
pub const PRESSURES: [&str; 3] = ["cpu", "memory", "io"];

/// The time in which some tasks, and in which all tasks, waited for a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Psi {
    pub some: Stall,
    pub full: Stall,
}

/// Microseconds in all, and percentages over the last 10, 60 and 300 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Stall {
    pub total: u64,
    avg10: f64,
    avg60: f64,
    avg300: f64,
}

impl Psi {
    /// Parses lines like `some avg10=0.12 avg60=0.00 avg300=0.00 total=42`.
    pub fn parse(text: &str) -> Option<Psi> {
        let stall = |kind: &str| {
            let line = text.lines().find(|line| line.starts_with(kind))?;
            let field = |key: &str| line.split(' ').find_map(|word| word.strip_prefix(key));
            let [avg10, avg60, avg300] = ["avg10=", "avg60=", "avg300="].map(|key| field(key)?.parse().ok());
            Some(Stall { total: field("total=")?.parse().ok()?, avg10: avg10?, avg60: avg60?, avg300: avg300? })
        };
        Some(Psi { some: stall("some")?, full: stall("full").unwrap_or_default() })
    }
}

/// Values at or above this mean no limit.
const UNLIMITED: i128 = 1 << 62;

/// Reads each file once. The caller has to set the time and the path.
pub fn read(version: Version, file: &dyn Fn(&str) -> Option<String>) -> (Usage, CgroupStats) {
    let number = |name: &str| parse_limit(&file(name)?);
    let count = |name: &str| file(name)?.trim().parse::<u64>().ok();
    let limit = |name: &str| number(name).filter(|n| (0..UNLIMITED).contains(n));
    let [cpu, memory] = ["cpu.stat", "memory.stat"].map(|name| file(name).unwrap_or_default());
    let (mut usage, mut stats, inactive_file) = match version {
        Version::V1 => {
            let usage = Usage {
                cpu: count("cpuacct.usage"),
                rss: value(&memory, "total_rss"),
                faults: value(&memory, "total_pgfault").zip(value(&memory, "total_pgmajfault")),
                swap: value(&memory, "total_swap"),
                ..Usage::default()
            };
            let stats = CgroupStats {
                shares: number("cpu.shares"),
                period: number("cpu.cfs_period_us"),
                quota: limit("cpu.cfs_quota_us"),
                throttled: all(["nr_periods", "nr_throttled", "throttled_time"].map(|key| value(&cpu, key))),
                cache: value(&memory, "total_cache"),
                oom_kills: file("memory.oom_control").and_then(|text| value(&text, "oom_kill")),
                disks: disks_v1(
                    &file("blkio.throttle.io_service_bytes_recursive").unwrap_or_default(),
                    &file("blkio.throttle.io_serviced_recursive").unwrap_or_default(),
                ),
                ..CgroupStats::default()
            };
            (usage, stats, value(&memory, "total_inactive_file"))
        }
        Version::V2 => {
            let nanoseconds = |key| value(&cpu, key).map(|micros| micros.saturating_mul(1000));
            let usage = Usage {
                cpu: nanoseconds("usage_usec"),
                rss: value(&memory, "anon"),
                faults: value(&memory, "pgfault").zip(value(&memory, "pgmajfault")),
                swap: count("memory.swap.current"),
                ..Usage::default()
            };
            let cpu_max = file("cpu.max").unwrap_or_default();
            let stats = CgroupStats {
                shares: number("cpu.weight").map(|weight| 2 + (weight - 1) * 262_142 / 9999),
                period: cpu_max.split_whitespace().nth(1).and_then(|period| period.parse().ok()),
                quota: cpu_max.split_whitespace().next().and_then(|quota| quota.parse().ok()),
                throttled: all([value(&cpu, "nr_periods"), value(&cpu, "nr_throttled"), nanoseconds("throttled_usec")]),
                cache: value(&memory, "file"),
                swap_limit: limit("memory.swap.max"),
                oom_kills: file("memory.events").and_then(|text| value(&text, "oom_kill")),
                pressure: PRESSURES.map(|resource| Psi::parse(&file(&format!("{resource}.pressure"))?)),
                disks: disks_v2(&file("io.stat").unwrap_or_default()),
                ..CgroupStats::default()
            };
            (usage, stats, value(&memory, "inactive_file"))
        }
    };
    let (limit_file, usage_file) = version.memory_files();
    stats.tasks = count("pids.current");
    stats.memory = limit(limit_file);
    usage.memory = count(usage_file);
    usage.working_set = usage.memory.zip(inactive_file).map(|(all, inactive)| all.saturating_sub(inactive));
    let limit = stats.memory.and_then(|bytes| u64::try_from(bytes).ok());
    usage.available = limit.zip(usage.working_set).map(|(limit, used)| limit.saturating_sub(used));
    (usage, stats)
}

/// Returns the memory that a cgroup has left, and its limit, in bytes. `None` if it has no limit.
///
/// Unlike upstream, this counts the active page cache as available, as the signal for the node's memory does. The
/// kernel reclaims that cache, so a database that reads its files must not cause an eviction.
pub fn available_memory(version: Version, file: &dyn Fn(&str) -> Option<String>) -> Option<(i128, i128)> {
    let (limit, usage) = version.memory_files();
    let limit = parse_limit(&file(limit)?).filter(|bytes| (0..UNLIMITED).contains(bytes))?;
    let (active, inactive) = match version {
        Version::V1 => ("total_active_file", "total_inactive_file"),
        Version::V2 => ("active_file", "inactive_file"),
    };
    let statistics = file("memory.stat")?;
    let page_cache = i128::from(value(&statistics, active)?) + i128::from(value(&statistics, inactive)?);
    let used = parse_limit(&file(usage)?)? - page_cache;
    Some((limit - used.clamp(0, limit), limit))
}

fn all(values: [Option<u64>; 3]) -> Option<[u64; 3]> {
    let [a, b, c] = values;
    Some([a?, b?, c?])
}

/// Looks up `key` in `KEY VALUE` lines.
fn value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

/// Parses lines like `254:0 Read 4096` from the byte and operation count files.
fn disks_v1(bytes: &str, counts: &str) -> BTreeMap<String, [u64; 4]> {
    let mut disks = BTreeMap::<String, [u64; 4]>::new();
    for (text, first) in [(bytes, 0), (counts, 2)] {
        for line in text.lines() {
            let mut words = line.split(' ');
            let (Some(device), Some(operation), Some(Ok(amount))) =
                (words.next(), words.next(), words.next().map(str::parse))
            else {
                continue;
            };
            let at = match operation {
                "Read" => first,
                "Write" => first + 1,
                _ => continue,
            };
            disks.entry(device.to_owned()).or_default()[at] = amount;
        }
    }
    disks
}

/// Parses lines like `254:0 rbytes=4096 wbytes=0 rios=1 wios=0 …`.
fn disks_v2(text: &str) -> BTreeMap<String, [u64; 4]> {
    let one = |line: &str| -> Option<(String, [u64; 4])> {
        let (device, rest) = line.split_once(' ')?;
        let field = |key: &str| rest.split(' ').find_map(|word| word.strip_prefix(key)?.parse().ok()).unwrap_or(0);
        Some((device.to_owned(), ["rbytes=", "wbytes=", "rios=", "wios="].map(field)))
    };
    text.lines().filter_map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v1_and_v2_yield_the_same_statistics() {
        let one = |name: &str| match name {
            "cpu.shares" => Some("1024"),
            "cpu.cfs_period_us" => Some("100000"),
            "cpu.cfs_quota_us" => Some("50000"),
            "cpu.stat" => Some("nr_periods 9\nnr_throttled 3\nthrottled_time 7000\n"),
            "cpuacct.usage" => Some("1000\n"),
            "pids.current" => Some("3\n"),
            "memory.limit_in_bytes" => Some("9223372036854771712"),
            "memory.usage_in_bytes" => Some("90\n"),
            "memory.stat" => Some(
                "cache 1\nswap 2\ntotal_cache 30\ntotal_rss_huge 1\ntotal_rss 50\ntotal_swap 40\n\
                 total_pgfault 6\ntotal_pgmajfault 5\ntotal_inactive_file 20\n",
            ),
            "memory.oom_control" => Some("oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            "blkio.throttle.io_service_bytes_recursive" => {
                Some("254:0 Read 10\n254:0 Write 20\n254:0 Sync 5\nTotal 30\n")
            }
            "blkio.throttle.io_serviced_recursive" => Some("254:0 Read 1\n254:0 Write 2\nTotal 3\n"),
            _ => None,
        };
        let two = |name: &str| match name {
            "cpu.weight" => Some("39\n"),
            "cpu.max" => Some("50000 100000\n"),
            "cpu.stat" => Some("usage_usec 1\nnr_periods 9\nnr_throttled 3\nthrottled_usec 7\n"),
            "memory.max" => Some("max\n"),
            "pids.current" => Some("3\n"),
            "memory.current" => Some("90\n"),
            "memory.stat" => Some("anon 50\nfile_mapped 1\nfile 30\ninactive_file 20\npgfault 6\npgmajfault 5\n"),
            "memory.swap.current" => Some("40\n"),
            "memory.swap.max" => Some("max\n"),
            "memory.events" => Some("low 0\noom 1\noom_kill 2\n"),
            "io.stat" => Some("254:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n"),
            _ => None,
        };
        let usage = Usage {
            cpu: Some(1000),
            working_set: Some(70),
            memory: Some(90),
            rss: Some(50),
            faults: Some((6, 5)),
            swap: Some(40),
            ..Usage::default()
        };
        let stats = CgroupStats {
            shares: Some(1024),
            period: Some(100_000),
            quota: Some(50_000),
            throttled: Some([9, 3, 7000]),
            cache: Some(30),
            oom_kills: Some(2),
            tasks: Some(3),
            disks: BTreeMap::from([("254:0".to_owned(), [10, 20, 1, 2])]),
            ..CgroupStats::default()
        };
        assert_eq!(read(Version::V1, &|name| one(name).map(str::to_owned)), (usage, stats.clone()));
        // A weight is coarser than shares.
        let shares = Some(2 + 38 * 262_142 / 9999);
        assert_eq!(read(Version::V2, &|name| two(name).map(str::to_owned)), (usage, CgroupStats { shares, ..stats }));
        assert_eq!(read(Version::V2, &|_| None), Default::default());
    }

    #[test]
    fn available_bytes_are_the_limit_less_the_working_set() {
        for (limit, inactive, working_set, available) in
            [("1000", 300, 600, Some(400)), ("500", 300, 600, Some(0)), ("max", 950, 0, None)]
        {
            let file = |name: &str| match name {
                "memory.max" => Some(limit.to_owned()),
                "memory.current" => Some("900\n".to_owned()),
                "memory.stat" => Some(format!("inactive_file {inactive}\n")),
                _ => None,
            };
            let (usage, _) = read(Version::V2, &file);
            assert_eq!((usage.working_set, usage.available), (Some(working_set), available), "{limit}");
        }
    }

    #[test]
    fn page_cache_counts_as_available() {
        for (limit, expected) in [("1000\n", Some((450, 1000))), ("max\n", None)] {
            let file = |name: &str| match name {
                "memory.max" => Some(limit.to_owned()),
                "memory.current" => Some("900\n".to_owned()),
                _ => Some("active_file 50\ninactive_file 300\n".to_owned()),
            };
            assert_eq!(available_memory(Version::V2, &file), expected);
        }
    }
}
