//! Manages pod cgroups through cgroupfs. The kubelet owns each pod's cgroup, so anything that a killed runtime leaves
//! there is removed with the pod. `podPidsLimit` caps its tasks; unreaped zombies are allowed on top.
//!
//! ```text
//! kubepods/pod<uid>              guaranteed
//! kubepods/burstable/pod<uid>
//! kubepods/besteffort/pod<uid>
//! ```
//!
//! cgroup v2 has one such tree and v1 has one per hierarchy. [`settings`] computes the file contents. A missing file is
//! skipped: it belongs to another hierarchy or to a controller that the kernel lacks.

mod settings;
pub mod usage;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use linux::process::PidFd;

use crate::config::KubeletConfiguration;
use crate::memory_qos::{self, MemoryQos};
use crate::metrics::CGROUP_MANAGER;
use crate::pod::{Map, Pod, QosClass};
use crate::resources::{CpuQuotaPolicy, pod_limits, shares};
use settings::{Setting, is_wider, parse_limit};

pub use settings::Version;
use usage::{CgroupStats, Usage};

const CONTROLLERS: &[&str] = &["cpu", "memory", "pids", "cpuset", "io", "hugetlb"];
const SIGKILL: i32 = 9;
const CLASSES: [QosClass; 3] = [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort];

#[derive(Clone, Debug)]
pub struct Cgroups {
    version: Version,
    trees: Vec<PathBuf>,
    pids: Option<i64>,
    quota_policy: CpuQuotaPolicy,
    memory_qos: MemoryQos,
}

impl Cgroups {
    /// Creates the QoS cgroups under the mount point `root` and enforces node allocatable.
    pub fn new(root: &Path, config: &KubeletConfiguration, capacity: &Map, tasks: Option<i128>) -> io::Result<Self> {
        let version = Version::of(root);
        let trees = match version {
            Version::V1 => hierarchies(root)?,
            Version::V2 => {
                enable(root)?;
                vec![root.to_owned()]
            }
        };
        let pids = Some(config.pod_pids_limit).filter(|n| *n > 0);
        let cgroups = Cgroups {
            version,
            trees,
            pids,
            quota_policy: CpuQuotaPolicy::of(config),
            memory_qos: MemoryQos::of(config),
        };
        for class in CLASSES {
            cgroups.make(dir(class))?;
        }
        cgroups.write("kubepods", &version.node(config, capacity, tasks))?;
        cgroups.update_qos_shares(&[])?;
        if !cgroups.memory_qos.reserves {
            // An earlier configuration may have.
            cgroups.reserve_memory(&[])?;
        }
        Ok(cgroups)
    }

    /// Returns false if limits for huge pages would keep this runtime from creating containers. With cgroup v1, CRI-O
    /// applies them even if their controller is not mounted.
    pub fn accepts_huge_page_limits(&self, runtime: &str) -> bool {
        runtime != "cri-o" || self.version == Version::V2 || self.trees.iter().any(|tree| tree.ends_with("hugetlb"))
    }

    /// Returns the pod's `cgroup_parent` for CRI.
    pub fn parent(&self, pod: &Pod) -> String {
        format!("/{}", relative(pod.qos(), &pod.metadata.uid))
    }

    /// Creates the pod's cgroup with its limits, unless it exists.
    pub fn ensure(&self, pod: &Pod) -> io::Result<()> {
        let path = relative(pod.qos(), &pod.metadata.uid);
        if self.trees.iter().all(|tree| tree.join(&path).is_dir()) {
            return Ok(());
        }
        let limits = self.version.pod(&pod_limits(pod, self.quota_policy), self.pids, &crate::pod::huge_pages(pod));
        let settings = [limits, self.memory_qos.pod(pod)].concat();
        CGROUP_MANAGER.time(["create"], || self.make(&path).and_then(|()| self.write(&path, &settings)))
    }

