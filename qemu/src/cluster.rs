//! Description of a test cluster, persisted in its directory.

use std::fs::{self, OpenOptions, Permissions};
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use crate::hardware::Hardware;
use crate::ports;

/// Backend that runs the nodes of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum DriverName {
    /// Emulated virtual machines in QEMU.
    Qemu,
    /// Linux namespaces on this host; requires root.
    Namespace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs the control plane, and pods.
    ControlPlane,
    /// Runs only workload pods.
    Worker,
}

/// The numbers of a cluster's nodes by role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub control_planes: u8,
    pub workers: u8,
}

/// A plain number of nodes means one control plane, and workers.
impl From<u8> for Size {
    fn from(nodes: u8) -> Self {
        Size { control_planes: nodes.min(1), workers: nodes.saturating_sub(1) }
    }
}

impl Size {
    fn nodes(self) -> u8 {
        self.control_planes.saturating_add(self.workers)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Host name and name of the Node object.
    pub name: String,
    pub role: Role,
    /// Address in the cluster's network.
    pub address: Ipv4Addr,
    /// Loopback port forwarded to the API server.
    pub kubernetes_port: u16,
    /// Loopback port forwarded to the machine API.
    pub machine_port: u16,
    /// Loopback port forwarded to the dashboard.
    #[serde(default)]
    pub dashboard_port: u16,
    #[serde(default)]
    pub hardware: Hardware,
}

impl Node {
    /// Returns the address at which this host reaches the machine API.
    pub fn machine_endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.machine_port)
    }

    /// Returns the loopback ports of this host, each with the node's port that it leads to.
    pub fn forwarded_ports(&self) -> [(u16, u16); 3] {
        [(self.kubernetes_port, 6443), (self.machine_port, 50000), (self.dashboard_port, 10443)]
    }

    /// Returns the URL at which this host reaches the dashboard of a control plane.
    pub fn dashboard_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.dashboard_port)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cluster {
    pub name: String,
    pub driver: DriverName,
    /// Control planes come first.
    pub nodes: Vec<Node>,
    /// Overrides the driver's value of `corten.config=`.
    #[serde(default)]
    pub config_argument: Option<String>,
    /// Further loopback ports of this host, each with the TCP address on QEMU's main network that it leads to.
    #[serde(default)]
    pub forwards: Vec<(u16, SocketAddrV4)>,
    /// Under the namespace driver, gives each node an XFS of this many GiB as /var. Set it before the first boot.
    #[serde(default)]
    pub xfs_data: Option<u64>,
    /// See [`Cluster::move_to_bridge`].
    #[serde(default)]
    pub is_bridged: bool,
    /// The directory of the release that the nodes boot, or `None` if they boot a build of this checkout.
    #[serde(default)]
    pub release: Option<String>,
    /// `.corten/<name>` below the workspace.
    #[serde(skip)]
    pub folder: PathBuf,
}

const FILE: &str = "cluster.json";
/// QEMU's DHCP server has this many leases.
const QEMU_NODES_MAX: u8 = 16;
/// The directories that other commands keep in `.corten`. Removing a cluster of such a name would delete their files.
const RESERVED_NAMES: &[&str] = &[
    "assets",
    "book",
    "cache",
    "earlier",
    "fuzz",
    "image",
    "layers",
    "licenses",
    "npm",
    "release",
    "routers",
    "screenshots",
];

/// Returns the state directory of the named cluster.
pub fn folder(name: &str) -> PathBuf {
    image::workspace_root().join(".corten").join(name)
}

/// Makes other commands for the named cluster wait until the returned file is dropped. The cluster need not exist.
pub fn lock(name: &str) -> Result<fs::File> {
    check_name(name)?;
    image::lock(&image::workspace_root().join(".corten/cluster-locks").join(name))
}

/// Makes another `cargo up` of the named cluster wait until the returned file is dropped. Other commands go on.
pub fn lock_start(name: &str) -> Result<fs::File> {
    check_name(name)?;
    image::lock(&image::workspace_root().join(".corten/cluster-locks").join(name).join("up"))
}

