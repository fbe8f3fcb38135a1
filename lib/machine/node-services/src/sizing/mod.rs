//! Computes a service's threads, caches and limits from the machine's CPUs and memory.
//!
//! [`Spec::size`] does the computation, and `docs/cluster/sizing.md` shows its results. init applies the values that
//! must be set before a process starts: allocator arenas and kernel limits. The service applies the others. Both read
//! the administrator's [`Overrides`] from the service's arguments.

mod flags;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;

pub use self::flags::{FLAGS, Flag, InvalidFlag, Overrides, help};
use crate::{SERVICES, Spec};

/// The lowest memory limit. On a small machine, a percentage of the memory would be too little.
const MIN_MEMORY_LIMIT: u64 = 512 << 20;

/// The resources of a machine.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// The number of logical CPUs.
    pub cores: u64,
    /// The total memory in bytes.
    pub memory: u64,
}

/// An amount that grows with a resource (CPUs or bytes of memory): `resource / per`, clamped to `min..=max`.
#[derive(Debug, Clone, Copy)]
pub struct Scale {
    pub per: u64,
    pub min: u64,
    pub max: u64,
}

impl Scale {
    fn at(self, resource: u64) -> u64 {
        (resource / self.per).clamp(self.min, self.max)
    }
}

/// The share of a machine that one service gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    /// The number of worker threads; at least one.
    pub threads: usize,
    /// The allocator's arenas (`opt.narenas` in jemalloc(3)).
    pub arenas: usize,
    /// The cache size in bytes; zero without [`Spec::cache`].
    pub cache: usize,
    /// The limit on client connections; zero without [`Spec::connections`].
    pub connections: usize,
    /// The limit on open files; zero without [`Spec::open_files`].
    pub open_files: u64,
    /// The default quota for the service's data in bytes; zero without [`Spec::quota`].
    pub quota: u64,
    /// The memory limit of the service's cgroup in bytes.
    pub memory_limit: Option<u64>,
}

impl Spec {
    /// Returns the size of this service on a machine.
    pub fn size(&self, machine: Capacity, overrides: Overrides) -> Size {
        let threads = overrides.threads.unwrap_or(self.threads.at(machine.cores).min(machine.cores));
        // Threads that share an arena contend for its locks. Even with one worker, the main thread needs a second
        // arena.
        let arenas = if self.is_mostly_idle { 1 } else { threads.max(2) };
        let by_memory = |scale: Option<Scale>| scale.map_or(0, |scale| scale.at(machine.memory));
        let share = |percent| (machine.memory / 100 * u64::from(percent)).max(MIN_MEMORY_LIMIT);
        Size {
            threads: threads as usize,
            arenas: overrides.arenas.unwrap_or(arenas) as usize,
            cache: overrides.cache.unwrap_or(by_memory(self.cache)) as usize,
            connections: overrides.connections.unwrap_or(by_memory(self.connections)) as usize,
            open_files: by_memory(self.open_files),
            quota: by_memory(self.quota),
            memory_limit: overrides.memory_limit.or(self.memory_percent.map(share)),
        }
    }
}

static CURRENT: OnceLock<Size> = OnceLock::new();

/// Records the size of this process before its service starts. Only the first call counts.
pub fn set_current(size: Size) {
    let _ = CURRENT.set(size);
}

/// Returns the size of this process. Tests and tools never call [`set_current`], so they get the smallest size of
/// `service`.
pub fn current(service: &'static str) -> Size {
    CURRENT.get().copied().unwrap_or_else(|| {
        let spec = SERVICES.iter().find(|spec| spec.name == service);
        spec.unwrap_or(&Spec::new(service)).size(Capacity { cores: 1, memory: 0 }, Overrides::default())
    })
}
