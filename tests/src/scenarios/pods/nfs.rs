//! NFS volumes served from this host: pods share data, and an unresponsive server does not block other pods.

use std::fs::{self, Permissions};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use image::Tool;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::context::Context;
use crate::support::inspector;

pub const SERVER: Tool = Tool::new("ganesha.nfsd", "nfs-ganesha-vfs");
/// Address of this host in QEMU's user-mode network.
const HOST: &str = "10.0.2.2";
/// The standard NFS port, since inline volumes have no mount options.
const PORT: u16 = 2049;

/// A pod with a claim of its own on the server's directory.
const BY_CLAIM: &str = r#"
apiVersion: v1
kind: PersistentVolume
metadata: {name: NAME}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteMany]
  storageClassName: ""
  claimRef: {namespace: default, name: NAME}
  # Servers of this kind before 6.2 answer reads of version 4.2 with zeros (nfs-ganesha issue 1188).
  mountOptions: [noatime, nfsvers=VERSION]
  nfs: {server: HOST, path: /share}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: NAME}
spec: {storageClassName: "", accessModes: [ReadWriteMany], resources: {requests: {storage: 16Mi}}, volumeName: NAME}
---
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    volumeMounts: [{name: share, mountPath: /share}]
  volumes: [{name: share, persistentVolumeClaim: {claimName: NAME, readOnly: READ_ONLY}}]
"#;

const BY_CLASS: &str = r#"
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: nfs}
provisioner: nfs.corten.dev
parameters: {server: HOST, share: /share}
mountOptions: [nfsvers=4.1]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec: {storageClassName: nfs, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: shared}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: shared}}
  template:
    metadata: {labels: {app: shared}}
    spec:
      terminationGracePeriodSeconds: 0
      securityContext: {runAsUser: 1000}
      containers:
      - {name: main, image: "corten.local/test-web:v1", args: [sleep], volumeMounts: [{name: share, mountPath: /share}]}
      volumes: [{name: share, persistentVolumeClaim: {claimName: shared}}]
"#;

/// A pod with an inline NFS volume, whose containers cannot start unless the server responds.
const INLINE: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: inline}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: corten.local/test-web:v1
    args: [sleep]
    env: [{name: CHURN, value: NAME}]
    volumeMounts: [{name: share, mountPath: /share, subPath: NAME}]
  volumes: [{name: share, nfs: {server: HOST, path: /share}}]
---
"#;
/// More than the kubelet has threads for its pods.
const INLINE_PODS: usize = 3;

pub fn run(context: &Context) -> Result<()> {
    let server = Server::start(context)?;
    for (name, version, read_only) in [("writer", "4.0", "false"), ("reader", "4.1", "true")] {
        let pod = BY_CLAIM.replace("NAME", name).replace("HOST", HOST).replace("VERSION", version);
        context.apply(&pod.replace("READ_ONLY", read_only))?;
    }
    context.kubectl("wait --for=condition=Ready pod/writer pod/reader --timeout=300s")?;
    context.kubectl("exec writer -- /test-web write /share/greeting hello")?;
    let found = context.kubectl("exec reader -- /test-web cat /share/greeting")?;
    ensure!(found == "hello", "the other pod reads {found:?}");
    let refused = context.kubectl_fails("exec reader -- /test-web write /share/greeting changed")?;
    ensure!(refused.contains("Read-only file system"), "{refused}");
    context.kubectl("delete pod/reader --timeout=60s")?;
    by_class(context)?;
    inspector::with_inspector(context, || silence(context, &server))?;
    drop(server);
    context.kubectl("delete pod/writer --timeout=300s")?;
    context.kubectl("delete pvc/writer pvc/reader pv/writer pv/reader --timeout=60s").map(drop)
}

