//! Hardware and OS information, and the node capacity and labels derived from it.

use std::fs;
use std::path::Path;

use apimachinery::quantity::Quantity;
use nix::sys::statvfs::statvfs;
use procfs::sys::kernel;
use procfs::{Current as _, LoadAverage, Meminfo};

use crate::config::KubeletConfiguration;
use crate::config::thresholds::{self, Signal};
use crate::pod::Map;

/// Properties that are read once at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineInfo {
    pub cpus: usize,
    /// Total memory in bytes.
    pub memory: i128,
    /// Total swap in bytes.
    pub swap: i128,
    /// (page size in KiB, preallocated bytes) for each huge page size.
    pub huge_pages: Vec<(u64, i128)>,
    /// Capacity of the root directory's file system in bytes.
    pub disk: u128,
    /// True if the host uses the unified cgroup hierarchy.
    pub cgroup2: bool,
    pub apparmor: bool,
    pub is_in_user_namespace: bool,
    /// The `thermal_throttle` directory of each CPU that has one.
    pub throttle_counters: Vec<String>,
    pub machine_id: String,
    pub system_uuid: String,
    pub boot_id: String,
    pub kernel: String,
    pub os_image: String,
}

/// The node's pressure conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    pub memory: bool,
    pub disk: bool,
    pub pid: bool,
}

impl MachineInfo {
    pub fn detect(root: &Path) -> MachineInfo {
        let line = |path: &str| fs::read_to_string(path).map(|t| t.trim().to_owned()).unwrap_or_default();
        let machine_id = line("/etc/machine-id");
        let uuid = line("/sys/class/dmi/id/product_uuid");
        let memory = memory().unwrap_or_default();
        MachineInfo {
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory: memory.total,
            swap: memory.swap,
            disk: disk_capacity(root).unwrap_or(0),
            huge_pages: huge_pages(Path::new("/sys/kernel/mm/hugepages")),
            cgroup2: Path::new("/sys/fs/cgroup/cgroup.controllers").exists(),
            apparmor: line("/sys/module/apparmor/parameters/enabled") == "Y",
            is_in_user_namespace: maps_users(&line("/proc/self/uid_map")),
            throttle_counters: throttle_counters(),
            system_uuid: if uuid.is_empty() { machine_id.clone() } else { uuid },
            machine_id,
            boot_id: line("/proc/sys/kernel/random/boot_id"),
            kernel: line("/proc/sys/kernel/osrelease"),
            os_image: os_image(&fs::read_to_string("/etc/os-release").unwrap_or_default()),
        }
    }

    /// Returns capacity minus reservations and hard eviction thresholds.
    pub fn allocatable(&self, config: &KubeletConfiguration) -> Map {
        let mut amounts = self.capacity(config);
        let cpu = (i128::try_from(self.cpus).unwrap_or(0) * 1000 - config.reserved("cpu")).max(0);
        let cpu = if cpu % 1000 == 0 { (cpu / 1000).to_string() } else { format!("{cpu}m") };
        let huge: i128 = self.huge_pages.iter().map(|(_, bytes)| bytes).sum();
        let memory = self.memory - huge - self.reserved_memory(config);
        let disk = i128::try_from(self.disk).unwrap_or(i128::MAX);
        let disk = disk
            - config.reserved("ephemeral-storage") / 1000
            - self.eviction_reservation(config, Signal::NodeFsAvailable, disk);
        amounts.insert("cpu".into(), cpu);
        amounts.insert("memory".into(), format!("{}Ki", memory.max(0) / 1024));
        amounts.insert("ephemeral-storage".into(), disk.max(0).to_string());
        amounts
    }

    /// Returns reserved memory plus the hard eviction threshold, in bytes.
    pub fn reserved_memory(&self, config: &KubeletConfiguration) -> i128 {
        config.reserved("memory") / 1000 + self.eviction_reservation(config, Signal::Memory, self.memory)
    }

    fn eviction_reservation(&self, config: &KubeletConfiguration, signal: Signal, all: i128) -> i128 {
        let hard = thresholds::parse(config).unwrap_or_default();
        hard.iter().filter(|t| t.signal == signal && t.grace.is_none()).map(|t| t.value.of(all)).max().unwrap_or(0)
    }

