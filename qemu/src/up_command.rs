//! `cargo up`: its flags, its steps, and what it tells the user.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use image::assets::Release;

use crate::artifacts::Artifacts;
use crate::cluster::{self, Cluster, DriverName, Node, Size};
use crate::drivers::{driver, namespace};
use crate::hardware::{Boot, Card, DEFAULT_BOARD, Hardware, VIRTIO_CARD};
use crate::kubectl::{cortenctl, kubectl, output};
use crate::wait::Deadline;
use crate::{crio, setup, up};

/// What is left to compile on a new machine once this program runs, for a fast and for a slow processor.
const FIRST_BUILD_CPU_MINUTES: [usize; 2] = [20, 44];
/// The largest crates wait for each other, so further CPUs hardly shorten the build.
const USEFUL_CPUS: usize = 6;
const HARDWARE_FLAGS: &str = "--uefi, --secure-boot, --tpm, --maintenance, --network or --board";
const HEALTH_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct Up {
    /// Name of the cluster.
    #[arg(long, default_value = "dev")]
    name: String,
    /// Backend that runs the nodes.
    #[arg(long, value_enum, default_value = "qemu")]
    driver: DriverName,
    /// Boot the files of a release instead of compiling Corten. Its cortenctl runs on this host.
    #[arg(long, value_name = "DIRECTORY|URL", conflicts_with = "secure_boot")]
    from_release: Option<String>,
    /// Number of nodes to start: one control plane, and workers.
    #[arg(long, conflicts_with_all = ["control_planes", "workers"])]
    nodes: Option<u8>,
    /// Number of control-plane nodes.
    #[arg(long, default_value_t = 1)]
    control_planes: u8,
    /// Number of nodes that only run pods.
    #[arg(long, default_value_t = 0)]
    workers: u8,
    /// Board whose image the nodes boot.
    #[arg(long, default_value = DEFAULT_BOARD)]
    board: String,
    /// Boot the raw disk image with UEFI firmware instead of loading the kernel directly.
    #[arg(long)]
    uefi: bool,
    /// As --uefi, with a signed image and firmware that enrolls its test keys.
    #[arg(long)]
    secure_boot: bool,
    /// Boot without a configuration and print the command that applies one.
    #[arg(long)]
    maintenance: bool,
    /// Give each machine a software TPM.
    #[arg(long)]
    tpm: bool,
    /// Give each machine a further card on this network, which has no DHCP; may be repeated.
    #[arg(long, value_name = "NAME")]
    network: Vec<String>,
    /// Give each node of the namespace driver an XFS of this size as /var, instead of a directory of this host.
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u64).range(1..=16384))]
    xfs_data: Option<u64>,
    /// Run the pods with CRI-O, from the unpacked bundle that has bin/crio in this directory. Needs QEMU.
    #[arg(long = "cri-o", value_name = "DIRECTORY", conflicts_with = "maintenance")]
    crio: Option<PathBuf>,
}

impl Up {
    /// Starts the cluster, completes a start that was interrupted, or reports that the cluster is already running.
    pub fn run(&self) -> Result<()> {
        // Validate before the build, which takes minutes.
        self.validate()?;
        if self.crio.is_some() {
            crio::check_driver(self.driver)?;
        }
        let _starting = cluster::lock_start(&self.name)?;
        let lock = cluster::lock(&self.name)?;
        let folder = cluster::folder(&self.name);
        match Cluster::load(&self.name)? {
            Some(cluster) if is_half_configured(&cluster) => image::remove(&folder)?,
            Some(cluster) => return self.ensure_matches(&cluster).and_then(|()| resume(&cluster, lock)),
            None => {}
        }
        let hardware = self.hardware();
        match &self.from_release {
            Some(source) => announce(1, &format!("unpacking the release {source}")),
            None => {
                announce(1, &format!("installing missing tools and building the image; {}", self.build_estimate()?))
            }
        }
        let image = Artifacts::from_release_or_build(&hardware, self.from_release.as_deref())?;
        let image = image.with_crio(self.crio.as_deref())?;

        let estimate = if self.driver == DriverName::Qemu { "up to a minute for each node" } else { "a few seconds" };
        announce(2, &format!("booting, which takes {estimate}"));
        let start = Instant::now();
        fs::create_dir_all(&folder)?;
        fs::write(unfinished_marker(&self.name), "")?;
        let cluster = up::configure_with(&self.name, self.driver, self.size(), &hardware, &image)?;
        let cluster = Cluster { xfs_data: self.xfs_data, release: image.release_folder(), ..cluster };
        cluster.save()?;
        setup::point_to_dashboard(&cluster)?;
        link_cortenctl(&cluster, &image)?;
        up::power_on(&cluster, &image, start)?;
        // From here on, `cargo power` and `cargo down` can act on a boot that is stuck.
        drop(lock);
        finish(&cluster, &image, start)
    }

