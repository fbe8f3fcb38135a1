//! Garbage collection of resources that the container runtime leaks.
//!
//! When containerd is killed, it leaks the leases of in-flight calls, which pin their snapshots for at least a day. It
//! also leaks the network namespaces of pods that it had not recorded yet. Both are collected whenever a new containerd
//! starts listening.
//!
//! A running containerd can leak shims and runc state whose bundle directory is gone, and sockets whose shim is gone.
//! These are collected after containers are created or deleted.
//!
//! `plan.rs` decides what is orphaned.

mod plan;

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cri_api::containerd::services::leases::v1::leases_client::LeasesClient;
use cri_api::containerd::services::leases::v1::{DeleteRequest, ListRequest};
use cri_api::in_namespace;
use daemon::backoff::Backoff;
use daemon::fs::{Events, Watcher};
use linux::process::PidFd;
use nix::sys::signal::Signal;
use tonic::Status;
use tonic::transport::Channel;

use crate::machine::{Machine, Paths};
use plan::{Lease, Process};

/// The runtime's bundle directories, one per task.
const BUNDLES: &str = "/run/containerd/io.containerd.runtime.v2.task";
/// The state directories of crun and runc, one per container. The shim gives both the same place.
const RUNC_STATES: &str = "/run/containerd/runc";
/// Directory of the shims' sockets.
const SOCKETS: &str = "/run/containerd/s";
/// The kernel's list of open Unix sockets and their paths (proc(5)).
const OPEN_SOCKETS: &str = "/proc/self/net/unix";
/// Directory in which the runtime bind-mounts pod network namespaces.
const NAMESPACES: &str = "/run/netns";
/// The prefix of containerd's files in [`NAMESPACES`]. Each of its running pods has a pause process. Other namespaces
/// can be in use without any process, such as those of CRI-O's pods and those that `ip netns add` creates.
const NAMESPACE_PREFIX: &str = "cni-";
/// The delay between the first and the second pass after a runtime start. A shim that was starting when the runtime was
/// killed may appear only after the first pass. The delay also gives the kubelet time to stop the pods whose processes
/// died with the runtime.
const SECOND_PASS_DELAY: Duration = Duration::from_mins(1);
/// Delay after a container change, which lets shims exit on their own.
const SHIM_EXIT_DELAY: Duration = Duration::from_secs(20);
/// The age that a socket file must reach before it can be removed. The file of a new socket exists briefly before the
/// socket is listed in [`OPEN_SOCKETS`].
const MIN_SOCKET_AGE: Duration = Duration::from_secs(1);
/// The attempts to collect leases while the runtime starts. With the backoff, this allows about two minutes.
const LEASE_ATTEMPTS: u32 = 60;

/// Collects garbage after each runtime start and after container changes.
pub(crate) async fn run(machine: Arc<Machine>) {
    let socket = machine.paths.containerd();
    let bundles = machine.paths.at(BUNDLES).join(cri_api::NAMESPACE);
    let starts =
        crate::host::retry::until_ok("the cleanup after runtime restarts", || watch_restarts(&machine, &socket));
    let tasks = crate::host::retry::until_ok("the cleanup of orphaned shims", || watch_tasks(&machine, &bundles));
    tokio::join!(starts, tasks);
}

/// Runs a collection shortly after bundles have been created or deleted.
async fn watch_tasks(machine: &Machine, bundles: &Path) -> std::io::Result<()> {
    loop {
        daemon::fs::wait_until_exists(bundles).await?;
        let watcher = Watcher::new(bundles, Events::Any)?;
        while bundles.exists() {
            watcher.changed().await?;
            // Changes during the sleep trigger another pass.
            tokio::time::sleep(SHIM_EXIT_DELAY).await;
            run_blocking(machine, collect_tasks).await;
        }
    }
}

