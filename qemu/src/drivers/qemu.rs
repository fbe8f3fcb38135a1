//! Virtual machines under QEMU, without host privileges: user-mode network, direct kernel boot.

use std::ffi::OsString;
use std::fs;
use std::process::{Command, Stdio};

use crate::artifacts::Artifacts;
use anyhow::{Context, Result, bail};

use super::PidFile;
use super::disk::Disk;
use crate::cluster::{Cluster, Node};
use crate::driver::Driver;

/// Two sockets, as most servers have: each with a processor and memory of its own.
const SOCKETS: u32 = 2;
const SOCKET_MEMORY_MIB: u32 = 2048;
/// Path of the fw_cfg file in the guest's sysfs.
const CONFIG_IN_GUEST: &str = "/sys/firmware/qemu_fw_cfg/by_name/opt/corten/config/raw";

#[derive(Debug)]
pub struct Qemu;

fn process(cluster: &Cluster, node: &Node) -> PidFile {
    let file = cluster.folder.join(format!("{}.pid", node.name));
    // The PID file's path appears in QEMU's command line.
    let mark = file.display().to_string();
    PidFile::new(file, mark)
}

fn disk(cluster: &Cluster, node: &Node) -> Disk {
    Disk::new(&cluster.folder, &node.name)
}

impl Driver for Qemu {
    fn prepare(&self, _: &Cluster, _: &Artifacts) -> Result<()> {
        Ok(())
    }

    fn power_on(&self, cluster: &Cluster, node: &Node, image: &Artifacts) -> Result<()> {
        disk(cluster, node).power_on()?;
        // Keep earlier console output: a test compares boots.
        let console = cluster.console_log(node);
        let mut output = Command::new("qemu-system-x86_64");
        output.args(arguments(cluster, node, image)).stdin(Stdio::null());
        let output = output.output().context("qemu-system-x86_64")?;
        if !output.status.success() {
            bail!("qemu-system-x86_64: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        fs::metadata(&console).with_context(|| console.display().to_string())?;
        Ok(())
    }

    fn power_off(&self, cluster: &Cluster, node: &Node) -> Result<()> {
        // Kill the disk first, so that it never sees its client disconnect.
        disk(cluster, node).power_off()?;
        process(cluster, node).kill()
    }

    fn is_on(&self, cluster: &Cluster, node: &Node) -> bool {
        process(cluster, node).pid().is_some()
    }

    fn clean_up(&self, _: &Cluster) -> Result<()> {
        Ok(())
    }
}

/// Builds QEMU's command line.
fn arguments(cluster: &Cluster, node: &Node, image: &Artifacts) -> Vec<OsString> {
    let file = |suffix: &str| cluster.folder.join(format!("{}.{suffix}", node.name)).display().to_string();
    let forwards = format!(
        "user,id=net0,hostfwd=tcp:127.0.0.1:{}-:6443,hostfwd=tcp:127.0.0.1:{}-:50000",
        node.kubernetes_port, node.machine_port
    );
    let config = cluster.config_argument.as_deref().unwrap_or(CONFIG_IN_GUEST);
    let pairs = [
        ("-name", format!("corten-{}", node.name)),
        // Emulation on purpose: a /dev/kvm that exists may still not run a kernel.
        ("-machine", "q35,accel=tcg".to_owned()),
        ("-cpu", "max".to_owned()),
        ("-smp", format!("{SOCKETS},sockets={SOCKETS}")),
        ("-m", (SOCKETS * SOCKET_MEMORY_MIB).to_string()),
        ("-kernel", image.image.kernel.display().to_string()),
        ("-initrd", image.image.initramfs.display().to_string()),
        ("-append", format!("{} corten.config={config}", image.image.board.kernel_arguments.join(" "))),
        ("-fw_cfg", format!("name=opt/corten/config,file={}", cluster.machine_config(node).display())),
        ("-drive", format!("if=none,id=disk0,format=raw,discard=unmap,{}", disk(cluster, node).file_options())),
        ("-device", "virtio-blk-pci,drive=disk0".to_owned()),
        ("-netdev", forwards),
        ("-device", "virtio-net-pci,netdev=net0".to_owned()),
        ("-device", "virtio-rng-pci".to_owned()),
        ("-chardev", format!("file,id=console0,append=on,path={}", cluster.console_log(node).display())),
        ("-serial", "chardev:console0".to_owned()),
        ("-display", "none".to_owned()),
        ("-monitor", "none".to_owned()),
        ("-qmp", format!("unix:{},server=on,wait=off", file("qmp"))),
        ("-pidfile", file("pid")),
    ];
    let sockets = (0..SOCKETS).flat_map(|n| {
        let memory = format!("memory-backend-ram,id=memory{n},size={SOCKET_MEMORY_MIB}M");
        [("-object", memory), ("-numa", format!("node,cpus={n},memdev=memory{n}"))]
    });
    let flat =
        pairs.into_iter().chain(sockets).flat_map(|(option, value)| [OsString::from(option), OsString::from(value)]);
    flat.chain([OsString::from("-nodefaults"), OsString::from("-daemonize")]).collect()
}
