//! The machines, and the administrator's computer on their segment.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::slice;

use anyhow::{Context as _, Result, bail, ensure};
use qemu::drivers::namespace::segment;
use qemu::kubectl::output;
use qemu::wait::Deadline;
use qemu::{Cluster, Node};

use super::CLUSTER;
use crate::context::{Context, TIMEOUT};
use crate::scenarios::config::apply::contains;
use crate::support::seaweedfs::SeaweedFs;
use crate::support::volumes;

pub const RECOVERY_FILE: &str = "recovery.yaml";
/// A recovery file that leads to the same bucket, but whose key no machine has.
pub const OTHER_RECOVERY_FILE: &str = "other.yaml";
const SPARE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 50);

pub struct Lab<'a> {
    /// The cluster before the disaster, which this host reaches through forwarded ports.
    pub production: &'a Context,
    pub worker: &'a Node,
    pub spare: &'a Node,
    pub s3: SeaweedFs,
    /// The administrator's working directory. The recovery file is all that it has of production.
    pub home: PathBuf,
}

/// Returns the cluster with one more machine, and saves it so that the machine is removed with the others.
pub fn add_spare(cluster: &Cluster) -> Result<Cluster> {
    // No port is forwarded to it, so the ports that it inherits are never used.
    let spare = Node { name: format!("{CLUSTER}-spare"), address: SPARE_ADDRESS, ..cluster.control_plane().clone() };
    let mut with_spare = cluster.clone();
    with_spare.nodes.push(spare);
    with_spare.save()?;
    Ok(with_spare)
}

impl<'a> Lab<'a> {
    pub fn new(production: &'a Context, machines: &'a Context, weed: &Path) -> Result<Self> {
        let [.., worker, spare] = &machines.cluster.nodes[..] else { bail!("there is no spare machine") };
        let home = production.cluster.folder.join("home");
        fs::create_dir_all(&home)?;
        Ok(Lab { production, worker, spare, s3: SeaweedFs::start(production, weed)?, home })
    }

    /// Cuts the power of all machines, erases their disks and every file with the cluster's keys, and boots those of
    /// production into maintenance mode.
    pub fn destroy(&self) -> Result<()> {
        let cluster = &self.production.cluster;
        self.erase(&[&cluster.nodes, slice::from_ref(self.spare)].concat())?;
        let configs = ["controlplane.yaml", "worker.yaml"].map(|name| cluster.folder.join(name));
        for file in configs.into_iter().chain([cluster.machine_credentials(), cluster.kubeconfig()]) {
            fs::remove_file(&file).with_context(|| file.display().to_string())?;
        }
        self.boot_blank(&cluster.nodes)
    }

    /// Cuts the power of machines, and erases their disks.
    pub fn erase(&self, nodes: &[Node]) -> Result<()> {
        let cluster = &self.production.cluster;
        for node in nodes {
            self.production.driver().power_off(cluster, node)?;
        }
        for node in nodes {
            fs::remove_dir_all(cluster.node_file(node, "var")).with_context(|| format!("the disk of {}", node.name))?;
        }
        Ok(())
    }

    /// Powers machines on without a configuration, and waits for maintenance mode.
    pub fn boot_blank(&self, nodes: &[Node]) -> Result<()> {
        let blank = Cluster { config_argument: Some(String::new()), ..self.production.cluster.clone() };
        for node in nodes {
            fs::write(blank.machine_config(node), "")?;
            self.production.driver().power_on(&blank, node, &self.production.artifacts)?;
        }
        self.production.eventually("maintenance mode", || self.are_blank(nodes)).map(drop)
    }

    pub fn are_blank(&self, nodes: &[Node]) -> Result<()> {
        for node in nodes {
            let version = self.cortenctl(&["-n", &node.address.to_string(), "version", "--insecure"])?;
            contains(&version, "maintenance").with_context(|| node.name.clone())?;
        }
        Ok(())
    }

    /// Runs the administrator's cortenctl, which has no credentials unless `args` names some.
    pub fn cortenctl(&self, args: &[&str]) -> Result<String> {
        self.on_segment(|| output(self.command().args(args)))
    }

    /// Starts `cortenctl cluster restore`, which is expected to write the directory `name` in [`Lab::home`].
    pub fn restore(&self, name: &str, recovery_file: &str, flags: &[&str]) -> Result<Restore> {
        let log = self.home.join("restore.log");
        let file = File::create(&log)?;
        let mut command = self.command();
        command.args(["cluster", "restore", CLUSTER, "--recovery-file", recovery_file, "--insecure", "--yes"]);
        command.args(["--timeout", "4m", "--kubeconfig", &format!("{name}/kubeconfig")]).args(flags);
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Restore { process: self.on_segment(|| command.spawn().context("cortenctl"))?, log })
    }

    /// Runs `check` with the credentials that a restore has written to the directory `name`. They lead to the machines'
    /// own addresses, so `check` runs on the segment and can use neither forwarded ports nor the S3 server's own.
    pub fn with_restored(&self, name: &str, check: impl FnOnce(&Context) -> Result<()> + Send) -> Result<()> {
        let cluster = Cluster { folder: self.home.join(name), ..self.production.cluster.clone() };
        let restored = Context { cluster, artifacts: self.production.artifacts.clone() };
        self.on_segment(|| check(&restored).inspect_err(|_| explain(&restored)))
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.production.artifacts.cortenctl());
        command.current_dir(&self.home).env_clear().env("HOME", &self.home);
        command
    }

    fn on_segment<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        linux::netns::run_in(&segment(&self.production.cluster), work)?
    }
}

fn explain(restored: &Context) {
    volumes::explain(restored);
    println!("--- health\n{}", health(restored, &[]));
}

/// Returns what `cortenctl health` prints in a restored cluster, even if a check fails.
pub fn health(restored: &Context, flags: &[&str]) -> String {
    let mut command = qemu::kubectl::cortenctl(&restored.cluster, &restored.artifacts.cortenctl());
    match command.arg("health").args(flags).stdin(Stdio::null()).output() {
        Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        Err(error) => error.to_string(),
    }
}

/// A running `cortenctl cluster restore`, which is killed when it is dropped.
pub struct Restore {
    process: Child,
    log: PathBuf,
}

impl Restore {
    /// Waits for the command to succeed, and returns its output.
    pub fn succeeds(self) -> Result<String> {
        self.ends(true)
    }

    /// Waits for the command to fail, and returns its output.
    pub fn fails(self) -> Result<String> {
        self.ends(false)
    }

    /// Kills the command as soon as `is_reached` returns true. It must still be running then.
    pub fn kill_at(mut self, stage: &str, mut is_reached: impl FnMut() -> bool) -> Result<()> {
        let waited = Deadline::after(TIMEOUT).until(stage, || {
            let is_reached = is_reached();
            ensure!(self.process.try_wait()?.is_none(), "the command has ended before {stage}");
            Ok(is_reached.then_some(()))
        });
        println!("--- cluster restore, up to {stage}\n{}", self.output());
        waited
    }

    fn ends(mut self, should_succeed: bool) -> Result<String> {
        let status = Deadline::after(TIMEOUT * 2).until("the end of the command", || Ok(self.process.try_wait()?));
        let output = self.output();
        println!("--- cluster restore\n{output}");
        let status = status?;
        ensure!(status.success() == should_succeed, "cluster restore has ended with {status}");
        Ok(output)
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