/// Runs two passes for each start of the runtime, which is recognized by a new modification time of its socket.
async fn watch_restarts(machine: &Machine, socket: &Path) -> std::io::Result<()> {
    let dir = socket.parent().unwrap_or(socket);
    let mut seen = None;
    loop {
        daemon::fs::wait_until_exists(socket).await?;
        let watcher = Watcher::new(dir, Events::Any)?;
        if let Some(started) = listening_since(socket)
            && seen != Some(started)
        {
            seen = Some(started);
            collect_garbage(machine, socket, started).await;
            let restarted = async { while listening_since(socket) == seen && watcher.changed().await.is_ok() {} };
            // If the runtime restarts in the meantime, the next iteration starts over.
            if tokio::time::timeout(SECOND_PASS_DELAY, restarted).await.is_err() {
                let second_pass = move |paths: &Paths| {
                    collect_shims(paths);
                    collect_namespaces(paths, started, Some(&namespaces_in_use()));
                };
                run_blocking(machine, second_pass).await;
            }
            continue;
        }
        watcher.changed().await?;
    }
}

/// A file timestamp: Unix seconds and nanoseconds.
type FileTime = (i64, i64);

/// Returns the time at which the runtime created its socket.
fn listening_since(socket: &Path) -> Option<FileTime> {
    let found = std::fs::metadata(socket).ok()?;
    Some((found.mtime(), found.mtime_nsec()))
}

/// Runs the first pass after a runtime start. Mounted network namespaces are left for the second pass.
async fn collect_garbage(machine: &Machine, socket: &Path, started: FileTime) {
    run_blocking(machine, move |paths| collect_namespaces(paths, started, None)).await;
    let (started_seconds, _) = started;
    // The runtime listens before it is ready and sends no readiness event, so the first attempts may fail.
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
    for _ in 0..LEASE_ATTEMPTS {
        match collect_leases(&mut LeasesClient::new(cri_api::connect_unix(socket)), started_seconds).await {
            Ok(()) => break,
            Err(status) => tracing::debug!("leases: {status}"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
    run_blocking(machine, collect_tasks).await;
}

/// Runs a collection, which walks /proc and unmounts namespaces, on a blocking thread.
async fn run_blocking(machine: &Machine, collect: impl FnOnce(&Paths) + Send + 'static) {
    let paths = machine.paths.clone();
    daemon::task::blocking(move || collect(&paths)).await;
}

/// Collects what the runtime has left of its tasks: shims, their sockets and runc's state.
fn collect_tasks(paths: &Paths) {
    collect_shims(paths);
    collect_sockets(paths);
    collect_runc_states(paths);
}

/// Deletes the leases of runtimes from before `started`, in Unix seconds. The last deletion is synchronous, which
/// triggers containerd's GC.
async fn collect_leases(runtime: &mut LeasesClient<Channel>, started: i64) -> Result<(), Status> {
    let listed = runtime.list(in_namespace(ListRequest::default())).await?.into_inner().leases;
    let leases: Vec<Lease> = listed
        .into_iter()
        .map(|lease| Lease {
            id: lease.id,
            // A lease of unknown age counts as new, and is kept.
            created: lease.created_at.map_or(i64::MAX, |time| time.seconds),
            labels: lease.labels.into_keys().collect(),
        })
        .collect();
    let dead = plan::orphaned_leases(&leases, started);
    for (index, id) in dead.iter().enumerate() {
        tracing::info!("deleting orphaned lease {id}");
        let sync = index + 1 == dead.len();
        runtime.delete(in_namespace(DeleteRequest { id: (*id).to_owned(), sync })).await?;
    }
    Ok(())
}

fn collect_namespaces(paths: &Paths, started: FileTime, in_use: Option<&BTreeSet<u64>>) {
    let dir = paths.at(NAMESPACES);
    match remove_namespaces(&dir, started, in_use) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => tracing::warn!("{}: {error}", dir.display()),
        _ => {}
    }
}

/// Removes containerd's namespace files that predate its start and have nothing mounted on them. `in_use` holds the
/// inodes of the namespaces that contain a process. If it is given, a mounted namespace that predates the start is
/// removed as well, unless it is in that set.
fn remove_namespaces(dir: &Path, started: FileTime, in_use: Option<&BTreeSet<u64>>) -> std::io::Result<()> {
    let directory_device = std::fs::metadata(dir)?.dev();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(NAMESPACE_PREFIX) {
            continue;
        }
        let path = entry.path();
        // The runtime may have removed it already.
        let Ok(file) = std::fs::metadata(&path) else { continue };
        if (file.mtime(), file.mtime_nsec()) >= started {
            continue;
        }
        // A file with a namespace mounted on it has a different device number than its directory. If a mount races with
        // this check, the removal fails.
        let removed = if file.dev() == directory_device {
            std::fs::remove_file(&path).map_err(|e| e.to_string())
        } else if in_use.is_some_and(|in_use| !in_use.contains(&file.ino())) {
            linux::netns::remove(&path).map_err(|e| e.to_string())
        } else {
            continue;
        };
        match removed {
            Ok(()) => tracing::info!("removed orphaned network namespace {}", path.display()),
            Err(error) => tracing::warn!("{}: {error}", path.display()),
        }
    }
    Ok(())
}

/// Returns the inodes of the network namespaces that contain a process.
fn namespaces_in_use() -> BTreeSet<u64> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Some(std::fs::metadata(entry.path().join("ns/net")).ok()?.ino())).collect()
}

