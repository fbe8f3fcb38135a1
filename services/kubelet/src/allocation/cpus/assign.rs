//! Topology-aware CPU assignment. Pure.
//!
//! Takes whole NUMA nodes and sockets first, then whole cores, then single threads. Prefers the fullest unit to limit
//! fragmentation (KEP-3570; KEP-2902 for distribution across nodes).

use std::collections::{BTreeMap, BTreeSet};

use super::topology::{CpuInfo, CpuTopology};
use crate::allocation::error::AllocationError;
use crate::cpuset::CpuSet;

/// The `cpuManagerPolicyOptions` that affect assignment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AssignOptions {
    /// Never share a physical core between containers.
    pub full_pcpus_only: bool,
    /// Spread evenly when more than one NUMA node is needed.
    pub spread: bool,
    /// Prefer CPUs that share a last-level cache.
    pub align_by_cache: bool,
}

/// Picks `count` CPUs from `free`.
pub fn take(
    topology: &CpuTopology,
    free: &CpuSet,
    count: usize,
    options: AssignOptions,
) -> Result<CpuSet, AllocationError> {
    if free.len() < count {
        let have = free.len();
        return Err(AllocationError::NotEnoughCpus { requested: count, available: have });
    }
    let spread = if options.spread { spread(topology, free, count, options) } else { None };
    Ok(spread.unwrap_or_else(|| pack(topology, free, count, options)))
}

type Unit = fn(CpuInfo) -> usize;

const NODE: Unit = |p| p.node;
const SOCKET: Unit = |p| p.socket;
const CACHE: Unit = |p| p.cache;
const CORE: Unit = |p| p.core;

fn pack(topology: &CpuTopology, free: &CpuSet, count: usize, options: AssignOptions) -> CpuSet {
    let mut left = CpuAccumulator { topology, free: free.clone(), taken: CpuSet::default(), missing: count };
    // Start with the larger unit.
    let wide = topology.count(SOCKET) >= topology.count(NODE);
    for unit in if wide { [NODE, SOCKET] } else { [SOCKET, NODE] } {
        left.take_whole(unit);
    }
    if options.align_by_cache {
        left.take_whole(CACHE);
        left.take_rest_of_one_cache();
    }
    left.take_whole(CORE);
    left.take_threads();
    left.taken
}

struct CpuAccumulator<'a> {
    topology: &'a CpuTopology,
    free: CpuSet,
    taken: CpuSet,
    missing: usize,
}

impl CpuAccumulator<'_> {
    fn take(&mut self, cpus: &CpuSet) {
        self.taken = self.taken.union(cpus);
        self.free = self.free.difference(cpus);
        self.missing -= cpus.len();
    }

    /// Sorts the free CPUs so that those in the fullest units come first.
    fn ordered(&self) -> Vec<usize> {
        let levels: &[Unit] = if self.topology.count(SOCKET) >= self.topology.count(NODE) {
            &[NODE, SOCKET, CORE]
        } else {
            &[SOCKET, NODE, CORE]
        };
        let mut free: Vec<BTreeMap<usize, usize>> = vec![BTreeMap::new(); levels.len()];
        for cpu in &self.free.0 {
            for (level, unit) in levels.iter().enumerate() {
                *free[level].entry(unit(self.topology.cpu_info(*cpu))).or_default() += 1;
            }
        }
        let mut cpus: Vec<usize> = self.free.0.iter().copied().collect();
        cpus.sort_by_cached_key(|cpu| {
            let cpu_info = self.topology.cpu_info(*cpu);
            let key = |(level, unit): (usize, &Unit)| {
                (free[level].get(&unit(cpu_info)).copied().unwrap_or(0), unit(cpu_info))
            };
            (levels.iter().enumerate().map(key).collect::<Vec<_>>(), *cpu)
        });
        cpus
    }

    /// Takes units that are entirely free and no larger than the remaining need.
    fn take_whole(&mut self, unit: Unit) {
        let mut seen = BTreeSet::new();
        for cpu in self.ordered() {
            if !seen.insert(unit(self.topology.cpu_info(cpu))) {
                continue;
            }
            let all = self.topology.cpus_sharing(&[cpu].into_iter().collect(), unit);
            if all.len() <= self.missing && all.difference(&self.free).is_empty() {
                self.take(&all);
            }
        }
    }

    /// Takes the remainder from the best-fitting single cache, if there is one.
    fn take_rest_of_one_cache(&mut self) {
        let mut caches: BTreeMap<usize, CpuSet> = BTreeMap::new();
        for cpu in &self.free.0 {
            caches.entry(self.topology.cpu_info(*cpu).cache).or_default().0.insert(*cpu);
        }
        let fits = caches.into_values().filter(|cpus| self.missing > 0 && cpus.len() >= self.missing);
        if let Some(cpus) = fits.min_by_key(CpuSet::len) {
            let rest = pack(self.topology, &cpus, self.missing, AssignOptions::default());
            self.take(&rest);
        }
    }

    fn take_threads(&mut self) {
        let rest: CpuSet = self.ordered().into_iter().take(self.missing).collect();
        self.take(&rest);
    }
}

