//! The host paths of published manifests mount as they are, and what pods write there outlasts a boot. The scenario
//! `power` runs both halves.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::context::Context;

/// Paths with their types, in which data is kept.
const KEPT: &[(&str, &str)] = &[
    ("/opt/local-path-provisioner", "DirectoryOrCreate"),
    // Kubernetes' own tutorials, and its static provisioner.
    ("/mnt/data", ""),
    ("/mnt/disks", "DirectoryOrCreate"),
    ("/data", "Directory"),
    ("/srv", "Directory"),
    ("/media/films", ""),
    ("/home/kubernetes/bin", ""),
    ("/etc/calico", ""),
    ("/usr/libexec/kubernetes/kubelet-plugins/volume/exec/nodeagent~uds", "DirectoryOrCreate"),
    // Kube-OVN, whose database is in the first.
    ("/etc/origin/ovn", ""),
    ("/usr/local/bin", ""),
    // csi-driver-lvm.
    ("/etc/lvm/backup", "DirectoryOrCreate"),
];

/// Paths that Longhorn, ceph-csi, OpenEBS, Falco and collectors of logs read.
const READ: &[(&str, &str)] = &[
    ("/boot", ""),
    ("/etc", "Directory"),
    ("/etc/localtime", "File"),
    ("/etc/timezone", "File"),
    ("/etc/hostname", "File"),
    ("/etc/machine-id", "File"),
    ("/etc/selinux", ""),
    ("/etc/multipath.conf", "FileOrCreate"),
    ("/run/udev", "Directory"),
    ("/usr/src", "Directory"),
];

const SYSTEM_FILES: &[&str] = &["os-release", "passwd", "ld.so.preload", "ssl/certs/ca-certificates.crt"];

/// Checks what a pod sees, and leaves a file in each place.
pub fn write(context: &Context) -> Result<()> {
    start(context, &[KEPT, READ].concat())?;
    for (path, _) in KEPT {
        run(context, &["write", &format!("{}/note", inside(path)), path])?;
    }
    let etc = inside("/etc");
    run(context, &["write", &format!("{etc}/until-the-boot"), "text"])?;
    for file in SYSTEM_FILES {
        let path = format!("{etc}/{file}");
        let refusal = context.kubectl_fails(&format!("exec host-paths -- /test-web write {path} #"))?;
        ensure!(refusal.contains("Read-only file system"), "{refusal}");
        ensure!(run(context, &["remove", &path]).is_err(), "/etc/{file} can be removed");
    }
    let name = run(context, &["cat", &inside("/etc/hostname")])?;
    ensure!(name.trim() == context.node().name, "/etc/hostname has {name:?}");
    let modules = context.artifacts.image.root_folder.join("usr/lib/modules/corten").canonicalize()?;
    let release = modules.file_name().unwrap_or_default().display();
    let config = run(context, &["cat", &format!("{}/config-{release}", inside("/boot"))])?;
    ensure!(config.contains("CONFIG_NFS_V4_1=y"), "/boot lacks what Longhorn looks for");
    // The unmount of the container's root syncs the disk.
    context.kubectl("delete pod host-paths").map(drop)
}

/// Finds the files of [`write`] again, in directories that must exist by now.
pub fn read_back(context: &Context) -> Result<()> {
    let paths = || KEPT.iter().map(|(path, _)| *path);
    start(context, &paths().chain(["/etc"]).map(|path| (path, "Directory")).collect::<Vec<_>>())?;
    let notes: Vec<_> = paths().map(|path| format!("{}/note", inside(path))).collect();
    let found = context.kubectl(&format!("exec host-paths -- /test-web cat {}", notes.join(" ")))?;
    ensure!(found == paths().collect::<String>(), "the host paths have {found:?}");
    let stray = format!("{}/until-the-boot", inside("/etc"));
    ensure!(run(context, &["cat", &stray]).is_err(), "a file that no pod asks for is back in /etc");
    context.kubectl("delete pod host-paths").map(drop)
}

fn inside(path: &str) -> String {
    format!("/host/{}", path.replace('/', "_"))
}

fn start(context: &Context, paths: &[(&str, &str)]) -> Result<()> {
    // A volume that no container mounts is not looked at.
    let mut volumes = vec![json!({"name": "unused", "hostPath": {"path": "/usr/none"}})];
    let mut mounts = Vec::new();
    for (index, (path, kind)) in paths.iter().enumerate() {
        volumes.push(json!({"name": format!("v{index}"), "hostPath": {"path": path, "type": kind}}));
        mounts.push(json!({"name": format!("v{index}"), "mountPath": inside(path)}));
    }
    let container = json!({"name": "c", "image": "corten.local/test-web:v1", "args": ["sleep"],
        "securityContext": {"runAsUser": 0}, "volumeMounts": mounts});
    let spec = json!({"nodeName": context.node().name, "containers": [container], "volumes": volumes});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "host-paths"}, "spec": spec});
    context.apply(&pod.to_string())?;
    context.kubectl("wait --for=condition=Ready pod/host-paths --timeout=300s").map(drop)
}

fn run(context: &Context, words: &[&str]) -> Result<String> {
    context.kubectl_args(&[&["exec", "host-paths", "--", "/test-web"], words].concat())
}
