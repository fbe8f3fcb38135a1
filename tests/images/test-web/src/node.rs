//! Node inspection and fault injection from a privileged container in the node's PID and network namespaces.
//!
//! Nodes have no shell, so tests use [`content`] to detect leaks, and [`kill`] and [`fill`] to inject faults.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill as send};
use nix::unistd::Pid;

/// The node's root directory as PID 1 sees it.
pub const ROOT: &str = "/proc/1/root";
/// Directories in which each entry belongs to a pod or container, so that leftovers are leaks.
const STATE: &[&str] = &[
    "var/lib/kubelet/pods",
    "var/log/pods",
    "var/log/containers",
    "run/netns",
    "run/ipcns",
    "run/utsns",
    "run/crio/runtimes/crun",
    "run/crio/storage/overlay-containers",
    "var/lib/crio/storage/overlay-containers",
    "run/containerd/s",
    "run/containerd/runc/k8s.io",
    "run/containerd/io.containerd.runtime.v2.task/k8s.io",
    "run/containerd/io.containerd.grpc.v1.cri/containers",
    "run/containerd/io.containerd.grpc.v1.cri/sandboxes",
    "var/lib/containerd/io.containerd.grpc.v1.cri/containers",
    "var/lib/containerd/io.containerd.grpc.v1.cri/sandboxes",
    "var/lib/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots",
];
/// Block size for filling a disk.
const BLOCK: usize = 1 << 20;
/// Printed by the filler once the disk is full.
const FULL: &str = "full";

/// Returns one line per process, interface, mount, cgroup and nftables rule of the node. Omits unstable numbers (PIDs,
/// kernel handles); processes with the same name are numbered.
pub fn content() -> Result<BTreeSet<String>, String> {
    let mut all = BTreeSet::new();
    for (_, name) in processes()? {
        let first = (1..).map(|number| format!("process {name} {number}")).find(|line| !all.contains(line));
        all.extend(first);
    }
    let mounts = read("/proc/1/mountinfo")?;
    all.extend(mounts.lines().filter_map(|line| line.split(' ').nth(4)).map(|target| format!("mount {target}")));
    for folder in STATE {
        let path = Path::new(ROOT).join(folder);
        let entries = fs::read_dir(&path).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        // crun keeps hidden directories of its own beside those of the containers.
        all.extend(names.filter(|name| !name.starts_with('.')).map(|name| format!("state {folder}/{name}")));
    }
    all.extend(names("/sys/class/net")?.into_iter().map(|name| format!("interface {name}")));
    groups(&Path::new(ROOT).join("sys/fs/cgroup"), &mut all);
    // Elements with a timeout go by themselves.
    all.extend(
        rules()?.lines().filter(|line| !line.contains(" expires ")).map(|line| format!("nftables {}", line.trim())),
    );
    Ok(all)
}

/// Kills every process of this name (at most 15 bytes, proc(5)) with SIGKILL.
pub fn kill(name: &str) -> Result<(), String> {
    let matching: Vec<i32> = processes()?.into_iter().filter(|(_, found)| found == name).map(|(pid, _)| pid).collect();
    if matching.is_empty() {
        return Err(format!("no process {name}"));
    }
    for pid in matching {
        send(Pid::from_raw(pid), Signal::SIGKILL).map_err(|e| format!("{name}, process {pid}: {e}"))?;
    }
    Ok(())
}

/// Time that [`strike`] waits for the first shim.
const NO_SHIM: Duration = Duration::from_secs(2);

/// Kills the processes named `victim` after `delay` milliseconds. The name `shim` means one shim, at index `which`, of
/// the pods that have the variable `CHURN`; if there is none yet, waits for one.
pub fn strike(victim: &str, delay: &str, which: &str) -> Result<(), String> {
    let number = |text: &str| text.parse::<u64>().map_err(|e| format!("{text}: {e}"));
    let which = usize::try_from(number(which)?).unwrap_or_default();
    std::thread::sleep(Duration::from_millis(number(delay)?));
    if victim != "shim" {
        return kill(victim);
    }
    // Poll, because the kernel's process event connector is not available in a namespace.
    let start = Instant::now();
    let mut shims = shims()?;
    while shims.is_empty() && start.elapsed() < NO_SHIM {
        std::thread::sleep(Duration::from_millis(10));
        shims = self::shims()?;
    }
    match shims.iter().nth(which % shims.len().max(1)) {
        Some(pid) => {
            println!("killed {pid}, one of {}", shims.len());
            send(Pid::from_raw(*pid), Signal::SIGKILL).map_err(|e| format!("process {pid}: {e}"))
        }
        None => {
            println!("no such shim");
            Ok(())
        }
    }
}

/// Shims of pods with a variable `CHURN`. A container that has lost its shim is a child of init, which is left out.
fn shims() -> Result<BTreeSet<i32>, String> {
    let processes = processes()?;
    let is_shim = |parent: &i32| processes.iter().any(|(pid, name)| pid == parent && name == "containerd-shim");
    Ok(processes
        .iter()
        .filter(|(pid, _)| {
            let variables = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            variables.split(|byte| *byte == 0).any(|v| v.starts_with(b"CHURN="))
        })
        .filter_map(|(pid, _)| parent(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?))
        .filter(is_shim)
        .collect())
}