    pub fn capacity(&self, config: &KubeletConfiguration) -> Map {
        let by_cores = u32::try_from(self.cpus).unwrap_or(u32::MAX).saturating_mul(config.pods_per_core);
        let pods = if by_cores > 0 { config.max_pods.min(by_cores) } else { config.max_pods };
        let mut amounts = Map::from([
            ("cpu".to_owned(), self.cpus.to_string()),
            ("memory".to_owned(), format!("{}Ki", self.memory / 1024)),
            (
                "ephemeral-storage".to_owned(),
                Quantity::from_value(i64::try_from(self.disk).unwrap_or(i64::MAX)).to_string(),
            ),
            ("pods".to_owned(), pods.to_string()),
        ]);
        for (kibibytes, bytes) in &self.huge_pages {
            let amount = if *bytes == 0 { "0".to_owned() } else { format!("{}Mi", bytes >> 20) };
            amounts.insert(huge_resource(*kibibytes), amount);
        }
        amounts
    }
}

/// Returns true unless `uid_map` is that of the initial user namespace, or empty on a kernel without any.
fn maps_users(uid_map: &str) -> bool {
    !uid_map.is_empty() && !uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

fn throttle_counters() -> Vec<String> {
    let cpus =
        (0..=u16::MAX).map(|i| format!("/sys/devices/system/cpu/cpu{i}")).take_while(|cpu| Path::new(cpu).exists());
    cpus.map(|cpu| format!("{cpu}/thermal_throttle")).filter(|path| Path::new(path).exists()).collect()
}

/// Returns the resource name for a page size, such as `hugepages-2Mi`.
pub fn huge_resource(kibibytes: u64) -> String {
    match kibibytes {
        n if n >= 1 << 20 => format!("hugepages-{}Gi", n >> 20),
        n if n >= 1 << 10 => format!("hugepages-{}Mi", n >> 10),
        n => format!("hugepages-{n}Ki"),
    }
}

/// Reads (page size in KiB, preallocated bytes) for each huge page size.
pub fn huge_pages(dir: &Path) -> Vec<(u64, i128)> {
    let mut sizes: Vec<(u64, i128)> = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            let size: u64 = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
            let pages: i128 = fs::read_to_string(entry.path().join("nr_hugepages")).ok()?.trim().parse().ok()?;
            (size >= 1024).then(|| (size, pages * i128::from(size) * 1024))
        })
        .collect();
    sizes.sort_unstable();
    sizes
}

/// The machine's memory in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    pub total: i128,
    /// `MemAvailable`, which leaves out huge pages, used or not. Capacity less working set would not.
    pub available: Option<i128>,
    pub swap: i128,
}

impl From<Meminfo> for Memory {
    fn from(info: Meminfo) -> Self {
        Memory {
            total: info.mem_total.into(),
            available: info.mem_available.map(i128::from),
            swap: info.swap_total.into(),
        }
    }
}

/// Reads /proc/meminfo.
pub fn memory() -> Option<Memory> {
    Meminfo::current().ok().map(Memory::from)
}

/// Returns the available and maximum number of PIDs.
pub fn process_ids() -> Option<(i128, i128)> {
    let limit = i128::from(kernel::pid_max().ok()?);
    // The field `max` is the number of tasks that exist.
    let tasks = i128::from(LoadAverage::current().ok()?.max);
    Some((limit - tasks, limit))
}

/// Returns true while less than half of the tasks that the kernel allows exist.
pub fn has_tasks_to_spare() -> bool {
    let threads = kernel::threads_max().ok().map(i128::from);
    process_ids().is_some_and(|(available, all)| all - available < all.min(threads.unwrap_or(all)) / 2)
}

/// Returns the size of the file system that contains the kubelet's root directory, in bytes.
#[expect(clippy::disallowed_methods, reason = "runs before the kubelet serves anything")]
fn disk_capacity(root: &Path) -> Option<u128> {
    // For the root itself, statvfs(3) reports the limit of the pods' quota, which falls with each local volume. Running
    // pods could then fail their admission after a restart. `init` exempts this directory from the quota.
    let stat = statvfs(&root.join("pod-resources")).or_else(|_| statvfs(root)).ok()?;
    Some(u128::from(stat.blocks()) * u128::from(stat.fragment_size()))
}