    /// Writes the pod's current CPU and memory settings.
    pub fn apply(&self, pod: &Pod) -> io::Result<()> {
        let limits = self.version.pod(&pod_limits(pod, self.quota_policy), None, &[]);
        self.update(&relative(pod.qos(), &pod.metadata.uid), &[limits, self.memory_qos.pod(pod)].concat())
    }

    /// Like [`Cgroups::apply`], but only raises limits.
    pub fn raise_limits(&self, pod: &Pod) -> io::Result<()> {
        let path = relative(pod.qos(), &pod.metadata.uid);
        let limits = self.version.pod(&pod_limits(pod, self.quota_policy), None, &[]);
        for dir in self.trees.iter().map(|tree| tree.join(&path)) {
            let old = |file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default();
            let wider: Vec<Setting> =
                limits.iter().filter(|(file, value)| is_wider(&old(file), value)).cloned().collect();
            write(&dir, &wider)?;
        }
        Ok(())
    }

    /// Returns the pod's memory limit and usage in bytes.
    pub fn memory(&self, pod: &Pod) -> Option<(i128, i128)> {
        let path = relative(pod.qos(), &pod.metadata.uid);
        let (limit, usage) = self.version.memory_files();
        Some((parse_limit(&self.read(&path, limit)?)?, parse_limit(&self.read(&path, usage)?)?))
    }

    /// Returns the memory that all pods together have left, and their limit, in bytes.
    pub fn allocatable_memory(&self) -> Option<(i128, i128)> {
        usage::available_memory(self.version, &|file| self.read("kubepods", file))
    }

    /// Reads the pod's `pids.current`.
    pub fn tasks(&self, pod: &Pod) -> Option<i128> {
        parse_limit(&self.read(&relative(pod.qos(), &pod.metadata.uid), "pids.current")?)
    }

    /// Raises the pod's PID limit by its number of zombies, which the kernel counts too. Children of a killed exec
    /// probe are reparented to the container's PID 1, which often does not reap them.
    pub fn allow_for_zombies(&self, pod: &Pod, node_has_room: bool) -> io::Result<()> {
        let path = relative(pod.qos(), &pod.metadata.uid);
        let counting = self.trees.iter().map(|tree| tree.join(&path)).find(|path| path.join("pids.current").exists());
        let (Some(limit), Some(dir), Some(all)) = (self.pids, counting, self.tasks(pod)) else { return Ok(()) };
        let dead = i64::try_from(all).unwrap_or(0) - live_tasks(&dir, self.version.task_file());
        let current = self.read(&path, "pids.max").and_then(|text| text.trim().parse().ok()).unwrap_or(limit);
        write(&dir, &[settings::tasks(limit_with_zombies(limit, dead, current, node_has_room))])
    }

