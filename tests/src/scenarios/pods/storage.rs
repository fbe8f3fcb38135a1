//! Persistent, inline CSI and local volumes. The CSI driver is a host process in the node's mount namespace.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::single_pod_access;
use crate::context::Context;
use crate::scenarios::faults::kills;
use crate::support::inspector;
use crate::support::plugin::Plugin;

const DRIVER: &str = "csi.test.corten.local";

const MANIFEST: &str = r#"
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.test.corten.local}
spec:
  attachRequired: true
  podInfoOnMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent, Ephemeral]
  nodeAllocatableUpdatePeriodSeconds: 3600
---
apiVersion: v1
kind: Secret
metadata: {name: storage}
stringData: {key: sesame}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: storage-disk}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  storageClassName: ""
  claimRef: {namespace: default, name: storage-disk}
  csi: {driver: csi.test.corten.local, volumeHandle: disk-1}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: storage-csi}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOnce]
  storageClassName: ""
  claimRef: {namespace: default, name: storage-csi}
  csi:
    driver: csi.test.corten.local
    volumeHandle: volume-1
    volumeAttributes: {greeting: hello}
    nodeStageSecretRef: {namespace: default, name: storage}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: storage-folder}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOnce]
  storageClassName: ""
  claimRef: {namespace: default, name: storage-folder}
  hostPath: {path: /var/tmp/storage-folder, type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: storage-csi}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}, volumeName: storage-csi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: storage-disk}
spec:
  storageClassName: ""
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  resources: {requests: {storage: 16Mi}}
  volumeName: storage-disk
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: storage-folder}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}, volumeName: storage-folder}
---
apiVersion: v1
kind: Pod
metadata: {name: storage}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, fsGroup: 2000, supplementalGroups: [0]}
  containers:
  - name: storage
    image: corten.local/test-web:v1
    args: [sleep]
    volumeMounts:
    - {name: claimed, mountPath: /claimed}
    - {name: inline, mountPath: /inline}
    - {name: folder, mountPath: /folder}
    volumeDevices: [{name: disk, devicePath: /dev/disk}]
  volumes:
  - {name: claimed, persistentVolumeClaim: {claimName: storage-csi}}
  - {name: inline, csi: {driver: csi.test.corten.local, volumeAttributes: {greeting: inline}, nodePublishSecretRef: {name: storage}}}
  - {name: disk, persistentVolumeClaim: {claimName: storage-disk}}
  - {name: folder, persistentVolumeClaim: {claimName: storage-folder}}
"#;

/// A volume over the node's limit, which the driver reports only on attach.
const SURPLUS: &str = r#"
apiVersion: v1
kind: PersistentVolume
metadata: {name: storage-surplus}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOnce]
  storageClassName: ""
  claimRef: {namespace: default, name: storage-surplus}
  csi: {driver: csi.test.corten.local, volumeHandle: surplus}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: storage-surplus}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}, volumeName: storage-surplus}
---
apiVersion: v1
kind: Pod
metadata: {name: storage-surplus}
spec:
  containers: [{name: c, image: "corten.local/test-web:v1", args: [sleep]}]
  volumes: [{name: surplus, persistentVolumeClaim: {claimName: storage-surplus}}]
"#;

pub fn run(context: &Context) -> Result<()> {
    let driver = Plugin::start(context, "storage")?;
    context.eventually("the driver in CSINode", || {
        let entry = registration(context)?;
        ensure!(entry["allocatable"]["count"] == 7, "{entry}");
        ensure!(entry["topologyKeys"][0] == "topology.test.corten.local/zone", "{entry}");
        Ok(())
    })?;
    context.apply(MANIFEST)?;
    attach(context)?;
    context.kubectl("wait --for=condition=Ready pod/storage --timeout=120s")?;
    // Without waiting: the kubelet must have reported them before it mounted them.
    let in_use = context.kubectl(&format!("get node {} -o jsonpath={{.status.volumesInUse}}", context.node().name))?;
    ensure!(in_use.matches(DRIVER).count() == 2, "volumesInUse is {in_use}");
    content(context)?;
    volume_stats(context)?;
    expansion(context)?;
    volume_limit(context)?;
    single_pod_access::start_first_pod(context)?;
    let staging = leave_orphan(&driver.root.join("var/lib/kubelet"))?;
    inspector::with_inspector(context, || restart_and_removal(context))?;
    context.eventually("the unstaging of an orphaned volume", || {
        ensure!(!staging.exists(), "{} is left", staging.display());
        Ok(())
    })?;
    single_pod_access::hand_over(context)?;
    // Simulate a graceful exit of the driver's pod.
    let socket = driver.root.join("var/lib/kubelet/plugins_registry").join(format!("{DRIVER}-reg.sock"));
    fs::remove_file(&socket).with_context(|| socket.display().to_string())?;
    context.eventually("a CSINode without the driver", || {
        let entry = registration(context)?;
        ensure!(entry.is_null(), "{entry}");
        Ok(())
    })?;
    Ok(())
}