    fn validate(&self) -> Result<()> {
        cluster::check(&self.name, self.driver, self.size())?;
        if self.driver != DriverName::Qemu && self.hardware() != Hardware::default() {
            bail!("{HARDWARE_FLAGS} needs --driver qemu");
        }
        if self.driver == DriverName::Namespace {
            namespace::ensure_root()?;
        }
        if self.driver != DriverName::Namespace && self.xfs_data.is_some() {
            bail!("--xfs-data needs --driver namespace; a machine in QEMU has XFS anyway");
        }
        Ok(())
    }

    /// A cluster that exists is never changed, so flags that describe another one would be ignored.
    fn ensure_matches(&self, cluster: &Cluster) -> Result<()> {
        let release = self.from_release.as_deref().map(Release::open).transpose()?;
        let Size { control_planes, workers } = self.size();
        let has_size = cluster.control_planes().count() == usize::from(control_planes)
            && cluster.nodes.len() == usize::from(control_planes) + usize::from(workers);
        let comparisons = [
            ("--driver", cluster.driver == self.driver),
            ("--nodes, --control-planes or --workers", has_size),
            ("--from-release", cluster.release.as_deref().map(Path::new) == release.as_ref().map(Release::cache)),
            ("--xfs-data", cluster.xfs_data == self.xfs_data),
            ("--cri-o", crio::is_installed(cluster) == self.crio.is_some()),
            (HARDWARE_FLAGS, cluster.control_plane().hardware == self.hardware()),
        ];
        let name = &self.name;
        match comparisons.into_iter().find(|(_, is_same)| !is_same) {
            Some((flags, _)) => bail!(
                "cluster {name} exists, but differs in {flags}; repeat the flags that made it, choose another \
                 --name, or delete it with `cargo down --name {name}`"
            ),
            None => Ok(()),
        }
    }

    fn build_estimate(&self) -> Result<String> {
        let arch = boards::board(&self.board)?.arch;
        let subdirectory = if arch == arch::NATIVE { "" } else { arch.rust_target };
        if image::target_dir()?.join(subdirectory).join("debug/corten").exists() {
            return Ok("only what has changed is compiled again".to_owned());
        }
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let [fast, slow] = FIRST_BUILD_CPU_MINUTES.map(|minutes| minutes.div_ceil(cpus.min(USEFUL_CPUS)));
        Ok(format!("the first build takes {fast} to {slow} minutes on {cpus} CPUs"))
    }

    fn size(&self) -> Size {
        self.nodes.map_or(Size { control_planes: self.control_planes, workers: self.workers }, Size::from)
    }

    pub fn hardware(&self) -> Hardware {
        let Up { secure_boot, maintenance, tpm, .. } = *self;
        let boot = if self.uefi || secure_boot { Boot::Disk } else { Boot::Kernel };
        let mut hardware =
            Hardware { board: self.board.clone(), boot, secure_boot, maintenance, tpm, ..Hardware::default() };
        hardware.cards.extend(self.network.iter().map(|name| Card::new(VIRTIO_CARD).on(name)));
        hardware
    }
}

/// Takes a cluster whose nodes have been powered on to the point where the user can work with it.
fn finish(cluster: &Cluster, image: &Artifacts, start: Instant) -> Result<()> {
    if cluster.control_plane().hardware.maintenance {
        up::wait_for_maintenance(cluster, image, start)?;
        announce(3, "configure the nodes with these commands");
        print_maintenance_steps(cluster);
        return Ok(fs::remove_file(unfinished_marker(&cluster.name))?);
    }
    up::wait_until_ready(cluster, image, start)?;

    announce(3, "waiting for health checks and metrics, which takes less than a minute");
    let cortenctl = || cortenctl(cluster, &image.cortenctl());
    // So that a first Deployment needs no registry.
    output(cortenctl().args(["image", "import"]).arg(&image.image.test_web))?;
    if let Err(error) = wait_until_healthy(cluster, image) {
        print_exports(cluster, "is running, but is not healthy");
        return Err(error);
    }
    fs::remove_file(unfinished_marker(&cluster.name))?;
    up::progress(start, "the cluster is healthy");
    print_exports(cluster, "is ready");
    let link = output(cortenctl().arg("dashboard"))?;
    println!("\nits dashboard (the link works once; `cortenctl dashboard` creates another)\n  {}", link.trim());
    Ok(())
}