    /// Reads the cgroup statistics of the pod, or of one container by ID.
    pub fn usage(&self, pod: &Pod, container: Option<&str>) -> (Usage, CgroupStats) {
        let path = match container {
            Some(id) => self.container_path(pod, id),
            None => relative(pod.qos(), &pod.metadata.uid),
        };
        let (mut usage, stats) = usage::read(self.version, &|file| self.read(&path, file));
        if usage != Usage::default() {
            usage.time = i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0);
        }
        (usage, CgroupStats { path: format!("/{path}"), ..stats })
    }

    /// Returns a process of the container or sandbox with this ID.
    pub fn process(&self, pod: &Pod, id: &str) -> Option<i32> {
        let path = self.container_path(pod, id);
        self.trees_with("pids").iter().find_map(|tree| processes(&tree.join(&path)).first().copied())
    }

    /// Returns the cgroup of a container or sandbox, which need not exist. containerd names it `ID`, and CRI-O
    /// `crio-ID`.
    fn container_path(&self, pod: &Pod, id: &str) -> String {
        let parent = relative(pod.qos(), &pod.metadata.uid);
        let prefixed = format!("{parent}/crio-{id}");
        let is_prefixed = self.trees_with("memory").iter().any(|tree| tree.join(&prefixed).is_dir());
        if is_prefixed { prefixed } else { format!("{parent}/{id}") }
    }

    /// Reads a cgroup file from the first hierarchy that has it.
    fn read(&self, path: &str, file: &str) -> Option<String> {
        let controller = file.split('.').next()?;
        self.trees_with(controller).iter().find_map(|tree| fs::read_to_string(tree.join(path).join(file)).ok())
    }

    /// Returns the hierarchy that is named after a controller, as `cpu,cpuacct` is, or else all of them. On cgroup v1,
    /// this saves several failing system calls for each file.
    fn trees_with(&self, controller: &str) -> &[PathBuf] {
        let is_named = |tree: &&PathBuf| {
            tree.file_name().is_some_and(|name| name.to_string_lossy().split(',').any(|part| part == controller))
        };
        self.trees.iter().find(is_named).map_or(self.trees.as_slice(), std::slice::from_ref)
    }

    fn reserve_memory(&self, pods: &[Arc<Pod>]) -> io::Result<()> {
        let [all, burstable] = memory_qos::of_classes(pods.iter().map(AsRef::as_ref));
        self.write(dir(QosClass::Guaranteed), &all)?;
        self.write(dir(QosClass::Burstable), &burstable)
    }

    /// Sets the CPU shares and any protected memory of the QoS cgroups from the pods' requests. BestEffort gets the
    /// minimum.
    pub fn update_qos_shares(&self, pods: &[Arc<Pod>]) -> io::Result<()> {
        if self.memory_qos.reserves {
            self.reserve_memory(pods)?;
        }
        let burstable: i128 =
            pods.iter().filter(|p| p.qos() == QosClass::Burstable).map(|p| crate::pod::request(p, "cpu")).sum();
        self.update(dir(QosClass::Burstable), &self.version.class(shares(burstable)))?;
        self.update(dir(QosClass::BestEffort), &self.version.class(shares(0)))
    }

    /// Returns the UIDs of pods that have a cgroup.
    pub fn pod_uids(&self) -> BTreeSet<String> {
        let dirs = self.trees.iter().flat_map(|tree| CLASSES.map(|class| tree.join(dir(class))));
        let entries = dirs.filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        entries.filter_map(|e| e.file_name().to_str()?.strip_prefix("pod").map(str::to_owned)).collect()
    }

    /// Kills any remaining processes and removes the pod's cgroup from every QoS class.
    ///
    /// # Errors
    /// The cgroup is busy until the killed processes have exited, so callers should retry.
    pub fn remove(&self, uid: &str) -> io::Result<()> {
        let all = self.trees.iter().flat_map(|tree| CLASSES.map(|class| tree.join(relative(class, uid))));
        // Try every hierarchy even if one fails.
        let outcomes: Vec<io::Result<()>> =
            CGROUP_MANAGER.time(["destroy"], || all.map(|path| remove_tree(&path)).collect());
        outcomes.into_iter().collect()
    }

    fn make(&self, path: &str) -> io::Result<()> {
        for dir in self.trees.iter().map(|tree| tree.join(path)) {
            fs::create_dir_all(&dir)?;
            match self.version {
                Version::V1 => inherit(&dir)?,
                Version::V2 => enable(&dir)?,
            }
        }
        Ok(())
    }

    fn update(&self, path: &str, settings: &[Setting]) -> io::Result<()> {
        CGROUP_MANAGER.time(["update"], || self.write(path, settings))
    }

    fn write(&self, path: &str, settings: &[Setting]) -> io::Result<()> {
        self.trees.iter().try_for_each(|tree| write(&tree.join(path), settings))
    }
}

fn dir(class: QosClass) -> &'static str {
    match class {
        QosClass::Guaranteed => "kubepods",
        QosClass::Burstable => "kubepods/burstable",
        QosClass::BestEffort => "kubepods/besteffort",
    }
}

fn relative(class: QosClass, uid: &str) -> String {
    format!("{}/pod{uid}", dir(class))
}

