//! Runs Debian's servers on the bridge of a cluster, in a root directory of their own, without installing them.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context as _, Result};
use qemu::drivers::namespace::segment;
use qemu::{Cluster, DriverName};

pub struct Site {
    pub root: PathBuf,
    network: PathBuf,
}

/// A running server, which is killed with all its processes on drop.
pub struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

impl Site {
    /// Unpacks these packages, with their dependencies and a shell.
    pub fn unpack(cluster: &Cluster, packages: &[&str]) -> Result<Self> {
        let root = cluster.folder.join("site");
        for folder in ["dev", "proc", "run", "tmp", "etc/iproute2"] {
            fs::create_dir_all(root.join(folder))?;
        }
        image::unpack_packages(&[&["dash"], packages].concat(), &root)?;
        for folder in ["bin", "sbin", "lib", "lib64"] {
            symlink(format!("usr/{folder}"), root.join(folder))?;
        }
        fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n")?;
        fs::write(root.join("etc/group"), "root:x:0:\n")?;
        // Virtual machines without a bridge reach this host's loopback instead.
        let has_bridge = cluster.driver == DriverName::Namespace || cluster.is_bridged;
        let host = || format!("/proc/{}/ns/net", std::process::id()).into();
        Ok(Self { root, network: if has_bridge { segment(cluster) } else { host() } })
    }

    /// Prepares a line of the shell. It cannot set this host's clock.
    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.network.display())).current_dir(&self.root);
        command.args(["setpriv", "--bounding-set=-sys_time", "--inh-caps=-all"]);
        command.args(["unshare", "--pid", "--kill-child", "--mount-proc=proc"]);
        command.args(["sh", "-c", r#"mount --bind /dev dev && chroot . sh -c "$0"; exit"#, line]);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin");
        command
    }

    /// Starts a server whose configuration is in `/NAME.conf` and whose output goes to `/NAME.log`.
    pub fn start(&self, name: &str, flags: &str, configuration: &str) -> Result<Server> {
        fs::write(self.root.join(format!("{name}.conf")), configuration)?;
        let log = File::create(self.root.join(format!("{name}.log")))?;
        let started = self.command(&format!("{name} {flags}")).stdout(log.try_clone()?).stderr(log).spawn();
        started.map(Server).context("nsenter")
    }

    /// Prints the end of each server's output, to explain a failure.
    pub fn print_logs(&self) {
        let files = fs::read_dir(&self.root).into_iter().flatten().flatten();
        for name in files.filter_map(|file| file.file_name().into_string().ok()).filter(|name| name.ends_with(".log")) {
            let text = self.read(&name);
            let lines: Vec<&str> = text.lines().collect();
            println!("--- {name}\n{}", lines[lines.len().saturating_sub(100)..].join("\n"));
        }
    }

    /// Reads a file of the servers; one that is missing is empty.
    pub fn read(&self, file: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.root.join(file)).unwrap_or_default()).into_owned()
    }
}