/// Parses the parent PID, the second field after the name (proc(5)).
fn parent(stat: &str) -> Option<i32> {
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}

/// Fills the file system of `folder` completely. A background process frees the space after `seconds`, because exec may
/// not work while the disk is full.
pub fn fill(folder: &str, seconds: &str) -> Result<(), String> {
    seconds.parse::<u64>().map_err(|e| format!("{seconds}: {e}"))?;
    let mut filler = Command::new("/proc/self/exe");
    filler.args(["node", "filler", folder, seconds]).process_group(0);
    // Do not inherit stdio: the caller waits until every process has closed our output.
    filler.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = filler.spawn().map_err(|e| e.to_string())?;
    let output = child.stdout.take().ok_or("no output")?;
    let mut stdout = String::new();
    BufReader::new(output).read_line(&mut stdout).map_err(|e| e.to_string())?;
    if stdout.trim() == FULL { Ok(()) } else { Err(format!("{folder}: {}", stdout.trim())) }
}

/// The process behind [`fill`].
pub fn filler(folder: &str, seconds: &str) -> Result<(), String> {
    let seconds = seconds.parse::<u64>().map_err(|e| format!("{seconds}: {e}"))?;
    let path = PathBuf::from(folder).join("filler");
    match take_everything(&path) {
        Ok(()) => {
            println!("{FULL}");
            std::thread::sleep(Duration::from_secs(seconds));
        }
        Err(error) => println!("{error}"),
    }
    fs::remove_file(&path).map_err(|e| format!("{}: {e}", path.display()))
}

fn take_everything(path: &Path) -> std::io::Result<()> {
    let file = File::create(path)?;
    // Allocate whole extents first, then fill the remainder by writing.
    let mut size: i64 = 0;
    let mut step: i64 = 1 << 30;
    while step >= BLOCK as i64 {
        match nix::fcntl::fallocate(&file, nix::fcntl::FallocateFlags::empty(), size, step) {
            Ok(()) => size += step,
            Err(nix::errno::Errno::ENOSPC) => step /= 2,
            Err(error) => return Err(error.into()),
        }
    }
    let mut tail = fs::OpenOptions::new().append(true).open(path)?;
    let mut block = vec![0x5A; BLOCK];
    while !block.is_empty() {
        match tail.write_all(&block) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::StorageFull => block.truncate(block.len() / 2),
            Err(error) => return Err(error),
        }
    }
    tail.sync_all().or_else(|error| if error.kind() == ErrorKind::StorageFull { Ok(()) } else { Err(error) })
}

fn processes() -> Result<Vec<(i32, String)>, String> {
    let entries = fs::read_dir("/proc").map_err(|e| format!("/proc: {e}"))?.flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(pids
        .filter_map(|pid: i32| Some((pid, name_of(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?)))
        .collect())
}

/// Parses the name in `/proc/<pid>/stat`; `None` for kernel threads, which come and go. The name is in parentheses and
/// may contain any byte; the flags are the seventh field after it (proc(5)).
fn name_of(stat: &str) -> Option<String> {
    const PF_KTHREAD: u64 = 0x0020_0000;
    let (name, rest) = stat.split_once(" (")?.1.rsplit_once(") ")?;
    let flags: u64 = rest.split(' ').nth(6)?.parse().ok()?;
    (flags & PF_KTHREAD == 0).then(|| name.to_owned())
}

fn names(folder: &str) -> Result<Vec<String>, String> {
    let entries = fs::read_dir(folder).map_err(|e| format!("{folder}: {e}"))?.flatten();
    Ok(entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// Collects the directories of a cgroup tree, ignoring groups that are removed concurrently.
fn groups(folder: &Path, all: &mut BTreeSet<String>) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            all.insert(format!("cgroup {}", entry.path().display()));
            groups(&entry.path(), all);
        }
    }
}

/// Lists the nftables rules with the node's own nft.
fn rules() -> Result<String, String> {
    std::os::unix::fs::chroot(ROOT).map_err(|e| format!("{ROOT}: {e}"))?;
    std::env::set_current_dir("/").map_err(|e| e.to_string())?;
    let output = Command::new("/usr/sbin/nft").args(["list", "ruleset"]).output().map_err(|e| format!("nft: {e}"))?;
    if !output.status.success() {
        return Err(format!("nft: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn read(path: &str) -> Result<String, String> {
    fs::read_to_string(path).map_err(|e| format!("{path}: {e}"))
}

#[cfg(test)]
mod tests {
    use super::name_of;

    #[test]
    fn threads_of_the_kernel_are_no_processes() {
        assert_eq!(name_of("12 (a) b) S 1 12 12 0 -1 4194560 0 0").as_deref(), Some("a) b"));
        assert_eq!(name_of("40 (kworker/0:1-events) I 2 0 0 0 -1 69238880 0 0"), None);
        assert_eq!(name_of("40 (cut"), None);
        assert_eq!(super::parent("12 (a) b) S 7 12 12 0"), Some(7));
    }
}