/// A class makes a folder for the claim, which its pods share, and moves it to the trash with the claim.
fn by_class(context: &Context) -> Result<()> {
    let folders = || -> Result<Vec<String>> {
        let entries = fs::read_dir(context.cluster.folder.join("nfs/share"))?.flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        Ok(names.filter(|name| name.starts_with("default-shared-pvc-")).collect())
    };
    context.apply(&BY_CLASS.replace("HOST", HOST))?;
    context.kubectl("rollout status statefulset/shared --timeout=300s")?;
    context.kubectl("exec shared-0 -- /test-web write /share/greeting hello")?;
    let found = context.kubectl("exec shared-1 -- /test-web cat /share/greeting")?;
    ensure!(found == "hello" && folders()?.len() == 1, "the other pod reads {found:?}, in {:?}", folders()?);
    context.kubectl("delete statefulset/shared pvc/shared storageclass/nfs --timeout=120s")?;
    context.eventually("the removal of the folder", || {
        let volumes = context.kubectl("get pv -o name")?;
        ensure!(folders()?.is_empty() && !volumes.contains("pvc-"), "{:?} {volumes}", folders()?);
        Ok(())
    })?;
    let mut trash = fs::read_dir(context.cluster.folder.join("nfs/share/.corten-trash"))?.flatten();
    ensure!(trash.any(|entry| entry.path().join("greeting").exists()), "the trash lacks the folder");
    Ok(())
}

/// While the server is unresponsive, only the containers that need it wait.
fn silence(context: &Context, server: &Server) -> Result<()> {
    let names = (0..INLINE_PODS).map(|n| format!("inline-{n}"));
    context.apply(&names.map(|name| INLINE.replace("NAME", &name).replace("HOST", HOST)).collect::<String>())?;
    context.kubectl("wait --for=condition=Ready pod -l app=inline --timeout=300s")?;
    server.signal(Signal::SIGSTOP)?;
    for _ in 0..INLINE_PODS {
        inspector::strike(context, "shim", 0, 0)?;
    }
    context.kubectl("wait --for=condition=Ready=false pod -l app=inline --timeout=120s")?;
    context.kubectl("run other --image=corten.local/test-web:v1")?;
    context.kubectl("wait --for=condition=Ready pod/other --timeout=120s")?;
    server.signal(Signal::SIGCONT)?;
    context.kubectl("wait --for=condition=Ready pod -l app=inline --timeout=300s")?;
    context.kubectl("delete pod -l app=inline --timeout=120s")?;
    context.kubectl("delete pod/other --timeout=60s").map(drop)
}

/// An NFS server that exports a host directory, killed on drop.
pub struct Server(Child);

impl Server {
    pub fn start(context: &Context) -> Result<Server> {
        Server::start_at(context, Ipv4Addr::LOCALHOST)
    }

    /// Exports `nfs/share` of the cluster's folder as `/share`.
    pub fn start_at(context: &Context, address: Ipv4Addr) -> Result<Server> {
        image::ensure_tools(&[SERVER])?;
        let folder = context.cluster.folder.join("nfs");
        let share = folder.join("share");
        fs::create_dir_all(&share)?;
        fs::set_permissions(&share, Permissions::from_mode(0o777))?;
        let configuration = folder.join("ganesha.conf");
        let text = format!(
            "NFS_CORE_PARAM {{ Protocols = 4; NFS_Port = {PORT}; Bind_addr = {address}; Enable_RQUOTA = false; Enable_NLM = false; }}\n\
             NFSv4 {{ Graceless = true; RecoveryBackend = fs; RecoveryRoot = \"{0}\"; Only_Numeric_Owners = true; }}\n\
             EXPORT {{ Export_Id = 1; Path = \"{0}/share\"; Pseudo = /share; Access_Type = RW; Squash = No_root_squash; FSAL {{ Name = VFS; }} }}\n",
            folder.display()
        );
        fs::write(&configuration, text)?;
        let mut command = Command::new("ganesha.nfsd");
        command
            .arg("-F")
            .arg("-f")
            .arg(&configuration)
            .arg("-L")
            .arg(folder.join("log"))
            .arg("-p")
            .arg(folder.join("pid"));
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().context("ganesha.nfsd")?;
        let server = Server(process);
        context.eventually("the NFS server", || Ok(std::net::TcpStream::connect((address, PORT)).map(drop)?))?;
        Ok(server)
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(i32::try_from(self.0.id())?), signal)?)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