impl Cluster {
    /// Loads the named cluster, if it exists.
    pub fn load(name: &str) -> Result<Option<Cluster>> {
        let folder = folder(name);
        let file = folder.join(FILE);
        let text = match fs::read_to_string(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).context(file.display().to_string()),
        };
        let cluster: Cluster = serde_json::from_str(&text).with_context(|| file.display().to_string())?;
        Ok(Some(Cluster { folder, ..cluster }))
    }

    /// Creates a cluster's directory and allocates its loopback ports, without starting anything.
    pub fn create(name: &str, driver: DriverName, size: impl Into<Size>) -> Result<Cluster> {
        let size: Size = size.into();
        check(name, driver, size)?;
        let folder = folder(name);
        // Other users of this host must not read the cluster's keys and disks.
        let only_ours = Permissions::from_mode(0o700);
        fs::create_dir_all(&folder)
            .and_then(|()| fs::set_permissions(&folder, only_ours))
            .with_context(|| folder.display().to_string())?;
        let mut list = Vec::new();
        for index in 1..=size.nodes() {
            let role = if index <= size.control_planes { Role::ControlPlane } else { Role::Worker };
            let kubernetes_port = ports::free()?;
            let machine_port = ports::free()?;
            list.push(Node {
                name: format!("{name}-{index}"),
                role,
                address: address(driver, index),
                kubernetes_port,
                machine_port,
                dashboard_port: ports::free()?,
                hardware: Hardware::default(),
            });
        }
        let cluster = Cluster {
            name: name.to_owned(),
            driver,
            nodes: list,
            config_argument: None,
            forwards: Vec::new(),
            xfs_data: None,
            is_bridged: false,
            release: None,
            folder,
        };
        cluster.save()?;
        Ok(cluster)
    }

    /// Gives all nodes this hardware from their next power-on.
    pub fn equip(&mut self, hardware: &Hardware) -> Result<()> {
        self.nodes.iter_mut().for_each(|node| node.hardware = hardware.clone());
        self.save()
    }

    /// Connects QEMU machines to the bridge of the namespace driver instead of the switch, so that servers of this host
    /// share their segment. It needs root and has no DHCP server. Call it before the configurations are written.
    pub fn move_to_bridge(&mut self) -> Result<()> {
        self.is_bridged = true;
        self.nodes.iter_mut().zip(1..).for_each(|(node, index)| node.address = address(DriverName::Namespace, index));
        self.save()
    }

    /// Replaces the file in one step, since `cargo down` cannot stop the nodes without it.
    pub fn save(&self) -> Result<()> {
        let file = self.folder.join(FILE);
        let partial = file.with_extension("partial");
        let saved = fs::write(&partial, serde_json::to_vec_pretty(self)?).and_then(|()| fs::rename(partial, &file));
        saved.with_context(|| file.display().to_string())
    }

    /// The first control plane, which founds the cluster and is named by its endpoint.
    pub fn control_plane(&self) -> &Node {
        &self.nodes[0]
    }

    pub fn control_planes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.role == Role::ControlPlane)
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.folder.join("kubeconfig")
    }

    /// The administrator's credentials for the machine API.
    pub fn machine_credentials(&self) -> PathBuf {
        self.folder.join("cortenctl.yaml")
    }

    /// Returns the path of one of the node's files.
    pub fn node_file(&self, node: &Node, extension: &str) -> PathBuf {
        self.folder.join(format!("{}.{extension}", node.name))
    }

    /// Returns the image file of the disk at `index` in [`Hardware::disks`].
    pub fn disk_image(&self, node: &Node, index: usize) -> PathBuf {
        self.node_file(node, &format!("{index}.disk"))
    }

    /// Returns the path of the node's console log.
    pub fn console_log(&self, node: &Node) -> PathBuf {
        self.node_file(node, "console.log")
    }

    /// The node's machine configuration.
    pub fn machine_config(&self, node: &Node) -> PathBuf {
        self.node_file(node, "yaml")
    }
}

/// Writes a file that only its owner can read.
pub fn write_secret(path: &Path, content: &[u8]) -> Result<()> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(content)).with_context(|| path.display().to_string())
}

/// Validates the options of a new cluster; the error names the invalid one.
pub fn check(name: &str, driver: DriverName, size: Size) -> Result<()> {
    check_name(name)?;
    let nodes = size.nodes();
    if nodes > 0 && size.control_planes == 0 {
        bail!("--control-planes 0: a cluster needs at least one");
    }
    if nodes == 0 || (driver == DriverName::Qemu && nodes > QEMU_NODES_MAX) {
        bail!("--nodes, or --control-planes and --workers: the {driver:?} driver cannot run {nodes} nodes");
    }
    Ok(())
}

fn check_name(name: &str) -> Result<()> {
    let usable =
        !name.is_empty() && name.len() <= 20 && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    if !usable {
        bail!("--name {name}: a cluster's name has 1 to 20 lower-case letters and digits");
    }
    if RESERVED_NAMES.contains(&name) {
        bail!("--name {name}: other commands use the directory .corten/{name}; choose another name");
    }
    Ok(())
}

fn address(driver: DriverName, index: u8) -> Ipv4Addr {
    match driver {
        DriverName::Qemu => Ipv4Addr::new(10, 0, 2, 14 + index),
        DriverName::Namespace => Ipv4Addr::new(10, 5, 0, 10 + index),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn no_cluster_can_take_a_directory_of_another_command() {
        let mut grep = Command::new("git");
        grep.args(["grep", "-hoE", r#""\.corten/[a-z0-9-]+"#, "--", "*.rs", ":!services/cortenctl"]);
        let found = String::from_utf8(image::run(grep.current_dir(image::workspace_root())).unwrap()).unwrap();
        let names: Vec<&str> = found.lines().filter_map(|path| Some(path.split_once('/')?.1)).collect();
        assert!(names.contains(&"release"), "{names:?}");
        for name in names {
            assert!(check_name(name).is_err(), "add {name} to RESERVED_NAMES");
        }
        check_name("dev").unwrap();
    }
}