/// Kills the shims that have neither a bundle nor a child process.
fn collect_shims(paths: &Paths) {
    // Processes are listed before bundles, or a shim that starts in between would look orphaned.
    let processes = processes();
    let dir = paths.at(BUNDLES).join(cri_api::NAMESPACE);
    let bundles: BTreeSet<String> = match std::fs::read_dir(&dir) {
        Ok(entries) => entries.flatten().map(|e| e.file_name().to_string_lossy().into_owned()).collect(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => BTreeSet::new(),
        Err(error) => return tracing::warn!("{}: {error}", dir.display()),
    };
    for shim in plan::orphaned_shims(&processes, cri_api::NAMESPACE, &bundles) {
        // Recheck after opening the pidfd, so that a reused PID is never signalled.
        let Ok(handle) = PidFd::open(shim.pid) else { continue };
        if process(shim.pid).is_none_or(|now| now.arguments != shim.arguments || now.has_children) {
            continue;
        }
        tracing::info!("killing orphaned shim {}: {}", shim.pid, shim.arguments.join(" "));
        if let Err(error) = handle.signal(Signal::SIGKILL) {
            tracing::warn!("shim {}: {error}", shim.pid);
        }
    }
}

/// Removes socket files that no process has open.
fn collect_sockets(paths: &Paths) {
    let dir = paths.at(SOCKETS);
    let old = |entry: &std::fs::DirEntry| {
        let changed = entry.metadata().and_then(|file| file.modified()).ok();
        changed.and_then(|time| time.elapsed().ok()).is_some_and(|age| age > MIN_SOCKET_AGE)
    };
    let files = std::fs::read_dir(&dir).into_iter().flatten().flatten().filter(old);
    let files: Vec<String> = files.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    let bound = match std::fs::read_to_string(OPEN_SOCKETS) {
        Ok(bound) => bound,
        Err(error) => return tracing::warn!("{OPEN_SOCKETS}: {error}"),
    };
    for name in plan::orphaned_sockets(&files, &bound) {
        match std::fs::remove_file(dir.join(name)) {
            Ok(()) => tracing::info!("removed orphaned shim socket {name}"),
            Err(error) => tracing::warn!("socket {name}: {error}"),
        }
    }
}

fn collect_runc_states(paths: &Paths) {
    let [states, bundles] = [RUNC_STATES, BUNDLES].map(|dir| paths.at(dir).join(cri_api::NAMESPACE));
    remove_runc_states(&states, &bundles);
}

/// Removes runc's state of the containers that have no bundle. containerd can leave it behind when a shim is killed
/// while its container is being deleted. A bundle is created before the state, and normally removed after it.
fn remove_runc_states(states: &Path, bundles: &Path) {
    for entry in std::fs::read_dir(states).into_iter().flatten().flatten() {
        let may_have_bundle = bundles.join(entry.file_name()).try_exists().unwrap_or(true);
        // crun keeps its compiled seccomp profiles there too, and the empty directory with which it masks paths.
        if may_have_bundle || entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        let path = entry.path();
        match std::fs::remove_dir_all(&path) {
            Ok(()) => tracing::info!("removed orphaned runc state {}", path.display()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!("{}: {error}", path.display()),
        }
    }
}

fn processes() -> Vec<Process> {
    let all = procfs::process::all_processes().into_iter().flatten().flatten();
    all.filter_map(|found| process(found.pid)).collect()
}

/// Reads a process from /proc; `None` if it has exited.
fn process(pid: i32) -> Option<Process> {
    let process = procfs::process::Process::new(pid).ok()?;
    let mut threads = process.tasks().ok()?.flatten();
    let has_children = threads.any(|thread| thread.children().is_ok_and(|children| !children.is_empty()));
    Some(Process { pid, name: process.stat().ok()?.comm, arguments: process.cmdline().ok()?, has_children })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs::{self, File};
    use std::os::unix::fs::MetadataExt as _;
    use std::time::{Duration, SystemTime};

    #[test]
    fn removes_only_runc_states_without_a_bundle() {
        let dir = tempfile::tempdir().unwrap();
        let [states, bundles] = ["states", "bundles"].map(|name| dir.path().join(name));
        for container in ["running", "orphaned", ".cache", ".empty-directory"] {
            std::fs::create_dir_all(states.join(container)).unwrap();
            std::fs::write(states.join(container).join("state.json"), "{}").unwrap();
        }
        std::fs::create_dir_all(bundles.join("running")).unwrap();
        super::remove_runc_states(&states, &bundles);
        assert!(states.join("running/state.json").exists() && !states.join("orphaned").exists());
        assert!(states.join(".cache").exists() && states.join(".empty-directory").exists());
    }

    #[test]
    fn keeps_the_namespaces_of_other_programs() {
        let dir = tempfile::tempdir().unwrap();
        // The names are like those of containerd, CRI-O and `ip netns add`.
        for (name, is_kept) in [("cni-3f1c9a52-7be0", false), ("3f1c9a52-7be0", true), ("external", true)] {
            let path = dir.path().join(name);
            File::create(&path).unwrap();
            super::remove_namespaces(dir.path(), (i64::MAX, 0), Some(&BTreeSet::new())).unwrap();
            assert_eq!(path.exists(), is_kept, "{name}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    #[expect(clippy::disallowed_methods, reason = "a test may block")]
    fn removes_only_unused_namespaces_of_previous_runtimes() {
        let dir = std::env::temp_dir().join(format!("namespaces-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        // Runs a collection for a runtime that started at `started`, and lists the remaining files.
        let left = |started, in_use: Option<&BTreeSet<u64>>| {
            super::remove_namespaces(&dir, started, in_use).unwrap();
            let names = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
            names.collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(" ")
        };
        // Two files without a mount, from before and after a runtime start at second 100.
        for (name, second) in [("cni-old", 90), ("cni-new", 110)] {
            let file = File::create(dir.join(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        }
        assert_eq!(left((100, 0), None), "cni-new");
        assert!(nix::unistd::geteuid().is_root(), "this test needs root");
        // `cni-made` is a real, mounted namespace. A start at `i64::MAX` makes every file count as old.
        linux::netns::create(&dir.join("cni-made")).unwrap();
        let inode = fs::metadata(dir.join("cni-made")).unwrap().ino();
        assert_eq!(left((100, 0), Some(&BTreeSet::new())), "cni-made cni-new", "a new namespace must stay");
        assert_eq!(left((i64::MAX, 0), Some(&BTreeSet::from([inode]))), "cni-made", "a used one must stay");
        assert_eq!(left((i64::MAX, 0), None), "cni-made", "a namespace must stay while its use is unknown");
        assert_eq!(left((i64::MAX, 0), Some(&super::namespaces_in_use())), "");
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_process_is_seen_with_its_arguments_and_children() {
        let mut child = std::process::Command::new("/bin/sleep").arg("1000").spawn().unwrap();
        let own = super::process(std::process::id().cast_signed()).unwrap();
        // The command line appears shortly after spawn() returns.
        let deadline = std::time::Instant::now() + Duration::from_secs(10);
        let other = loop {
            let other = super::process(child.id().cast_signed()).unwrap();
            if !other.arguments.is_empty() || std::time::Instant::now() > deadline {
                break other;
            }
            std::thread::yield_now();
        };
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(own.has_children);
        assert!(!other.has_children);
        assert_eq!(other.arguments.last().unwrap(), "1000");
    }
}