/// The file that exists until [`finish`] has succeeded. The nodes keep running if `cargo up` is interrupted.
fn unfinished_marker(name: &str) -> PathBuf {
    cluster::folder(name).join("unfinished")
}

/// Returns whether an earlier call has ended while it wrote the cluster's files, of which the link is the last. A
/// cluster with a node that has ever been on may hold data, so it never counts.
fn is_half_configured(cluster: &Cluster) -> bool {
    let has_booted = cluster.nodes.iter().any(|node| cluster.console_log(node).exists());
    unfinished_marker(&cluster.name).exists() && !cortenctl_link(cluster).is_symlink() && !has_booted
}

fn announce(step: u8, text: &str) {
    println!("[{step}/3] {text}");
}

/// A node is Ready before its remaining services have started. On a busy host, they keep an emulated machine so busy
/// that the user's first commands would time out.
fn wait_until_healthy(cluster: &Cluster, image: &Artifacts) -> Result<()> {
    Deadline::after(HEALTH_TIMEOUT).until("kubectl top nodes to show every node", || {
        let table = output(kubectl(cluster).args(["top", "nodes", "--request-timeout=20s"]));
        Ok(table.ok().filter(|table| !table.contains("<unknown>")))
    })?;
    let timeout = format!("{}s", HEALTH_TIMEOUT.as_secs());
    output(cortenctl(cluster, &image.cortenctl()).args(["health", "--wait", &timeout])).map(drop)
}

/// The directory for the user's `PATH`. Cargo's own also has programs with names such as `init` and `image`.
fn bin_folder(cluster: &Cluster) -> PathBuf {
    cluster.folder.join("bin")
}

fn cortenctl_link(cluster: &Cluster) -> PathBuf {
    bin_folder(cluster).join("cortenctl")
}

fn link_cortenctl(cluster: &Cluster, image: &Artifacts) -> Result<()> {
    fs::create_dir_all(bin_folder(cluster))?;
    let link = cortenctl_link(cluster);
    std::os::unix::fs::symlink(image.cortenctl(), &link).with_context(|| link.display().to_string())
}

fn print_exports(cluster: &Cluster, state: &str) {
    println!("\ncluster {} {state}", cluster.name);
    println!("  export KUBECONFIG={}", quoted(&cluster.kubeconfig()));
    println!("  export CORTENCONFIG={}", quoted(&cluster.machine_credentials()));
    println!("  export PATH={}:\"$PATH\"", quoted(&bin_folder(cluster)));
}

/// Quotes a path for a POSIX shell.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

fn print_maintenance_steps(cluster: &Cluster) {
    print_exports(cluster, "waits in maintenance mode");
    for node in &cluster.nodes {
        println!("  cortenctl {}", up::apply_config_arguments(cluster, node).join(" "));
    }
    println!("  cortenctl -n {} bootstrap", cluster.control_plane().name);
    println!("  cortenctl kubeconfig {}", quoted(&cluster.kubeconfig()));
    if cluster.nodes.len() > 1 {
        let port = cluster.control_plane().kubernetes_port;
        println!("  kubectl config set-cluster {} --server=https://127.0.0.1:{port}", cluster.name);
    }
}

/// Completes the start of a cluster that exists, or else prints how to use it.
fn resume(cluster: &Cluster, lock: fs::File) -> Result<()> {
    let name = &cluster.name;
    let driver = driver(cluster.driver);
    let off: Vec<&Node> = cluster.nodes.iter().filter(|node| !driver.is_on(cluster, node)).collect();
    if !unfinished_marker(name).exists() {
        if let Some(Node { name: node, .. }) = off.first() {
            bail!(
                "cluster {name} exists, but {node} is off; `cargo power {node} on` boots it, and \
                 `cargo down --name {name}` deletes the cluster with its data"
            );
        }
        let nodes: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
        print_exports(cluster, &format!("is already running: {}", nodes.join(", ")));
        return Ok(());
    }
    announce(1, &format!("resuming the start of cluster {name}"));
    let image = Artifacts::from_release_or_build(&cluster.control_plane().hardware, cluster.release.as_deref())?;
    announce(2, "waiting for the nodes");
    driver.prepare(cluster, &image)?;
    off.into_iter().try_for_each(|node| driver.power_on(cluster, node, &image))?;
    drop(lock);
    finish(cluster, &image, Instant::now())
}
