//! A machine with volumes, snapshots and Machines is upgraded from an earlier commit and rolled back. Corten's own
//! resources lose nothing either way, and the upgrade brings their CustomResourceDefinitions up to date. Each system
//! restores a backup that the other has made. Follows `--from`.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::up;
use serde_json::{Value, json};

use super::earlier::{on_earlier_system, trusted_image};
use super::{api_servers, passes};
use crate::context::Context;
use crate::support::seaweedfs::SeaweedFs;
use crate::support::volumes;

/// A commit whose controllers installed these definitions from YAML files.
const DEFAULT_COMMIT: &str = "c30163bb";

const KINDS: &str = "localvolumes,localsnapshots,persistentvolumes,persistentvolumeclaims,volumesnapshots,\
                     volumesnapshotcontents,machines,machinepools";
const LOCAL_VOLUME_CRD: &str = "customresourcedefinition/localvolumes.storage.corten.dev";

/// The Machine is paused, so nothing is sent to its BMC.
const MACHINES: &str = r#"
apiVersion: metal.corten.dev/v1
kind: Machine
metadata: {name: spare, labels: {rack: "1"}}
spec:
  paused: true
  power: "Off"
  macs: ["52:54:00:12:34:56"]
  uuid: 4c4c4544-0000-4000-8000-000000000001
  erase: "SERIAL-1#2"
  bmc: {url: "ipmi://127.0.0.1:1", secretRef: {name: rack-1}, fingerprint: "00"}
  patch: {machine: {network: {nameservers: [192.0.2.1]}}}
---
apiVersion: metal.corten.dev/v1
kind: MachinePool
metadata: {name: rack-1}
spec:
  selector: {matchExpressions: [{key: rack, operator: In, values: ["1"]}]}
  repair: {maxUnhealthy: 2}
  install: {disk: {type: nvme, size: "< 1TB"}}
  patch: [{op: remove, path: /machine/sysctls}]
"#;

const SNAPSHOT: &str = "
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: earlier}
spec:
  source: {persistentVolumeClaimName: earlier}
";

pub fn run(context: &Context) -> Result<()> {
    let Some(weed) = SeaweedFs::program()? else { return Ok(()) };
    on_earlier_system(context, DEFAULT_COMMIT, 1, |machine, earlier| {
        let s3 = SeaweedFs::start(machine, &weed)?;
        machine.patch_configs(&json!({"cluster": {"storage": {"backups": s3.settings("@yearly", 2)}}}))?;
        let mut earlier_tools = Context { cluster: machine.cluster.clone(), artifacts: machine.artifacts.clone() };
        earlier_tools.artifacts.use_cortenctl(earlier.cortenctl.clone());
        there_and_back(machine, &earlier_tools)
    })
}

/// `earlier_tools` is the same machine, managed by the earlier `cortenctl`.
fn there_and_back(machine: &Context, earlier_tools: &Context) -> Result<()> {
    up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
    machine.prepare()?;
    let image = trusted_image(machine)?;
    create_machines(machine)?;
    create_volume(machine, "earlier", Value::Null)?;
    machine.eventually("snapshots to be served", || machine.apply(SNAPSHOT).map(drop))?;
    machine.kubectl("wait --for=jsonpath={.status.readyToUse}=true volumesnapshot/earlier --timeout=300s")?;
    volumes::cortenctl(earlier_tools, "backup default/earlier")?;
    // This makes the field one that only the later release knows.
    let field = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/backupRequest";
    machine
        .kubectl(&format!("patch {LOCAL_VOLUME_CRD} --type=json -p {}", json!([{"op": "remove", "path": field}])))?;
    machine.eventually("the field to be pruned", || {
        ensure!(!stores_new_field(machine)?, "it is still stored");
        Ok(())
    })?;
    let of_earlier = stored_objects(machine)?;

    println!("  upgrading");
    passes(machine, &["upgrade", "--image", &image, &api_servers(machine).concat()], "b")?;
    machine.eventually("the new field to be stored", || {
        ensure!(stores_new_field(machine)?, "it is pruned");
        Ok(())
    })?;
    machine.eventually("the new controller to adopt the Machines' definition", || {
        let labels = machine.get("customresourcedefinition/machines.metal.corten.dev")?["metadata"]["labels"].take();
        ensure!(labels["app.kubernetes.io/managed-by"] == "metal-controller-manager", "its labels are {labels}");
        Ok(())
    })?;
    is_intact(machine, &of_earlier, &["earlier"])?;
    let snapshot = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "earlier"});
    create_volume(machine, "current", snapshot)?;
    has_file(machine, "current", "earlier")?;
    backup_has_files(machine, &["earlier"])?;
    machine.kubectl("exec earlier -- /test-web write /data/later later")?;
    volumes::cortenctl(machine, "backup default/earlier")?;
    let of_current = stored_objects(machine)?;

    println!("  rolling back");
    passes(machine, &["rollback"], "a")?;
    is_intact(machine, &of_current, &["earlier", "current"])?;
    ensure!(stores_new_field(machine)?, "the rollback has removed the new field from the definition");
    backup_has_files(earlier_tools, &["earlier", "later"])?;
    // The earlier controller can also finish the life of a volume that the later one has made.
    machine.kubectl("delete pod/current persistentvolumeclaim/current --timeout=300s")?;
    machine.eventually("the later release's volume to be erased", || {
        let left = machine.kubectl("get localvolumes -o jsonpath={.items[*].spec.claimRef.name}")?;
        ensure!(left == "earlier", "the volumes of {left} are left");
        Ok(())
    })?;
    Ok(())
}

