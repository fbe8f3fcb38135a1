//! Each mistake is an Event that names the field, and makes no volume.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::lab::{Lab, claim, pod, snapshot, snapshot_source};

fn class(name: &str, provisioner: &str, parameters: Value) -> Value {
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
        "provisioner": provisioner, "parameters": parameters, "volumeBindingMode": "WaitForFirstConsumer"})
}

pub fn run(lab: &Lab<'_>) -> Result<()> {
    lab.apply(&[
        class("misspelt", "local.corten.dev", json!({"fstyp": "xfs"})),
        class("absent", "local.corten.dev", json!({"disk": "fast"})),
        class("serverless", "nfs.corten.dev", json!({"share": "/export"})),
        claim("data", json!({})),
        claim("folder", json!({"storageClassName": "local-directory"})),
    ])?;
    lab.start(&[pod("user", "data"), pod("other", "folder")])?;
    lab.apply(&[snapshot("good", "data"), snapshot("of-folder", "folder"), snapshot("of-nothing", "nothing")])?;
    let size = |size: &str| json!({"requests": {"storage": size}});
    let good = snapshot_source("good");
    let cases = [
        (json!({"storageClassName": "misspelt"}), "StorageClass misspelt: parameters[fstyp]: is unknown"),
        (json!({"storageClassName": "absent"}), "parameters[disk]: no ready node offers the disk fast"),
        (json!({"storageClassName": "serverless"}), "parameters[server]: must be"),
        (json!({"resources": size("1Ei")}), "spec.resources.requests.storage: a volume must be smaller"),
        (json!({"resources": size("100Gi")}), "requests.storage: no node has enough free space for 100Gi"),
        (json!({"accessModes": ["ReadWriteMany"]}), "spec.accessModes: a local volume cannot be ReadWriteMany"),
        (json!({"selector": {"matchLabels": {"a": "b"}}}), "spec.selector"),
        (json!({"storageClassName": "local-directory", "volumeMode": "Block"}), "cannot have volumeMode: Block"),
        (json!({"dataSource": good, "volumeMode": "Block"}), "spec.volumeMode: must be Filesystem"),
        (json!({"dataSource": good, "resources": size("32Mi")}), "must be at least 64Mi"),
        (json!({"dataSource": snapshot_source("none")}), "has no VolumeSnapshot none"),
        (json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "folder"}}), "cannot be cloned"),
        (json!({}), "is restored only into its own namespace, neighbour"),
    ];
    let mut claims: Vec<Value> =
        cases.iter().zip(0..).map(|((spec, _), n)| claim(&format!("bad-{n}"), spec.clone())).collect();
    let backup = "node/neighbour/data/volume/20260101T000000Z";
    claims[cases.len() - 1]["metadata"]["annotations"] = json!({"storage.corten.dev/restore-from": backup});
    lab.apply(&claims)?;
    for (number, (_, text)) in cases.iter().enumerate() {
        lab.event("ProvisioningFailed", &format!("bad-{number}"), text)?;
    }
    lab.event("SnapshotContentCreationFailed", "of-folder", "does not support snapshots")?;
    lab.event("SnapshotContentCreationFailed", "of-nothing", "persistentVolumeClaimName: the PVC nothing does not")?;
    let made = lab.0.kubectl("get localvolumes,localsnapshots -o name")?;
    ensure!(made.lines().count() == 3, "{made}");
    Ok(())
}