/// Writes what remains of a pod with a block volume that was deleted while the kubelet was down, before it had a
/// sandbox. Returns the volume's staging directory.
fn leave_orphan(kubelet: &Path) -> Result<PathBuf> {
    let devices = kubelet.join("plugins/kubernetes.io/csi/volumeDevices");
    let (staging, data) = (devices.join("staging/orphan"), devices.join("orphan/data"));
    fs::create_dir_all(&staging)?;
    fs::create_dir_all(&data)?;
    let record = json!({"specVolID": "orphan", "volumeHandle": "orphan", "driverName": DRIVER, "nodeName": "",
        "attachmentID": "", "volumeLifecycleMode": "Persistent"});
    fs::write(data.join("vol_data.json"), record.to_string())?;
    let links = kubelet.join("pods/0a1b2c3d-0000-4000-8000-000000000000/volumeDevices/kubernetes.io~csi");
    fs::create_dir_all(&links)?;
    fs::write(links.join("orphan"), "")?;
    Ok(staging)
}

/// The test driver's entry in the CSINode, which also lists the built-in driver. Null if there is none.
fn registration(context: &Context) -> Result<Value> {
    let node = context.get(&format!("csinode {}", context.node().name))?;
    let mut drivers = node["spec"]["drivers"].as_array().into_iter().flatten();
    Ok(drivers.find(|entry| entry["name"] == DRIVER).cloned().unwrap_or_default())
}

/// Acts as the external attacher: completes each VolumeAttachment, which the kubelet waits for.
fn attach(context: &Context) -> Result<()> {
    let mut names = Vec::new();
    context.eventually("a VolumeAttachment for each claim of the driver", || {
        let all = context.get("volumeattachments")?;
        let items = all["items"].as_array().into_iter().flatten().filter(|a| a["spec"]["attacher"] == DRIVER);
        names = items.filter_map(|a| a["metadata"]["name"].as_str().map(str::to_owned)).collect();
        ensure!(names.len() == 2, "{all}");
        Ok(())
    })?;
    context.eventually("a pod that waits for them", || {
        let events = context.get("events --field-selector=involvedObject.name=storage,reason=FailedMount")?;
        ensure!(events["items"].as_array().is_some_and(|e| !e.is_empty()), "no event FailedMount");
        Ok(())
    })?;
    for name in names {
        let status = r#"{"status":{"attached":true,"attachmentMetadata":{"slot":"7"}}}"#;
        context.kubectl_args(&[
            "patch",
            "volumeattachment",
            &name,
            "--subresource=status",
            "--type=merge",
            "-p",
            status,
        ])?;
    }
    Ok(())
}

fn content(context: &Context) -> Result<()> {
    for (file, expected) in [
        ("/claimed/greeting", "hello"),
        ("/claimed/attached.slot", "7"),
        ("/claimed/stage.key", "sesame"),
        ("/inline/greeting", "inline"),
        ("/inline/publish.key", "sesame"),
        ("/dev/disk", "hello from a disk"),
        ("/inline/csi.storage.k8s.io_pod.name", "storage"),
    ] {
        let found = context.kubectl(&format!("exec storage -- /test-web cat {file}"))?;
        ensure!(found.trim_end_matches('\0') == expected, "{file} holds {found:?}");
    }
    Ok(())
}

fn volume_stats(context: &Context) -> Result<()> {
    let node = &context.node().name;
    let summary = context.kubectl(&format!("get --raw /api/v1/nodes/{node}/proxy/stats/summary"))?;
    let summary: Value = serde_json::from_str(&summary)?;
    let pods = summary["pods"].as_array().into_iter().flatten();
    let mut volumes = pods.filter_map(|p| p["volume"].as_array()).flatten();
    let claimed = volumes.find(|v| v["pvcRef"]["name"] == "storage-csi").context("the claim has no statistics")?;
    ensure!(claimed["capacityBytes"] == 16 << 20, "{claimed}");
    let metrics = context.kubectl(&format!("get --raw /api/v1/nodes/{node}/proxy/metrics"))?;
    let is_sample =
        |line: &str| line.starts_with("kubelet_volume_stats_capacity_bytes{") && line.contains("\"storage-csi\"");
    ensure!(metrics.lines().any(is_sample), "/metrics lacks the claim's capacity");
    Ok(())
}

