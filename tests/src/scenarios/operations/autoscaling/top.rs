//! Compares `kubectl top` with the kernel's files, which this host reads.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use apimachinery::tree::{items, str_at};

use super::NAMESPACE;
use super::web::Web;
use crate::support::plugin;

const TOLERANCE: f64 = 0.05;
/// Seconds over which the use of processors is compared. It exceeds the shortest window that a node prefers.
const WINDOW: f64 = 6.0;

/// A name, the number that kubectl prints, and the kernel's.
#[derive(Debug)]
pub struct Comparison(Vec<(String, f64, f64)>);

impl Comparison {
    /// Checks the numbers whose names are `chosen`. kubectl prints whole millicores and mebibytes.
    pub fn check(&self, chosen: impl Fn(&str) -> bool) -> Result<()> {
        let agrees = |shown: f64, real: f64| (shown - real).abs() <= (real * TOLERANCE).max(1.0);
        ensure!(self.0.iter().all(|(name, shown, real)| !chosen(name) || agrees(*shown, *real)), "{self:.1?}");
        Ok(())
    }
}

enum Source {
    /// A node counts its whole machine, which in namespaces is this host.
    Machine,
    /// The node's /sys/fs/cgroup, of either version, and a group's path in each hierarchy.
    Cgroup(PathBuf, PathBuf),
}

/// Reads the numbers in the line of a file that begins with `key`.
fn numbers(file: &Path, key: &str) -> Result<Vec<f64>> {
    let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
    let line = text.lines().find_map(|line| line.strip_prefix(key)).with_context(|| format!("no {key}"))?;
    Ok(line.split_whitespace().filter_map(|word| word.parse().ok()).collect())
}

impl Source {
    fn number(&self, hierarchy: &str, file: &str, key: &str) -> Result<f64> {
        let folder = match self {
            Source::Machine => PathBuf::from("/proc"),
            Source::Cgroup(mount, path) => mount.join(hierarchy).join(path),
        };
        numbers(&folder.join(file), key)?.first().copied().context("no number")
    }

    fn cpu_seconds(&self) -> Result<f64> {
        if let Source::Machine = self {
            // All hundredths of a second but idle and iowait, and those of guests, which are counted twice.
            let ticks = numbers("/proc/stat".as_ref(), "cpu ")?;
            return Ok([0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum::<f64>() / 100.0);
        }
        let first = self.number("cpuacct", "cpuacct.usage", "").map(|nanoseconds| nanoseconds / 1e9);
        first.or_else(|_| Ok(self.number("", "cpu.stat", "usage_usec ")? / 1e6))
    }

    fn working_set_mib(&self) -> Result<f64> {
        if let Source::Machine = self {
            return Ok(
                (self.number("", "meminfo", "MemTotal:")? - self.number("", "meminfo", "MemAvailable:")?) / 1024.0
            );
        }
        let bytes = match self.number("memory", "memory.usage_in_bytes", "") {
            Ok(usage) => usage - self.number("memory", "memory.stat", "total_inactive_file ")?,
            Err(_) => self.number("", "memory.current", "")? - self.number("", "memory.stat", "inactive_file ")?,
        };
        Ok(bytes / f64::from(1 << 20))
    }
}

/// Finds the path of a container's group below a hierarchy's root.
fn find(folder: &Path, id: &str) -> Option<PathBuf> {
    let mut groups = fs::read_dir(folder).ok()?.flatten().filter(|entry| entry.path().is_dir());
    groups.find_map(|group| {
        let name = PathBuf::from(group.file_name());
        if name.to_string_lossy().contains(id) { Some(name) } else { Some(name.join(find(&group.path(), id)?)) }
    })
}

/// Returns the machine and the cgroups of the server's only pod, each with the name of its line in `kubectl top`.
fn sources(web: &Web<'_>) -> Result<Vec<(String, Source)>> {
    let mount = PathBuf::from(format!("/proc/{}/root/sys/fs/cgroup", plugin::init_process(web.context)?));
    let hierarchy = Some(mount.join("memory")).filter(|first| first.is_dir()).unwrap_or_else(|| mount.clone());
    let mut groups = vec![(web.context.node().name.clone(), Source::Machine)];
    let pods = web.context.get(&format!("pods -n {NAMESPACE} -l app={}", web.name))?;
    for container in items(&pods["items"][0], &["status", "containerStatuses"]) {
        let (_, id) = str_at(container, &["containerID"]).split_once("://").context("a container without an ID")?;
        let path = find(&hierarchy, id).with_context(|| format!("no cgroup of {id}"))?;
        groups.push((str_at(container, &["name"]).to_owned(), Source::Cgroup(mount.clone(), path)));
    }
    ensure!(groups.len() == 3, "the pod has no two containers");
    Ok(groups)
}

/// Returns the millicores and mebibytes in the line of a node or container.
fn shown(table: &str, name: &str) -> Option<(f64, f64)> {
    let line = table.lines().find(|line| line.split_whitespace().any(|word| word == name))?;
    let with = |unit| line.split_whitespace().find_map(|word| word.strip_suffix(unit)?.parse().ok());
    with("m").zip(with("Mi"))
}

/// Measures a server that is under load, and its node.
pub fn compare(web: &Web<'_>) -> Result<Comparison> {
    let context = web.context;
    let groups = sources(web)?;
    let measure = || {
        let nodes = context.kubectl("top nodes")?;
        let at = Instant::now();
        let seconds = groups.iter().map(|(_, group)| group.cpu_seconds()).collect::<Result<Vec<_>>>()?;
        let pods = context.kubectl(&format!("top pods --containers -n {NAMESPACE} -l app={}", web.name))?;
        anyhow::Ok((at, seconds, nodes + &pods))
    };
    let (start, before, _) = measure()?;
    context.eventually("the end of the window", || {
        ensure!(start.elapsed().as_secs_f64() > WINDOW, "it is too short");
        Ok(())
    })?;
    let (end, after, table) = measure()?;
    let mut numbers = Vec::new();
    for ((name, group), (before, after)) in groups.iter().zip(before.iter().zip(after)) {
        let (millicores, mebibytes) = shown(&table, name).with_context(|| format!("no {name} in\n{table}"))?;
        numbers.push((format!("{name} cpu"), millicores, (after - before) * 1000.0 / (end - start).as_secs_f64()));
        numbers.push((format!("{name} memory"), mebibytes, group.working_set_mib()?));
    }
    Ok(Comparison(numbers))
}
