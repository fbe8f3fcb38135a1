//! The layer `storage`: a pod calls the host as Longhorn, democratic-csi and TopoLVM do, and others have `iscsi`
//! volumes. The targets are the machine's own kernel. One run reports all failures.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::hardware::{Controller, Disk};
use qemu::{Hardware, up};
use serde_json::{Value, json};

use super::volumes::patch;
use crate::context::{Context, TIMEOUT};
use crate::scenarios::boot::layers::{self, Site};
use crate::scenarios::faults::orderly;
use crate::scenarios::pods::nfs;
use crate::support::busybox;

const SCRIPT: &str = include_str!("storage_host.sh");

pub fn run(context: &Context) -> Result<()> {
    let for_lvm = Disk { bytes: 256 << 20, ..Disk::new(Controller::Virtio) };
    let hardware = Hardware { disks: vec![Disk::new(Controller::Virtio), for_lvm], ..Hardware::default() };
    context.on_machine("e2estoragehost", &hardware, |machine| {
        let _server = nfs::Server::start(machine)?;
        set_up(machine)?;
        let mut failures = Vec::new();
        let mut note = |what: &str, outcome: Result<()>| {
            println!("  {what}: {}", if outcome.is_ok() { "ok" } else { "FAILED" });
            failures.extend(outcome.err().map(|error| format!("--- {what}\n{error:#}")));
        };
        start_shell(machine, "host")?;
        for name in ["targets", "as_longhorn", "over_nvme", "as_topolvm", "has_records"] {
            note(name, step(machine, "host", name));
        }
        let events = || machine.kubectl("get events --field-selector=type=Warning").unwrap_or_default();
        note("iscsi volumes", volumes(machine).with_context(events));
        for name in ["no_session", "before_reboot"] {
            note(name, step(machine, "host", name));
        }
        let logs = ["logs iscsid --tail 30", "logs machined --tail 20", "logs kubelet --tail 20"]
            .map(|words| machine.cortenctl(&words.split(' ').collect::<Vec<_>>()).unwrap_or_default());
        let kernel = machine.cortenctl(&["dmesg"]).unwrap_or_default();
        note("after_reboot", reboot(machine).and_then(|()| step(machine, "again", "after_reboot")));
        note("a shutdown with a mounted volume", shut_down_with_volume(machine));
        let kernel: Vec<&str> = kernel.lines().collect();
        let kernel = kernel[kernel.len().saturating_sub(60)..].join("\n");
        ensure!(failures.is_empty(), "{}\n--- logs\n{}\n{kernel}", failures.join("\n"), logs.join("\n"));
        Ok(())
    })
}

fn set_up(machine: &Context) -> Result<()> {
    let board = &machine.artifacts.image.board;
    let storage = fs::read(image::build_storage_layer(&board.name)?.file)?;
    let targets = layers::build(machine, "targets")?;

    up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
    let site = Site::open(machine)?;
    let sources = [("storage", site.publish("storage", &storage)?), ("targets", site.publish("targets", &targets)?)];
    site.configure(&sources)?;
    site.all_are_mounted(&sources)?;
    let modules = ["target_core_file", "iscsi_target_mod", "nvmet_tcp"].map(|name| json!({"name": name}));
    patch(machine, &json!({"kernel": {"modules": modules}}), &["--mode", "no-reboot"])?;
    busybox::import(machine)?;
    machine.prepare()
}

fn start_shell(machine: &Context, name: &str) -> Result<()> {
    let paths = [("root", "/", "/host"), ("dev", "/dev", "/dev"), ("targets", "/var/targets", "/targets")];
    let volumes = paths.map(|(name, path, _)| json!({"name": name, "hostPath": {"path": path}}));
    let mounts =
        paths.map(|(name, _, at)| json!({"name": name, "mountPath": at, "mountPropagation": "HostToContainer"}));
    let container = json!({"name": "main", "image": busybox::IMAGE, "volumeMounts": mounts,
        "securityContext": {"privileged": true, "runAsUser": 0}});
    start(machine, name, json!({"hostPID": true, "hostNetwork": true, "containers": [container], "volumes": volumes}))
}

fn start(machine: &Context, name: &str, mut spec: Value) -> Result<()> {
    spec["terminationGracePeriodSeconds"] = 1.into();
    machine.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string())?;
    machine.kubectl(&format!("wait --for=condition=Ready pod/{name} --timeout=120s")).map(drop)
}

fn step(machine: &Context, pod: &str, name: &str) -> Result<()> {
    let output = machine.kubectl_args(&["exec", pod, "--", "/busybox", "sh", "-c", SCRIPT, "sh", name]);
    // The whole error has the script in it.
    let output = output.unwrap_or_else(|error| format!("{error:#}").replace(SCRIPT, "SCRIPT"));
    ensure!(output.contains(&format!("end of {name}")) && !output.contains("FAILED"), "{output}");
    Ok(())
}

