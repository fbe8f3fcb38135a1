//! CPU topology discovery from sysfs (Documentation/admin-guide/cputopology.rst).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::allocation::error::AllocationError;
use crate::cpuset::CpuSet;
use crate::path_error::PathError;

/// The physical core, last-level cache, socket and NUMA node of a CPU. Cores and caches are identified by their first
/// CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuInfo {
    pub core: usize,
    pub cache: usize,
    pub socket: usize,
    pub node: usize,
}

/// Topology by logical CPU ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuTopology(pub BTreeMap<usize, CpuInfo>);

impl CpuTopology {
    /// Discovers the online CPUs under `system`, normally `/sys/devices/system`.
    pub fn read(system: &Path) -> Result<Self, AllocationError> {
        let path = system.join("cpu/online");
        let text = fs::read_to_string(&path).map_err(|e| PathError::new(&path, e))?;
        let mut nodes = BTreeMap::new();
        for entry in fs::read_dir(system.join("node")).into_iter().flatten().flatten() {
            let name = entry.file_name().into_string().unwrap_or_default();
            let Some(node) = name.strip_prefix("node").and_then(|n| n.parse::<usize>().ok()) else { continue };
            let list = fs::read_to_string(entry.path().join("cpulist")).unwrap_or_default();
            nodes.extend(CpuSet::parse(&list)?.0.into_iter().map(|cpu| (cpu, node)));
        }
        let cpu_info = |cpu: usize| {
            let file = |name: &str| fs::read_to_string(system.join(format!("cpu/cpu{cpu}/{name}"))).ok();
            let first = |name: &str| CpuSet::parse(&file(name)?).ok()?.0.first().copied();
            CpuInfo {
                core: first("topology/thread_siblings_list").unwrap_or(cpu),
                cache: first("cache/index3/shared_cpu_list").unwrap_or(cpu),
                socket: file("topology/physical_package_id").and_then(|t| t.trim().parse().ok()).unwrap_or(0),
                node: nodes.get(&cpu).copied().unwrap_or(0),
            }
        };
        Ok(CpuTopology(CpuSet::parse(&text)?.0.into_iter().map(|cpu| (cpu, cpu_info(cpu))).collect()))
    }

    pub fn all(&self) -> CpuSet {
        self.0.keys().copied().collect()
    }

    pub fn cpu_info(&self, cpu: usize) -> CpuInfo {
        self.0.get(&cpu).copied().unwrap_or_default()
    }

    /// Returns all CPUs that share a unit with any of `cpus`.
    pub fn cpus_sharing(&self, cpus: &CpuSet, unit: fn(CpuInfo) -> usize) -> CpuSet {
        let units: std::collections::BTreeSet<usize> = cpus.0.iter().map(|c| unit(self.cpu_info(*c))).collect();
        self.0.iter().filter(|(_, p)| units.contains(&unit(**p))).map(|(cpu, _)| *cpu).collect()
    }

    /// Counts the distinct units, such as cores or sockets.
    pub fn count(&self, unit: fn(CpuInfo) -> usize) -> usize {
        self.0.values().map(|p| unit(*p)).collect::<std::collections::BTreeSet<_>>().len()
    }

    pub fn cpus_per_core(&self) -> usize {
        (self.0.len() / self.count(|p| p.core).max(1)).max(1)
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Builds a topology; each count is per enclosing unit. As with most firmware, sibling threads are numbered after
    /// all first threads. Two cores share a cache.
    pub fn topology(sockets: usize, nodes: usize, cores: usize, threads: usize) -> CpuTopology {
        let all = sockets * nodes * cores;
        let cpu_info = |cpu: usize| {
            let core = cpu % all;
            CpuInfo { core, cache: core / 2 * 2, socket: core / (nodes * cores), node: core / cores }
        };
        CpuTopology((0..all * threads).map(|cpu| (cpu, cpu_info(cpu))).collect())
    }

    #[test]
    fn discovers_topology_from_sysfs() {
        let base = std::env::temp_dir().join(format!("kubelet-cpus-{}", std::process::id()));
        let write = |name: &str, text: &str| {
            let path = base.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("cpu/online", "0-3\n");
        write("node/node0/cpulist", "0,2\n");
        write("node/node1/cpulist", "1,3\n");
        for cpu in 0..4 {
            write(&format!("cpu/cpu{cpu}/topology/thread_siblings_list"), &format!("{},{}", cpu % 2, cpu % 2 + 2));
            write(&format!("cpu/cpu{cpu}/topology/physical_package_id"), &(cpu % 2).to_string());
            write(&format!("cpu/cpu{cpu}/cache/index3/shared_cpu_list"), &format!("{},{}", cpu % 2, cpu % 2 + 2));
        }
        let read = CpuTopology::read(&base).unwrap();
        assert_eq!(read.cpu_info(3), CpuInfo { core: 1, cache: 1, socket: 1, node: 1 });
        assert_eq!((read.cpus_per_core(), read.count(|p| p.node)), (2, 2));
        assert_eq!(read.cpus_sharing(&CpuSet::parse("0").unwrap(), |p| p.core).to_string(), "0,2");
        fs::remove_dir_all(&base).unwrap();
        assert!(CpuTopology::read(&base).is_err());
    }
}