/// Distributes evenly over as few NUMA nodes as possible, or returns `None` if that is impossible.
fn spread(topology: &CpuTopology, free: &CpuSet, count: usize, options: AssignOptions) -> Option<CpuSet> {
    let group = if options.full_pcpus_only { topology.cpus_per_core() } else { 1 };
    let nodes: Vec<usize> = topology.0.values().map(|p| p.node).collect::<BTreeSet<_>>().into_iter().collect();
    let free_of = |node: usize| free.filter(|cpu| topology.cpu_info(cpu).node == node);
    for size in 1..=nodes.len() {
        let each = count / size / group * group;
        if each == 0 {
            break;
        }
        let fits = |set: &Vec<usize>| {
            set.iter().all(|n| free_of(*n).len() >= each)
                && set.iter().map(|n| free_of(*n).len()).sum::<usize>() >= count
        };
        let sets = combinations(&nodes, size).into_iter().filter(fits);
        // Prefer the combination that leaves the free CPUs most balanced.
        let Some(best) = sets.min_by_key(|set| {
            let after = set.iter().map(|n| free_of(*n).len() - each);
            (after.clone().max().unwrap_or(0) - after.min().unwrap_or(0), set.clone())
        }) else {
            continue;
        };
        return share(topology, free, count, each, group, &best);
    }
    None
}

fn share(m: &CpuTopology, free: &CpuSet, count: usize, each: usize, group: usize, nodes: &[usize]) -> Option<CpuSet> {
    let mut rest = count - each * nodes.len();
    let mut shares: Vec<(usize, CpuSet)> =
        nodes.iter().map(|n| (each, free.filter(|cpu| m.cpu_info(cpu).node == *n))).collect();
    while rest > 0 {
        // Hand out the remainder, group by group, to the node with the most free CPUs.
        let step = group.min(rest);
        let open = shares.iter_mut().filter(|(n, cpus)| cpus.len() >= n + step);
        let next = open.min_by_key(|(n, cpus)| std::cmp::Reverse(cpus.len() - n))?;
        next.0 += step;
        rest -= step;
    }
    let parts = shares.iter().map(|(n, cpus)| pack(m, cpus, *n, AssignOptions::default()));
    Some(parts.fold(CpuSet::default(), |all, part| all.union(&part)))
}

fn combinations(items: &[usize], size: usize) -> Vec<Vec<usize>> {
    let Some((first, rest)) = items.split_first().filter(|_| size > 0) else {
        return if size == 0 { vec![Vec::new()] } else { Vec::new() };
    };
    let with = combinations(rest, size - 1).into_iter().map(|mut set| {
        set.insert(0, *first);
        set
    });
    with.chain(combinations(rest, size)).collect()
}

#[cfg(test)]
mod tests {
    use super::super::topology::tests::topology;
    use super::*;

    fn run(shape: (usize, usize, usize, usize), free: &str, count: usize, options: AssignOptions) -> String {
        let topology = topology(shape.0, shape.1, shape.2, shape.3);
        take(&topology, &CpuSet::parse(free).unwrap(), count, options)
            .map_or_else(|e| e.to_string(), |set| set.to_string())
    }

    #[test]
    fn takes_whole_units_and_packs_partial_ones() {
        // Two sockets, each one NUMA node with four 2-thread cores: node 0 is 0-3,8-11, node 1 is 4-7,12-15.
        let shape = (2, 1, 4, 2);
        for (free, count, expected) in [
            ("0-15", 1, "0"),
            ("0-15", 2, "0,8"),
            ("0-15", 3, "0-1,8"),
            ("0-15", 8, "0-3,8-11"),
            ("0-15", 10, "0-4,8-12"),
            ("1-15", 1, "8"),
            ("1-15", 2, "1,9"),
            ("1-15", 8, "4-7,12-15"),
            ("1-3,9-15", 4, "1-2,9-10"),
            ("0-15", 16, "0-15"),
            ("0-1", 3, "not enough cpus available to satisfy request: requested=3, available=2"),
        ] {
            assert_eq!(run(shape, free, count, AssignOptions::default()), expected, "{count} of {free}");
        }
    }

    #[test]
    fn cpus_are_spread_evenly_over_as_few_nodes_as_needed() {
        let shape = (2, 1, 4, 2);
        let spread = AssignOptions { spread: true, ..AssignOptions::default() };
        for (free, count, options, expected) in [
            ("0-15", 8, spread, "0-3,8-11"),
            ("0-15", 10, spread, "0-2,4-6,8-9,12-13"),
            ("1-15", 8, spread, "4-7,12-15"),
            ("1-3,5-7,9-11,13-15", 8, spread, "1-2,5-6,9-10,13-14"),
            ("0-15", 10, AssignOptions { full_pcpus_only: true, ..spread }, "0-2,4-5,8-10,12-13"),
        ] {
            assert_eq!(run(shape, free, count, options), expected, "{count} of {free}");
        }
    }

    #[test]
    fn prefers_single_uncore_cache() {
        let align_by_cache = AssignOptions { align_by_cache: true, ..AssignOptions::default() };
        // Four single-thread cores; 0-1 and 2-3 share a cache.
        assert_eq!(run((1, 1, 4, 1), "1-3", 2, AssignOptions::default()), "1-2");
        assert_eq!(run((1, 1, 4, 1), "1-3", 2, align_by_cache), "2-3");
        assert_eq!(run((1, 1, 4, 1), "0,2-3", 1, align_by_cache), "0");
    }
}