fn create_machines(machine: &Context) -> Result<()> {
    machine.cortenctl(&["patch", "-p", &json!({"cluster": {"machines": {"enabled": true}}}).to_string()])?;
    machine.eventually("Machines to be served", || machine.apply(MACHINES).map(drop))?;
    let status = json!({
        "provisioning": {"step": "Provisioned", "since": "2026-01-01T00:00:00Z", "hadNode": true, "spentOrders": ["SERIAL-1#2"]},
        "inventory": {
            "processors": 4,
            "memoryBytes": 1_u64 << 34,
            "cards": [{"name": "eth0", "mac": "52:54:00:12:34:56"}],
            "disks": [{"device": "/dev/sda", "sizeBytes": 1_u64 << 40, "serial": "SERIAL-1"}],
        },
    });
    machine
        .kubectl(&format!("patch machine/spare --subresource=status --type=merge -p {}", json!({"status": status})))?;
    machine.eventually("the Node's own Machine to be identified", || {
        let own = machine.get(&format!("machine/{}", machine.node().name))?;
        ensure!(own["spec"]["macs"].is_array() && own["status"]["phase"] == "Running", "it is {own}");
        Ok(())
    })?;
    Ok(())
}

/// Creates a claim and a pod with this name, and writes a file of that name to the volume.
fn create_volume(machine: &Context, name: &str, data_source: Value) -> Result<()> {
    let claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "64Mi"}},
            "dataSource": data_source,
        },
    });
    machine.eventually("the default StorageClass", || machine.kubectl("get storageclass/local").map(drop))?;
    machine.apply(&claim.to_string())?;
    start_pod(machine, name)?;
    machine.kubectl(&format!("exec {name} -- /test-web write /data/{name} {name}")).map(drop)
}

/// Starts a pod on the claim of the same name.
fn start_pod(machine: &Context, name: &str) -> Result<()> {
    let container = json!({
        "name": "main",
        "image": "corten.local/test-web:v1",
        "args": ["sleep"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsUser": 0},
            "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        },
    });
    machine.eventually("the default service account", || machine.apply(&pod.to_string()).map(drop))?;
    machine.kubectl(&format!("wait --for=condition=Ready pod/{name} --timeout=300s")).map(drop)
}

/// Restores the newest backup of the claim `earlier` into another claim, reads it, and deletes that claim again.
fn backup_has_files(machine: &Context, files: &[&str]) -> Result<()> {
    volumes::cortenctl(machine, "restore default/earlier --as restored")?;
    start_pod(machine, "restored")?;
    files.iter().try_for_each(|file| has_file(machine, "restored", file))?;
    machine.kubectl("delete pod/restored persistentvolumeclaim/restored --timeout=300s")?;
    volumes::wait(machine, "the end of the restored volume", || {
        let left = machine.kubectl("get localvolumes,persistentvolumes -o jsonpath={.items[*].spec.claimRef.name}")?;
        ensure!(!left.contains("restored"), "the volumes of {left} are left");
        Ok(())
    })
}

fn has_file(machine: &Context, pod: &str, file: &str) -> Result<()> {
    let content = machine.kubectl(&format!("exec {pod} -- /test-web cat /data/{file}"))?;
    ensure!(content.trim() == file, "/data/{file} in the pod {pod} holds {content:?}");
    Ok(())
}

/// Returns true if the API server would store `spec.backupRequest` of a LocalVolume instead of pruning it.
fn stores_new_field(machine: &Context) -> Result<bool> {
    let volume = json!({
        "apiVersion": "storage.corten.dev/v1",
        "kind": "LocalVolume",
        "metadata": {"name": "probe"},
        "spec": {"nodeName": "nowhere", "backupRequest": "kept"},
    });
    let create = ["create", "-f", "-", "--dry-run=server", "--validate=false", "-o", "jsonpath={.spec.backupRequest}"];
    Ok(machine.kubectl_with_stdin(&create, &volume.to_string())? == "kept")
}

/// Returns what must survive of each object, by its kind and name.
fn stored_objects(machine: &Context) -> Result<BTreeMap<String, Value>> {
    let mut objects = BTreeMap::new();
    for object in machine.get(KINDS)?["items"].as_array().into_iter().flatten() {
        let metadata = &object["metadata"];
        let mut lasting = json!({"uid": metadata["uid"], "labels": metadata["labels"], "spec": object["spec"]});
        // The later controller adds these fields to the volumes that it finds.
        if let Some(spec) = lasting["spec"].as_object_mut() {
            let added = ["bindRequested", "claimTemplate", "clusterUid", "generation", "recovered", "released"];
            // The scenario itself removes `backupRequest` from the definition.
            spec.retain(|field, _| !added.contains(&field.as_str()) && field != "backupRequest");
        }
        // The other fields of a status follow the state of the machine, which reboots.
        for field in ["created", "format", "bytes", "capacity", "snapshotHandle", "provisioning", "inventory"] {
            lasting[field] = object["status"][field].clone();
        }
        objects.insert(format!("{} {}", object["kind"], metadata["name"]), lasting);
    }
    Ok(objects)
}

fn is_intact(machine: &Context, before: &BTreeMap<String, Value>, volumes: &[&str]) -> Result<()> {
    machine.cortenctl(&["health", "--wait", "2m"])?;
    for volume in volumes {
        machine.eventually("the data of a volume", || has_file(machine, volume, volume))?;
    }
    let now = stored_objects(machine)?;
    ensure!(now == *before, "the objects have changed from {before:#?} to {now:#?}");
    Ok(())
}
