//! Reads the resource usage of the node as a whole from /proc and statfs(2), for the Summary API and the metrics.

use std::fs;
use std::path::Path;

use nix::sys::statvfs::statvfs;
use procfs::net::{DeviceStatus, InterfaceDeviceStatus, RouteEntry};
use procfs::{CpuTime, Current as _, CurrentSI as _, FromRead as _, KernelStats, LoadAverage, Meminfo};

use super::Interface;
use crate::cgroups::usage::{PRESSURES, Psi};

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

/// The node's memory in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeMemory {
    pub total: u64,
    pub free: u64,
    /// The kernel's estimate of what is free or can be reclaimed.
    pub available: u64,
    pub anonymous: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeStats {
    /// CPU time since boot in nanoseconds.
    pub cpu: u64,
    pub memory: NodeMemory,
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
        let mut stats = NodeStats::default();
        if let Ok(kernel) = KernelStats::current() {
            stats.cpu = busy_nanoseconds(&kernel.total);
            stats.booted_at = kernel.btime;
        }
        if let Ok(info) = Meminfo::current() {
            stats.memory = NodeMemory {
                total: info.mem_total,
                free: info.mem_free,
                available: info.mem_available.unwrap_or(0),
                anonymous: info.anon_pages.unwrap_or(0),
            };
            stats.cache = info.cached + info.buffers;
            stats.swap = (info.swap_total, info.swap_free);
        }
        let vmstat = procfs::vmstat().unwrap_or_default();
        let counter = |name: &str| vmstat.get(name).map_or(0, |count| count.unsigned_abs());
        stats.faults = (counter("pgfault"), counter("pgmajfault"));
        // The field `max` is the number of tasks that exist.
        let tasks = LoadAverage::current().map_or(0, |load| load.max);
        let pid_max = procfs::sys::kernel::pid_max().map_or(0, i32::unsigned_abs);
        stats.tasks = (tasks.into(), pid_max.into());
        // These files have the same format as those of cgroups, whose parser reads both.
        let pressure = |resource| fs::read_to_string(format!("/proc/pressure/{resource}")).unwrap_or_default();
        stats.pressure = PRESSURES.map(|resource| Psi::parse(&pressure(resource)));
        if let Ok(devices) = InterfaceDeviceStatus::current() {
            stats.interfaces = interfaces(devices, &procfs::net::route().unwrap_or_default());
        }
        stats
    }
}

/// Sums the CPU time in all states except idle and iowait. The time of guests is part of the user time already.
fn busy_nanoseconds(time: &CpuTime) -> u64 {
    let interrupts_and_steal: u64 = [time.irq_ms(), time.softirq_ms(), time.steal_ms()].into_iter().flatten().sum();
    (time.user_ms() + time.nice_ms() + time.system_ms() + interrupts_and_steal) * 1_000_000
}

/// Lists the interfaces by name, except that the one with the default route comes first. Leaves out the loopback
/// interface, and the veth interfaces, whose traffic is attributed to the pods.
fn interfaces(devices: InterfaceDeviceStatus, routes: &[RouteEntry]) -> Vec<Interface> {
    let default = routes.iter().find(|route| route.destination.is_unspecified()).map(|route| &route.iface);
    let is_listed = |device: &DeviceStatus| device.name != "lo" && !device.name.starts_with("veth");
    let mut found: Vec<Interface> = devices.0.into_values().filter(is_listed).map(interface).collect();
    found.sort_by_key(|interface| (Some(&interface.name) != default, interface.name.clone()));
    found
}

/// Lists the interfaces in the network namespace of a process.
pub(super) fn interfaces_of(pid: i32) -> Vec<Interface> {
    match InterfaceDeviceStatus::from_file(format!("/proc/{pid}/net/dev")) {
        Ok(devices) => interfaces(devices, &[]),
        Err(_) => Vec::new(),
    }
}

fn interface(device: DeviceStatus) -> Interface {
    Interface {
        received: (device.recv_bytes, device.recv_errs),
        sent: (device.sent_bytes, device.sent_errs),
        packets: Some([device.recv_packets, device.recv_drop, device.sent_packets, device.sent_drop]),
        name: device.name,
    }
}

#[cfg(test)]
mod tests {
    use procfs::FromReadSI as _;
    use procfs::net::RouteEntries;

    use super::*;

    #[test]
    fn idle_time_and_guests_do_not_count_as_busy() {
        let text = "cpu  1 2 3 100 50 4 5 6 7 8\nctxt 1\nbtime 1\nprocesses 1\n";
        let kernel = KernelStats::from_read(text.as_bytes(), procfs::current_system_info()).unwrap();
        assert_eq!(busy_nanoseconds(&kernel.total), 21 * 10_000_000);
    }

    #[test]
    fn the_interface_with_the_default_route_comes_first() {
        let devices = "Inter-|\n face |\n    lo: 1 0 0 0 0 0 0 0 1 0 0 0 0 0 0 0\n  eth0: 5 11 1 12 0 0 0 0 6 13 2 14 0 0 0 0\n  eth1: 7 0 0 0 0 0 0 0 8 0 0 0 0 0 0 0\n veth1: 9 0 0 0 0 0 0 0 9 0 0 0 0 0 0 0\n";
        let routes = "Iface\neth0 0001A8C0 0 1 0 0 0 00FFFFFF 0 0 0\neth1 00000000 1 3 0 0 0 00000000 0 0 0\n";
        let devices = InterfaceDeviceStatus::from_read(devices.as_bytes()).unwrap();
        let found = interfaces(devices, &RouteEntries::from_read(routes.as_bytes()).unwrap().0);
        assert_eq!(found.iter().map(|interface| interface.name.as_str()).collect::<Vec<_>>(), ["eth1", "eth0"]);
        assert_eq!((found[1].received, found[1].sent), ((5, 1), (6, 2)));
        assert_eq!(found[1].packets, Some([11, 12, 13, 14]));
    }

    #[test]
    fn the_files_of_this_kernel_are_read() {
        let stats = NodeStats::read();
        assert!(stats.cpu > 0 && stats.booted_at > 0 && stats.faults.0 > 0, "{stats:?}");
        assert!(0 < stats.memory.available && stats.memory.available <= stats.memory.total, "{stats:?}");
        assert!(0 < stats.tasks.0 && stats.tasks.1 > 0, "{stats:?}");
    }
}
