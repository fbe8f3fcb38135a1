//! Reads the CPU time and anonymous memory of a node in namespaces, by process name.
//!
//! The total CPU time comes from the node's cgroup, so it covers every process, however short its life. It leaves out
//! kernel threads. A process counts under its last name: the time that an OCI runtime spends inside a container before
//! it executes the command belongs to that command.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::tests::support::stack::memory_mb_at;
use anyhow::{Context as _, Result};
use nix::unistd::Pid;

use super::exits::{Exit, Listener};

/// The name of the total.
pub const ALL: &str = "all";
/// The name of the CPU time that is in the total but in no record of a process. A process sends its record before it
/// frees its memory and its namespaces.
const UNATTRIBUTED: &str = "unattributed";

/// Values by process name, and their total under [`ALL`].
pub type ByName = BTreeMap<String, f64>;

#[derive(Default)]
pub struct Usage {
    pub cpu_ms: ByName,
    pub anonymous_kb: ByName,
}

pub struct Meter {
    /// The node's cgroup, in the hierarchy that accounts for CPU time.
    cgroup: PathBuf,
    listener: Listener,
    exits: Vec<Exit>,
}

impl Meter {
    /// `root` is the node's root directory, below which the node's own cgroup is mounted as the root of each hierarchy.
    pub fn new(root: &Path) -> Result<Self> {
        let mut hierarchies =
            ["cpuacct", "cpu,cpuacct", ""].into_iter().map(|name| root.join("sys/fs/cgroup").join(name));
        let cgroup = hierarchies.find(|cgroup| total_cpu(cgroup).is_some()).context("no cgroup counts the CPU time")?;
        Ok(Self { cgroup, listener: Listener::open().context("listening to taskstats")?, exits: Vec::new() })
    }

    /// Returns the current memory, and counters of CPU time of which only the differences have a meaning.
    pub fn read(&mut self) -> Result<Usage> {
        let total = total_cpu(&self.cgroup).context("the node has stopped")?;
        self.exits.extend(self.listener.drain()?);
        let running = processes(&self.cgroup);
        let mut usage = Usage::default();
        // A process may end at any moment. The next reading then finds it among the exits.
        for pid in &running {
            let folder = format!("/proc/{pid}");
            let Ok(name) = fs::read_to_string(format!("{folder}/comm")) else { continue };
            add(&mut usage.cpu_ms, &name, milliseconds(process_cpu(*pid).unwrap_or_default()));
            if let Ok([_, anonymous_mb, _]) = memory_mb_at(&folder)
                && anonymous_mb.is_finite()
            {
                add(&mut usage.anonymous_kb, &name, anonymous_mb * 1e3);
                add(&mut usage.anonymous_kb, ALL, anonymous_mb * 1e3);
            }
        }
        for (name, cpu) in ended_descendants(&running, &self.exits) {
            add(&mut usage.cpu_ms, name, milliseconds(cpu));
        }
        let attributed: f64 = usage.cpu_ms.values().sum();
        add(&mut usage.cpu_ms, UNATTRIBUTED, milliseconds(total) - attributed);
        add(&mut usage.cpu_ms, ALL, milliseconds(total));
        Ok(usage)
    }
}

fn add(values: &mut ByName, name: &str, value: f64) {
    // runc names the stages of a container's start like `runc:[1:CHILD]`.
    let program = name.split_once(':').map_or(name, |(program, _)| program);
    *values.entry(program.trim().to_owned()).or_default() += value;
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Reads the CPU time of a cgroup of either version, including the cgroups below it.
fn total_cpu(cgroup: &Path) -> Option<Duration> {
    if let Ok(nanoseconds) = fs::read_to_string(cgroup.join("cpuacct.usage")) {
        return nanoseconds.trim().parse().ok().map(Duration::from_nanos);
    }
    let stat = fs::read_to_string(cgroup.join("cpu.stat")).ok()?;
    stat.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok()).map(Duration::from_micros)
}

/// Reads the CPU time of a running process, including its threads that have exited.
fn process_cpu(pid: u32) -> Option<Duration> {
    let clock = nix::time::clock_getcpuclockid(Pid::from_raw(pid.try_into().ok()?)).ok()?;
    clock.now().ok().map(Duration::from)
}

/// Lists the processes in a cgroup and below it, each once.
fn processes(cgroup: &Path) -> Vec<u32> {
    let own = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    let mut pids: Vec<u32> = own.lines().filter_map(|line| line.parse().ok()).collect();
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            pids.extend(processes(&entry.path()));
        }
    }
    pids.sort_unstable();
    pids.dedup();
    pids
}

/// Selects the threads of the node's ended processes from the exits of the whole host, and returns the process name and
/// CPU time of each.
///
/// A process belongs to the node if its parent does. That parent either still runs or has exited later, so one pass
/// from the newest exit to the oldest decides every case, even if process IDs were reused.
fn ended_descendants<'a>(running: &[u32], exits: &'a [Exit]) -> Vec<(&'a str, Duration)> {
    // The node's processes at the time of an exit. Those that still run have no name here, since their clocks count.
    let mut members: HashMap<u32, Option<&str>> = running.iter().map(|pid| (*pid, None)).collect();
    let mut threads = Vec::new();
    for exit in exits.iter().rev() {
        if exit.is_last {
            members.remove(&exit.process);
        }
        if members.contains_key(&exit.parent) {
            members.entry(exit.process).or_insert(Some(exit.name.as_str()));
        }
        if let Some(Some(name)) = members.get(&exit.process) {
            threads.push((*name, exit.cpu));
        }
    }
    threads
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ended_processes_of_the_node_are_selected() {
        // The processes 1 and 2 run on the node. An exit has a name, a process, a parent and the flag `is_last`.
        let cases = [
            (vec![("runc", 5, 2, true)], vec!["runc"]),
            (vec![("kubectl", 5, 9, true)], vec![]),
            (vec![("thread of a running process", 2, 1, false)], vec![]),
            (vec![("thread", 5, 2, false), ("runc", 5, 2, true)], vec!["runc", "runc"]),
            (vec![("runc", 6, 5, true), ("shim", 5, 1, true)], vec!["shim", "runc"]),
            // The remaining cases reuse an ID.
            (vec![("cc", 6, 5, true), ("make", 5, 9, true), ("runc", 5, 2, true)], vec!["runc"]),
            (vec![("runc", 2, 1, true)], vec!["runc"]),
        ];
        for (rows, expected) in cases {
            let mut exits = Vec::new();
            for &(name, process, parent, is_last) in &rows {
                exits.push(Exit { name: name.to_owned(), process, parent, is_last, cpu: Duration::ZERO });
            }
            let names: Vec<&str> = ended_descendants(&[1, 2], &exits).into_iter().map(|(name, _)| name).collect();
            assert_eq!(names, expected, "{rows:?}");
        }
    }
}