/// Lists the mounted v1 hierarchies, skipping symlinked aliases such as `cpu` for `cpu,cpuacct`.
fn hierarchies(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && entry.path().join("cgroup.procs").exists() {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Skips settings whose file does not exist.
fn write(path: &Path, settings: &[Setting]) -> io::Result<()> {
    for (file, value) in settings.iter().filter(|(file, _)| path.join(file).exists()) {
        fs::write(path.join(file), value)?;
    }
    Ok(())
}

/// Enables the available controllers for child cgroups.
fn enable(path: &Path) -> io::Result<()> {
    let available = fs::read_to_string(path.join("cgroup.controllers"))?;
    for controller in CONTROLLERS.iter().filter(|c| available.split_whitespace().any(|a| a == **c)) {
        // One failing controller must not block the others.
        let _ = fs::write(path.join("cgroup.subtree_control"), format!("+{controller}"));
    }
    Ok(())
}

/// Copies the parent's cpuset: a new v1 cpuset is empty and accepts no processes.
fn inherit(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    for file in ["cpuset.cpus", "cpuset.mems"] {
        let own = fs::read_to_string(path.join(file));
        if own.is_ok_and(|own| own.trim().is_empty()) {
            fs::write(path.join(file), fs::read_to_string(parent.join(file))?)?;
        }
    }
    Ok(())
}

fn remove_tree(path: &Path) -> io::Result<()> {
    if !path.is_dir() {
        return Ok(());
    }
    kill(path);
    for entry in fs::read_dir(path)?.flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            remove_tree(&entry.path())?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Kills all processes in a cgroup. v2 does so recursively with `cgroup.kill`; on v1, processes forked meanwhile are
/// caught on retry.
fn kill(path: &Path) {
    let file = fs::OpenOptions::new().write(true).open(path.join("cgroup.kill"));
    if file.and_then(|mut file| file.write_all(b"1")).is_ok() {
        return;
    }
    for pid in processes(path) {
        // The PID may have been reused before the pidfd was opened, but not after.
        if let Ok(process) = PidFd::open(pid)
            && processes(path).contains(&pid)
        {
            let _ = process.signal_number(SIGKILL);
        }
    }
}

/// Counts the tasks in a cgroup and its descendants.
fn live_tasks(path: &Path, file: &str) -> i64 {
    let own = fs::read_to_string(path.join(file)).unwrap_or_default().lines().count();
    let below =
        fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    i64::try_from(own).unwrap_or(i64::MAX) + below.map(|path| live_tasks(&path, file)).sum::<i64>()
}

fn processes(path: &Path) -> Vec<i32> {
    let list = fs::read_to_string(path.join("cgroup.procs")).unwrap_or_default();
    list.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 0).collect()
}

/// Returns a pod's next `pids.max` after a failed exec probe. Beyond twice the configured limit it grows only by as
/// much as one probe can leave behind, and only while the node has tasks to spare, so a fork bomb is still contained.
fn limit_with_zombies(limit: i64, zombies: i64, current: i64, node_has_room: bool) -> i64 {
    const ZOMBIES_PER_PROBE: i64 = 8;
    let ceiling = current + if node_has_room { ZOMBIES_PER_PROBE } else { 0 };
    (limit + zombies.max(0)).min(ceiling.max(2 * limit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Fakes cgroupfs with regular files.
    fn root(name: &str, files: &[&str]) -> PathBuf {
        let root = std::env::temp_dir().join(format!("kubelet-cgroups-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&root);
        for file in files.iter().map(|file| root.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        root
    }

    fn of(version: Version, trees: Vec<PathBuf>) -> Cgroups {
        Cgroups {
            version,
            trees,
            pids: None,
            quota_policy: CpuQuotaPolicy { enabled: true, ..CpuQuotaPolicy::default() },
            memory_qos: MemoryQos::default(),
        }
    }

    fn pod(resources: serde_json::Value) -> Pod {
        let spec = json!({"containers": [{"name": "c", "resources": resources}]});
        Pod::from_value(&json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap()
    }

    #[test]
    fn hierarchy_follows_qos_classes() {
        let root = root("classes", &["kubepods/burstable/cpu.weight", "kubepods/besteffort/cpu.weight"]);
        let cgroups = of(Version::V2, vec![root.clone()]);
        assert_eq!(cgroups.parent(&pod(json!({}))), "/kubepods/besteffort/podu");
        assert_eq!(cgroups.parent(&pod(json!({"requests": {"cpu": "1"}}))), "/kubepods/burstable/podu");
        assert_eq!(cgroups.parent(&pod(json!({"limits": {"cpu": "1", "memory": "1Mi"}}))), "/kubepods/podu");
        for path in ["kubepods/poda", "kubepods/burstable/podb/c", "kubepods/besteffort/podd"] {
            fs::create_dir_all(root.join(path)).unwrap();
        }
        assert_eq!(cgroups.pod_uids().into_iter().collect::<Vec<_>>(), ["a", "b", "d"], "the classes are no pods");
        cgroups.update_qos_shares(&[Arc::new(pod(json!({"requests": {"cpu": "1"}})))]).unwrap();
        assert_eq!(fs::read_to_string(root.join("kubepods/burstable/cpu.weight")).unwrap(), "39");
        assert_eq!(fs::read_to_string(root.join("kubepods/besteffort/cpu.weight")).unwrap(), "1");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn v1_creates_cgroups_in_every_hierarchy() {
        let files = ["cpu,cpuacct/cgroup.procs", "memory/cgroup.procs", "pids/cgroup.procs", "none/file"];
        let root = root("hierarchies", &files);
        std::os::unix::fs::symlink("cpu,cpuacct", root.join("cpu")).unwrap();
        let config = KubeletConfiguration { pod_pids_limit: 64, ..KubeletConfiguration::default() };
        let cgroups = Cgroups::new(&root, &config, &Map::new(), None).unwrap();
        let names: Vec<_> = cgroups.trees.iter().map(|t| t.file_name().unwrap().to_str().unwrap()).collect();
        assert_eq!(names, ["cpu,cpuacct", "memory", "pids"]);
        let amounts = json!({"cpu": "1", "memory": "1Mi"});
        let limited = pod(json!({"requests": amounts, "limits": amounts}));
        for file in ["cpu,cpuacct/kubepods/podu/cpu.shares", "memory/kubepods/podu/memory.limit_in_bytes"] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), "").unwrap();
        }
        cgroups.ensure(&limited).unwrap();
        let read = |file: &str| fs::read_to_string(root.join(file)).ok();
        assert_eq!(read("cpu,cpuacct/kubepods/podu/cpu.shares").as_deref(), Some("1024"));
        assert_eq!(read("memory/kubepods/podu/memory.limit_in_bytes").as_deref(), Some("1048576"));
        assert_eq!(read("memory/kubepods/podu/cpu.shares"), None, "a file is written only in its own hierarchy");
        fs::write(root.join("memory/kubepods/podu/memory.usage_in_bytes"), "4096\n").unwrap();
        assert_eq!(cgroups.memory(&limited), Some((1 << 20, 4096)));
        for (file, text) in [("pids.current", "7\n"), ("pids.max", "64"), ("tasks", ""), ("c/tasks", "1\n2\n3\n")] {
            let file = root.join("pids/kubepods/podu").join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        assert_eq!((cgroups.tasks(&limited), cgroups.usage(&limited, None).1.shares), (Some(7), Some(1024)));
        cgroups.allow_for_zombies(&limited, true).unwrap();
        assert_eq!(read("pids/kubepods/podu/pids.max").as_deref(), Some("68"), "four of the seven are dead");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn crio_gets_no_limits_for_huge_pages_without_their_controller() {
        let config = KubeletConfiguration::default();
        for (version, tree, runtime, expected) in [
            (Version::V1, "/cpu", "cri-o", false),
            (Version::V1, "/hugetlb", "cri-o", true),
            (Version::V1, "/cpu", "containerd", true),
            (Version::V2, "/", "cri-o", true),
        ] {
            let (quota_policy, memory_qos) = (CpuQuotaPolicy::of(&config), MemoryQos::of(&config));
            let cgroups = Cgroups { version, trees: vec![tree.into()], pids: None, quota_policy, memory_qos };
            assert_eq!(cgroups.accepts_huge_page_limits(runtime), expected, "{tree} {runtime}");
        }
    }

    #[test]
    fn containers_are_found_under_the_names_of_containerd_and_crio() {
        for name in ["id", "crio-id"] {
            let path = format!("kubepods/besteffort/podu/{name}");
            let root = root(name, &[&format!("{path}/cpu.stat"), "kubepods/besteffort/podu/crio-conmon-id/cpu.stat"]);
            fs::write(root.join(&path).join("cpu.stat"), "usage_usec 7\n").unwrap();
            fs::write(root.join(&path).join("cgroup.procs"), "42\n").unwrap();
            let cgroups = of(Version::V2, vec![root.clone()]);
            let (usage, stats) = cgroups.usage(&pod(json!({})), Some("id"));
            assert_eq!((usage.cpu, stats.path), (Some(7000), format!("/{path}")));
            assert_eq!(cgroups.process(&pod(json!({})), "id"), Some(42));
            fs::remove_dir_all(root).unwrap();
        }
    }

    #[test]
    fn zombies_of_probes_do_not_use_up_the_pid_limit() {
        let after_a_week = (1..=60_000).fold(4096, |current, zombies| limit_with_zombies(4096, zombies, current, true));
        assert_eq!(after_a_week, 4096 + 60_000);
        for (zombies, node_has_room, expected) in [(9_000, true, 10_008), (9_000, false, 10_000), (0, true, 4096)] {
            assert_eq!(limit_with_zombies(4096, zombies, 10_000, node_has_room), expected, "{zombies}");
        }
    }

    #[test]
    fn new_cpuset_inherits_parent_cpus() {
        let root = root("cpuset", &["a/cpuset.cpus", "a/cpuset.mems", "a/b/cpuset.cpus", "a/b/cpuset.mems"]);
        for (file, value) in [("a/cpuset.cpus", "0-3\n"), ("a/cpuset.mems", "0\n"), ("a/b/cpuset.cpus", "2\n")] {
            fs::write(root.join(file), value).unwrap();
        }
        inherit(&root.join("a/b")).unwrap();
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap();
        assert_eq!((read("a/b/cpuset.cpus").as_str(), read("a/b/cpuset.mems").as_str()), ("2\n", "0\n"));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn removal_kills_processes_in_every_hierarchy() {
        let mut sleeper = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let root = root("kill", &["one/kubepods/podu/c/cgroup.procs", "two/kubepods/besteffort/podu/c/x"]);
        let procs = root.join("one/kubepods/podu/c/cgroup.procs");
        fs::write(&procs, format!("{}\n", sleeper.id())).unwrap();
        fs::remove_file(root.join("two/kubepods/besteffort/podu/c/x")).unwrap();
        let trees = vec![root.join("one"), root.join("two")];
        let cgroups = of(Version::V1, trees);
        assert_eq!(cgroups.pod_uids().into_iter().collect::<Vec<_>>(), ["u"]);
        assert!(cgroups.remove("u").is_err(), "plain files keep the folder busy, as a process does");
        assert!(!sleeper.wait().unwrap().success());
        assert!(!root.join("two/kubepods/besteffort/podu").exists(), "one that fails does not hold back the others");
        fs::remove_file(procs).unwrap();
        cgroups.remove("u").unwrap();
        assert!(cgroups.pod_uids().is_empty());
        fs::remove_dir_all(root).unwrap();
    }
}