/// The node completes a volume expansion after the controller's part, with and without a state from that.
fn expansion(context: &Context) -> Result<()> {
    for (size, states) in [("24Mi", "null"), ("32Mi", r#"{"storage":"NodeResizePending"}"#)] {
        let capacity = format!(r#"{{"spec":{{"capacity":{{"storage":"{size}"}}}}}}"#);
        context.kubectl_args(&["patch", "pv", "storage-csi", "-p", &capacity])?;
        let conditions = r#"[{"type":"FileSystemResizePending","status":"True"}]"#;
        let status = format!(r#"{{"status":{{"conditions":{conditions},"allocatedResourceStatuses":{states}}}}}"#);
        context.kubectl_args(&[
            "patch",
            "pvc",
            "storage-csi",
            "--subresource=status",
            "--type=merge",
            "-p",
            &status,
        ])?;
        context.eventually("the claim's new size", || {
            let status = context.get("pvc storage-csi")?["status"].take();
            ensure!(status["capacity"]["storage"] == size && status["allocatedResourceStatuses"].is_null(), "{status}");
            Ok(())
        })?;
    }
    context.eventually("an event about the claim", || {
        let selector = "involvedObject.name=storage-csi,reason=FileSystemResizeSuccessful";
        let events = context.get(&format!("events --field-selector={selector}"))?;
        ensure!(events["items"].as_array().is_some_and(|e| !e.is_empty()), "there is none");
        Ok(())
    })?;
    Ok(())
}

/// A pod over the volume limit fails, and the CSINode's limit is updated.
fn volume_limit(context: &Context) -> Result<()> {
    context.apply(SURPLUS)?;
    let status = r#"{"status":{"attached":false,"attachError":{"message":"the node is full","errorCode":8}}}"#;
    context.eventually("a VolumeAttachment for the volume", || {
        let all = context.get("volumeattachments")?;
        let mut items = all["items"].as_array().into_iter().flatten();
        let of_volume = items.find(|a| a["spec"]["source"]["persistentVolumeName"] == "storage-surplus");
        let name = of_volume.and_then(|a| a["metadata"]["name"].as_str()).with_context(|| format!("none: {all}"))?;
        let patch = ["patch", "volumeattachment", name, "--subresource=status", "--type=merge", "-p", status];
        context.kubectl_args(&patch).map(drop)
    })?;
    context.eventually("a pod that is rejected", || {
        let status = context.get("pod storage-surplus")?["status"].clone();
        ensure!(status["phase"] == "Failed" && status["reason"] == "VolumeAttachmentLimitExceeded", "{status}");
        Ok(())
    })?;
    let entry = registration(context)?;
    ensure!(entry["allocatable"]["count"] == 5, "expected a volume limit of five: {entry}");
    context.kubectl("delete pod/storage-surplus pvc/storage-surplus --timeout=60s")?;
    context.kubectl("delete pv/storage-surplus --timeout=60s").map(drop)
}

/// A restarted kubelet unmounts volumes that were mounted before the restart.
fn restart_and_removal(context: &Context) -> Result<()> {
    let ours = |line: &String| line.contains("kubernetes.io~csi") || line.contains("kubernetes.io/csi");
    let before = inspector::content(context)?;
    ensure!(before.iter().filter(|l| ours(l)).count() >= 3, "one staged and two published: {before:?}");
    kills::kill(context, "kubelet")?;
    context.kubectl("delete pod/storage --timeout=120s")?;
    context.eventually("no mount of the driver", || {
        let left: Vec<String> = inspector::content(context)?.into_iter().filter(ours).collect();
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    context.kubectl("delete pvc/storage-csi pvc/storage-disk pvc/storage-folder --timeout=120s")?;
    context.kubectl("delete pv/storage-csi pv/storage-disk pv/storage-folder --timeout=120s")?;
    context.kubectl("delete secret/storage csidriver/csi.test.corten.local --timeout=120s").map(drop)
}