/// A pod fills an empty file system and a block device. Another reads the first, under an initiator name of its own.
fn volumes(machine: &Context) -> Result<()> {
    let chap = json!({"node.session.auth.username": "user", "node.session.auth.password": "secret-password"});
    let mut items =
        vec![json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "chap"}, "stringData": chap})];
    let source = |lun: u8| {
        json!({"targetPortal": "127.0.0.1", "iqn": "iqn.2026-01.dev.corten.test:volumes", "lun": lun,
            "chapAuthSession": true, "secretRef": {"name": "chap"}})
    };
    for (name, lun, mode) in [("files", 1, "Filesystem"), ("disk", 2, "Block")] {
        let object = |kind: &str, mut spec: Value| {
            spec["accessModes"] = json!(["ReadWriteOnce"]);
            spec["storageClassName"] = "".into();
            spec["volumeMode"] = mode.into();
            json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        };
        let mut iscsi = source(lun);
        iscsi["secretRef"]["namespace"] = "default".into();
        let size = json!({"storage": "64Mi"});
        items.push(object("PersistentVolume", json!({"capacity": size, "iscsi": iscsi})));
        items.push(object("PersistentVolumeClaim", json!({"resources": {"requests": size}, "volumeName": name})));
    }
    machine.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;

    let mut writer = container_with_files();
    writer["volumeDevices"] = json!([{"name": "disk", "devicePath": "/dev/disk"}]);
    let claims = ["files", "disk"].map(volume_of_claim);
    start(machine, "writer", json!({"containers": [writer], "volumes": claims, "securityContext": {"fsGroup": 7}}))?;
    machine.kubectl("exec writer -- /test-web write /files/greeting hello")?;
    machine.kubectl_args(&["exec", "writer", "--", "/test-web", "write", "/dev/disk", "data of a disk"])?;
    // The next kubelet has only the records for the logout.
    machine.cortenctl(&["services", "restart", "kubelet"])?;
    machine.kubectl("delete pod/writer --timeout=120s")?;

    let mut inline = source(1);
    inline["readOnly"] = true.into();
    inline["initiatorName"] = "iqn.2026-01.dev.corten.test:reader".into();
    let volume = json!({"name": "files", "iscsi": inline});
    start(machine, "reader", json!({"containers": [container_with_files()], "volumes": [volume]}))?;
    let found = machine.kubectl("exec reader -- /test-web cat /files/greeting")?;
    ensure!(found == "hello", "the second pod reads {found:?}");
    let refused = machine.kubectl_fails("exec reader -- /test-web write /files/greeting changed")?;
    ensure!(refused.contains("Read-only file system"), "{refused}");
    machine.kubectl("delete pod/reader --timeout=120s").map(drop)
}

fn container_with_files() -> Value {
    json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["sleep"],
        "securityContext": {"runAsUser": 0}, "volumeMounts": [{"name": "files", "mountPath": "/files"}]})
}

fn volume_of_claim(name: &str) -> Value {
    json!({"name": name, "persistentVolumeClaim": {"claimName": name}})
}

/// Data that a pod has not synced reaches the target, and the Node's last status no longer lists the volume as in use.
fn shut_down_with_volume(machine: &Context) -> Result<()> {
    step(machine, "again", "targets")?;
    start(machine, "last", json!({"containers": [container_with_files()], "volumes": [volume_of_claim("files")]}))?;
    // The API server goes down with the machine, so only a watch sees the last status.
    let mut watch = machine.kubectl_command();
    watch.args(["get", "nodes", "--watch", r#"--output=jsonpath={.kind} uses {.status.volumesInUse}{"\n"}"#]);
    let mut watch = watch.stdout(Stdio::piped()).spawn()?;
    let mut states = BufReader::new(watch.stdout.take().context("no pipe")?).lines();
    let first = states.next().context("the watch has ended")??;
    machine.kubectl("exec last -- /test-web write /files/farewell goodbye")?;
    orderly::shut_down(machine, machine.node(), TIMEOUT)?;
    let last = states.map_while(Result::ok).filter(|line| line.starts_with("Node")).last().unwrap_or_default();
    watch.wait()?;
    ensure!(first.contains("kubernetes.io/iscsi/") && last == "Node uses ", "first {first:?}, and last {last:?}");

    machine.boot_again()?;
    start_shell(machine, "third")?;
    step(machine, "third", "targets")?;
    let has_data = || {
        let found = machine.kubectl("exec last -- /test-web cat /files/farewell")?;
        ensure!(found == "goodbye", "the pod reads {found:?}");
        Ok(())
    };
    machine.eventually("the data in the restarted pod", has_data).map(drop)
}

fn reboot(machine: &Context) -> Result<()> {
    machine.driver().power_off(&machine.cluster, machine.node())?;
    machine.boot_again()?;
    start_shell(machine, "again")
}
