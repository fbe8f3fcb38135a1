//! A machine with a mounted NFS volume reboots without losing data while a pod of its own provides the volume, and
//! shuts down and upgrades in bounded time while the server is gone.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use qemu::hardware::Boot;
use qemu::{Hardware, Node, up};

use super::orderly;
use crate::context::{Context, TIMEOUT};
use crate::scenarios::boot::upgrade::images::Images;
use crate::scenarios::pods::nfs;
use crate::support::busybox;

/// The bound for a shutdown that `docs/cluster/maintenance.md` states.
pub const SHUTDOWN_LIMIT: Duration = Duration::from_secs(7 * 60);

/// The relay stands for a storage server in a pod, and exits at once on SIGTERM. The client writes five seconds later.
const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: relay}
spec:
  hostNetwork: true
  containers: [{name: main, image: "corten.local/test-web:v1", args: [relay, "2050", "10.0.2.2:2049"]}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: share}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteMany]
  mountOptions: [nfsvers=4.1, port=2050]
  nfs: {server: 127.0.0.1, path: /share}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: share}
spec: {storageClassName: "", accessModes: [ReadWriteMany], resources: {requests: {storage: 16Mi}}, volumeName: share}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  containers:
  - name: main
    image: corten.local/busybox:v1
    args:
    - sh
    - -c
    - |
      exec 3>>/share/log
      trap 'sleep 5; echo stopped >&3; exit' TERM
      echo started >&3
      sync /share/log
      while true; do sleep 1; done
    volumeMounts: [{name: share, mountPath: /share}]
  volumes: [{name: share, persistentVolumeClaim: {claimName: share}}]
"#;

pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware { boot: Boot::Disk, watchdog: true, ..Hardware::default() };
    context.on_machine("e2enetworkvolumes", &hardware, |machine| {
        let start = Instant::now();
        let server = nfs::Server::start(machine)?;
        up::boot(&machine.cluster, &machine.artifacts, start)?;
        machine.prepare()?;
        busybox::import(machine)?;
        machine.eventually("the pods", || machine.apply(PODS).map(drop))?;
        wait_for_log(machine, "started\n")?;

        up::progress(start, "a reboot, with the server in a pod");
        orderly::reboot(machine, machine.node(), TIMEOUT)?;
        wait_for_log(machine, "started\nstopped\nstarted\n")?;
        ensure!(!machine.console().contains("does not respond"), "the volume was still mounted after its server");
        ensure!(incomplete_shutdowns(machine, machine.node())? == 0, "a loss is reported");
        orderly::had_a_clean_data_disk(machine)?;

        up::progress(start, "a shutdown, with the server gone");
        server.signal(Signal::SIGSTOP)?;
        let duration = orderly::shut_down(machine, machine.node(), SHUTDOWN_LIMIT)?;
        up::progress(start, &format!("the machine was off after {duration:.0?}"));
        server.signal(Signal::SIGCONT)?;
        machine.boot_again()?;
        wait_for_log(machine, "started\nstopped\nstarted\nstarted\n")?;
        ensure!(incomplete_shutdowns(machine, machine.node())? == 1, "the loss is not reported");
        orderly::had_a_clean_data_disk(machine)?;

        up::progress(start, "an upgrade, with the server gone");
        upgrade_without_server(machine, &server)?;
        wait_for_log(machine, "started\nstopped\nstarted\nstarted\nstarted\n")?;
        orderly::had_a_clean_data_disk(machine)
    })
}

fn upgrade_without_server(machine: &Context, server: &nfs::Server) -> Result<()> {
    let images = Images::new(machine)?;
    images.trust()?;
    let newer = images.sign("newer", &images.of_version(9)?)?;
    server.signal(Signal::SIGSTOP)?;
    let start = Instant::now();
    let said = machine.cortenctl(&["upgrade", "--image", &newer]);
    server.signal(Signal::SIGCONT)?;
    let (said, duration) = (said?, start.elapsed());
    println!("  the upgrade took {duration:.0?}");
    ensure!(said.contains("in slot b is marked good") && duration < SHUTDOWN_LIMIT + TIMEOUT, "{said}");
    ensure!(incomplete_shutdowns(machine, machine.node())? == 2, "the loss is not reported");
    Ok(())
}

/// Counts the boots that `cortenctl boots` shows as having given up on a volume.
pub fn incomplete_shutdowns(context: &Context, node: &Node) -> Result<usize> {
    Ok(context.cortenctl_on(node, &["boots"])?.matches("the shutdown gave up on a volume").count())
}

fn wait_for_log(machine: &Context, expected: &str) -> Result<()> {
    let has_it = || {
        let log = fs::read_to_string(machine.cluster.folder.join("nfs/share/log"))?;
        ensure!(log == expected, "the server has {log:?}");
        Ok(())
    };
    machine.eventually(&format!("{expected:?} on the server"), has_it).map(drop)
}