fn os_image(os_release: &str) -> String {
    let name = os_release.lines().find_map(|l| l.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| "Linux".to_owned(), |n| n.trim_matches('"').to_owned())
}

pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns the well-known node labels plus those from `--node-labels`.
pub fn node_labels(name: &str, flags: &[String]) -> serde_json::Map<String, serde_json::Value> {
    let mut all = serde_json::Map::new();
    for prefix in ["kubernetes.io", "beta.kubernetes.io"] {
        all.insert(format!("{prefix}/os"), "linux".into());
        all.insert(format!("{prefix}/arch"), architecture().into());
    }
    all.insert("kubernetes.io/hostname".into(), name.into());
    for label in flags {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        all.insert(key.to_owned(), value.into());
    }
    all
}

#[cfg(test)]
mod tests {
    use procfs::FromRead as _;

    use super::*;

    #[test]
    fn huge_pages_do_not_count_as_available_memory() {
        // The parser needs all of the usual fields, and takes the last value of each.
        let overrides = "MemTotal: 8192 kB\nMemFree: 512 kB\nMemAvailable: 1024 kB\nHugetlb: 6144 kB\n";
        let text = fs::read_to_string("/proc/meminfo").unwrap() + overrides;
        let memory = Memory::from(Meminfo::from_read(text.as_bytes()).unwrap());
        assert_eq!((memory.total, memory.available), (8 << 20, Some(1 << 20)));
    }

    #[test]
    fn a_user_namespace_is_known_by_its_map() {
        assert_eq!(["", "0  0 4294967295", "0 1000 1\n1 100000 65536"].map(maps_users), [false, false, true]);
    }

    #[test]
    fn parses_kernel_files() {
        assert_eq!(LoadAverage::from_read(&b"0.00 0.01 0.05 1/123 4567"[..]).unwrap().max, 123);
        assert!(process_ids().is_some_and(|(available, limit)| available < limit));
        assert_eq!(os_image("ID=x\nPRETTY_NAME=\"Corten 0.1\"\n"), "Corten 0.1");
        assert_eq!(os_image(""), "Linux");
    }

    #[test]
    fn allocatable_is_below_capacity() {
        let huge_pages = vec![(2048, 0), (1 << 20, 0)];
        let machine = MachineInfo { cpus: 2, memory: 1 << 30, disk: 1000, huge_pages, ..MachineInfo::default() };
        let mut config = KubeletConfiguration::default();
        assert_eq!(machine.capacity(&config)["memory"], "1048576Ki");
        assert_eq!(machine.capacity(&config)["hugepages-1Gi"], "0");
        assert_eq!(machine.allocatable(&config)["memory"], "946176Ki");
        assert_eq!(machine.allocatable(&config)["ephemeral-storage"], "900");
        config.kube_reserved = Map::from([("cpu".into(), "250m".into()), ("memory".into(), "100Mi".into())]);
        config.pods_per_core = 10;
        assert_eq!(machine.allocatable(&config)["cpu"], "1750m");
        assert_eq!(machine.allocatable(&config)["memory"], "843776Ki");
        assert_eq!(machine.capacity(&config)["pods"], "20");
    }

    #[test]
    fn huge_pages_are_counted_by_size() {
        let base = std::env::temp_dir().join(format!("kubelet-huge-{}", std::process::id()));
        for (size, pages) in [("hugepages-2048kB", "3"), ("hugepages-1048576kB", "0"), ("hugepages-64kB", "9")] {
            fs::create_dir_all(base.join(size)).unwrap();
            fs::write(base.join(size).join("nr_hugepages"), pages).unwrap();
        }
        let huge_pages = huge_pages(&base);
        assert_eq!(huge_pages, [(2048, 6 << 20), (1 << 20, 0)]);
        let machine = MachineInfo { huge_pages, ..MachineInfo::default() };
        assert_eq!(machine.capacity(&KubeletConfiguration::default())["hugepages-2Mi"], "6Mi");
        fs::remove_dir_all(base).unwrap();
    }
}
