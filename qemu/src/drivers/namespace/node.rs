//! The two processes of a node: one on the host's side that holds the namespaces, one inside that becomes init.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, exit};

use anyhow::{Context, Result, anyhow};
use linux::mount::{self, MsFlags};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use super::cgroups;
use crate::cluster::write_secret;

/// Arguments shared by both processes.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// The node's network namespace.
    #[arg(long)]
    namespace: PathBuf,
    /// Image of the root file system.
    #[arg(long)]
    root_image: PathBuf,
    /// Empty directory to mount the image on.
    #[arg(long)]
    root: PathBuf,
    /// Directory to use as the data disk.
    #[arg(long)]
    var: PathBuf,
    /// Path to the machine configuration.
    #[arg(long)]
    config: PathBuf,
    /// Value of the `corten.config=` argument.
    #[arg(long)]
    config_argument: Option<String>,
    /// Directory whose files override those of the image.
    #[arg(long)]
    over: Option<PathBuf>,
    /// The name of the node's cgroups.
    #[arg(long)]
    cgroup: String,
}

/// Path of the machine configuration inside the node.
const CONFIG_INSIDE: &str = "run/corten-config/config.yaml";
/// Devices shared with the host.
const DEVICES: [&str; 10] =
    ["null", "zero", "full", "random", "urandom", "tty", "kmsg", "fuse", "net/tun", "loop-control"];
/// Nodes for the loop devices of layers and volumes, which the host makes when they are needed.
const LOOP_DEVICES: u64 = 2048;
const LOOP_MAJOR: u64 = 7;
/// The parameters of the whole kernel that upstream's kubelet sets at its start, with its values.
const KUBELET_SYSCTLS: [(&str, &str); 6] = [
    ("kernel/keys/root_maxbytes", "25000000"),
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
];

/// Enters new namespaces, waits for the node's init and exits with its exit code.
pub fn host_side(arguments: &Arguments) -> Result<()> {
    let hierarchies = cgroups::hierarchies()?;
    cgroups::enter(&hierarchies, &arguments.cgroup)?;
    let network = File::open(&arguments.namespace).with_context(|| arguments.namespace.display().to_string())?;
    setns(network, CloneFlags::CLONE_NEWNET).context("network namespace")?;
    let new = CloneFlags::CLONE_NEWNS
        | CloneFlags::CLONE_NEWPID
        | CloneFlags::CLONE_NEWUTS
        | CloneFlags::CLONE_NEWIPC
        | CloneFlags::CLONE_NEWCGROUP;
    unshare(new).context("new namespaces")?;
    // The next child is the first process of the new process namespace.
    let mut own = std::env::args_os();
    let program = own.next().ok_or_else(|| anyhow!("no program name"))?;
    let status = Command::new(std::env::current_exe().unwrap_or_else(|_| program.into()))
        .arg("namespace-init")
        .args(own.skip(1))
        .status()
        .context("namespace-init")?;
    exit(status.code().unwrap_or(1));
}

/// Mounts the node's file systems, enters them and executes init.
pub fn inside(arguments: &Arguments) -> Result<()> {
    // Killing the host-side process powers off the node.
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("parent-death signal")?;
    mount::propagation(Path::new("/"), MsFlags::MS_PRIVATE)?;
    let root = arguments.root.as_path();
    fs::create_dir_all(root).with_context(|| root.display().to_string())?;
    mount_image(&arguments.root_image, root)?;
    if let Some(over) = &arguments.over {
        // Use an overlay instead of bind-mounting single files: runc looks for its own binary underneath such mounts.
        let layers = format!("lowerdir={}:{}", over.display(), root.display());
        mount::mount(Some("overlay"), root, Some("overlay"), MsFlags::MS_RDONLY, Some(&layers))?;
    }
    let safe = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount::mount(Some("proc"), &root.join("proc"), Some("proc"), safe, None)?;
    mount::mount(Some("sysfs"), &root.join("sys"), Some("sysfs"), safe, None)?;
    mount::mount(Some("tmpfs"), &root.join("run"), Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=0755"))?;
    // Allow devices, because image layers may contain device files. Volumes and containers are on this mount.
    mount::bind(&arguments.var, &root.join("var"))?;
    cgroups::mount_all(&cgroups::hierarchies()?, root)?;
    devices(root)?;
    if arguments.over.as_ref().is_some_and(|over| over.join("usr/bin/kubelet").exists()) {
        shield_host(root)?;
    }
    give_file(
        root,
        CONFIG_INSIDE,
        &fs::read(&arguments.config).with_context(|| arguments.config.display().to_string())?,
    )?;
    mount::pivot_into(root)?;
    let config = arguments.config_argument.clone().unwrap_or_else(|| format!("/{CONFIG_INSIDE}"));
    let error = Command::new("/sbin/init")
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .env("CORTEN_DRIVER", "namespace")
        .env("CORTEN_CMDLINE", format!("corten.config={config}"))
        .exec();
    Err(error).context("/sbin/init")
}

fn mount_image(image: &Path, root: &Path) -> Result<()> {
    let device = linux::loopdev::attach_read_only(image, false)?;
    let device_path = device.path.display().to_string();
    mount::mount(Some(&device_path), root, Some("squashfs"), MsFlags::MS_RDONLY, None)?;
    Ok(())
}

fn devices(root: &Path) -> Result<()> {
    let dev = root.join("dev");
    mount::mount(Some("tmpfs"), &dev, Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=0755"))?;
    for folder in ["pts", "shm", "mqueue", "net"] {
        fs::create_dir_all(dev.join(folder))?;
    }
    for device in DEVICES {
        let host = Path::new("/dev").join(device);
        if host.exists() {
            let target = dev.join(device);
            File::create(&target).with_context(|| target.display().to_string())?;
            mount::bind(&host, &target)?;
        }
    }
    let mode = Mode::S_IRUSR | Mode::S_IWUSR;
    for minor in 0..LOOP_DEVICES {
        mknod(&dev.join(format!("loop{minor}")), SFlag::S_IFBLK, mode, makedev(LOOP_MAJOR, minor))?;
    }
    std::os::unix::fs::symlink("pts/ptmx", dev.join("ptmx"))?;
    Ok(())
}

/// Keeps upstream's kubelet from changing this host's kernel, and from needing a capability to read its log. A node
/// with Docker Engine also relies on this, since dockerd raises the same limits on keys.
fn shield_host(root: &Path) -> Result<()> {
    for (name, value) in KUBELET_SYSCTLS {
        let copy = format!("run/sysctls/{name}");
        give_file(root, &copy, value.as_bytes())?;
        mount::bind(&root.join(copy), &root.join("proc/sys").join(name))?;
    }
    Ok(mount::bind(Path::new("/dev/null"), &root.join("dev/kmsg"))?)
}

fn give_file(root: &Path, path: &str, content: &[u8]) -> Result<()> {
    let target = root.join(path);
    if let Some(folder) = target.parent() {
        fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
    }
    write_secret(&target, content)
}
