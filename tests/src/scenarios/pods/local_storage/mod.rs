//! The classes that every cluster has: what a pod gets, copies, refusals, faults, and switching them off.

mod faults;
pub(crate) mod lab;
mod refusals;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::{down, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::support::volumes::directory_class;
use lab::{Lab, MIB, block_claim, claim, pod};

const CLUSTER: &str = "e2elocal";
const DATA_GIB: u64 = 4;

/// Growing ext4 takes a capability that root may lack on this host, so XFS is grown here.
const CLASSES: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: kept-xfs}
provisioner: local.corten.dev
parameters: {fsType: xfs}
reclaimPolicy: Retain
allowVolumeExpansion: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: sparse}
provisioner: local.corten.dev
parameters: {sparse: 'true'}
volumeBindingMode: WaitForFirstConsumer
";

type Step = fn(&Lab<'_>) -> Result<()>;

const STEPS: &[(&str, Step)] = &[
    ("a claim without a class", first_day),
    ("growth, and a volume that is retained", growth),
    ("block, directory, sparse and ephemeral volumes", other_kinds),
    ("snapshots and clones, on the node of their source", copies),
    ("more claims than there is room for", overbooking),
    ("bad input", refusals::run),
    ("kills and power cuts", faults::run),
    ("a reset", faults::reset),
];

pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let mut cluster = up::configure(CLUSTER, context.cluster.driver, 2, &context.artifacts)?;
    cluster.xfs_data = Some(DATA_GIB);
    cluster.save()?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        context.apply(CLASSES)?;
        let lab = Lab(context);
        lab.apply(&[directory_class()])?;
        for (name, step) in STEPS {
            println!("  {name}");
            step(&lab).and_then(|()| lab.clear()).inspect_err(|_| lab.explain())?;
        }
        println!("  switching off and on");
        switch(&lab).inspect_err(|_| lab.explain())
    })
}

/// What any kubelet must be able to do with the default class, on any DATA. Leaves nothing behind.
pub fn with_any_kubelet(context: &Context) -> Result<()> {
    let lab = Lab(context);
    let outcome = lab.apply(&[claim("data", json!({})), block_claim("disk")]).and_then(|()| {
        for round in ["first", "second"] {
            lab.start(&[pod("files", "data"), lab::block_pod("raw", "disk")])?;
            for (name, path) in [("files", "/data/file"), ("raw", "/dev/disk")] {
                if round == "first" {
                    lab.write(name, path, name)?;
                }
                lab.expect(name, path, name)?;
            }
            context.kubectl("delete pod files raw --timeout=60s")?;
        }
        lab.clear()
    });
    outcome.inspect_err(|_| lab.explain())
}

/// Fills a volume on the user volume `disk` and a block volume on DATA, and takes a snapshot of the first.
pub fn fill_user_volume(context: &Context, disk: &str) -> Result<()> {
    let lab = Lab(context);
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": disk},
        "provisioner": "local.corten.dev", "parameters": {"disk": disk}});
    let steps = || {
        lab.apply(&[class, small_claim("files", disk), block_claim("raw")])?;
        lab.start(&[pod("files", "files"), lab::block_pod("raw", "raw")])?;
        lab.write("files", "/data/file", disk)?;
        lab.write("raw", "/dev/disk", disk)?;
        lab.apply(&[lab::snapshot("now", "files")])?;
        lab.wait_for("volumesnapshot now", "/status/restoreSize", "16Mi")
    };
    steps().inspect_err(|_| lab.explain())
}

/// Finds the data of [`fill_user_volume`] with new pods, which it leaves running.
pub fn read_user_volume(context: &Context, disk: &str) -> Result<()> {
    let lab = Lab(context);
    let mut copy = small_claim("copy", disk);
    copy["spec"]["dataSource"] = lab::snapshot_source("now");
    let steps = || {
        context.kubectl("delete pods files raw --timeout=120s")?;
        lab.apply(&[copy])?;
        lab.start(&[pod("files", "files"), pod("copy", "copy"), lab::block_pod("raw", "raw")])?;
        let found = context.kubectl("get localvolumes -o jsonpath={.items[*].spec.disk}")?;
        ensure!(found.matches(disk).count() == 2, "the volumes are on {found}");
        let places = [("files", "/data/file"), ("copy", "/data/file"), ("raw", "/dev/disk")];
        places.into_iter().try_for_each(|(name, path)| lab.expect(name, path, disk))
    };
    steps().inspect_err(|_| lab.explain())
}

fn small_claim(name: &str, class: &str) -> Value {
    claim(name, json!({"storageClassName": class, "resources": {"requests": {"storage": "16Mi"}}}))
}

fn first_day(lab: &Lab<'_>) -> Result<()> {
    lab.apply(&[claim("data", json!({}))])?;
    lab.start(&[pod("first", "data")])?;
    lab.write("first", "/data/file", "kept")?;
    lab.0.kubectl_fails("exec first -- /test-web stat /data/lost+found")?;
    let refused = lab.0.kubectl_fails("exec first -- /test-web hoard /data/large 65")?;
    ensure!(refused.contains("No space left on device"), "{refused}");
    lab.until("the statistics of a full volume", || {
        let (capacity, used) = lab.statistics("first")?;
        ensure!((48 * MIB..=64 * MIB).contains(&capacity) && used > 45 * MIB, "{used} of {capacity}");
        Ok(())
    })?;
    lab.0.kubectl("delete pod first --timeout=60s")?;
    let mut reader = pod("second", "data");
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = true.into();
    lab.start(&[reader])?;
    lab.expect("second", "/data/file", "kept")?;
    ensure!(lab.write("second", "/data/file", "changed").is_err(), "a read-only volume took a write");
    // A node learns of its own volumes alone, and speaks for no others.
    let local = lab.0.kubectl("get localvolumes -o name")?;
    let stranger = "--as=system:node:stranger --as-group=system:nodes";
    for request in [
        "get localvolumes".to_owned(),
        format!("get localvolumes --field-selector=spec.nodeName={}", lab.node_of("second")?),
        format!("patch {} --subresource=status --type=merge -p {{\"status\":{{\"erased\":true}}}}", local.trim()),
    ] {
        let refused = lab.0.kubectl_fails(&format!("{request} {stranger}"))?;
        ensure!(refused.contains("Forbidden"), "{request}: {refused}");
    }
    // Nor does deleting the object erase a volume that a claim has.
    lab.0.kubectl("delete localvolumes --all --timeout=60s")?;
    lab.until("a new object", || {
        let spec = &lab.0.get(local.trim())?["spec"];
        ensure!(spec["recovered"] != true && spec["sealed"] != true, "{spec}");
        Ok(())
    })?;
    lab.expect("second", "/data/file", "kept")
}

fn growth(lab: &Lab<'_>) -> Result<()> {
    let request = |size: &str| json!({"resources": {"requests": {"storage": size}}});
    let grow = |size| lab.0.kubectl(&format!("patch pvc data -p {}", json!({"spec": request(size)})));
    // This class binds at once, and XFS has a smallest size.
    lab.apply(&[claim("data", json!({"storageClassName": "kept-xfs"}))])?;
    lab.wait_for("pvc data", "/status/capacity/storage", "300Mi")?;
    lab.start(&[pod("user", "data")])?;
    lab.write("user", "/data/file", "kept")?;
    grow("100Gi")?;
    lab.event("VolumeResizeFailed", "data", "can be lowered")?;
    grow("600Mi")?;
    lab.wait_for("pvc data", "/status/capacity/storage", "600Mi")?;
    lab.until("the larger file system", || {
        let (capacity, _) = lab.statistics("user")?;
        ensure!(capacity > 500 * MIB, "{capacity}");
        Ok(())
    })?;
    let volume = lab.0.get("pvc data")?["spec"]["volumeName"].as_str().context("a volume")?.to_owned();
    lab.0.kubectl("delete pod/user pvc/data --timeout=60s")?;
    lab.wait_for(&format!("pv {volume}"), "/status/phase", "Released")?;
    lab.0.kubectl(&format!("patch pv {volume} -p {}", json!({"spec": {"claimRef": null}})))?;
    lab.apply(&[claim("again", json!({"storageClassName": "kept-xfs", "volumeName": volume}))])?;
    lab.start(&[pod("user", "again")])?;
    lab.expect("user", "/data/file", "kept")?;
    lab.0.kubectl(&format!("delete pod/user pvc/again pv/{volume} --timeout=60s"))?;
    let left = lab.0.get("localvolumes")?;
    ensure!(left["items"][0]["spec"]["claimRef"]["name"] == "again", "the data should be retained: {left}");
    lab.0.kubectl("delete localvolumes --all --timeout=60s").map(drop)
}

fn other_kinds(lab: &Lab<'_>) -> Result<()> {
    let huge = json!({"requests": {"storage": "20Gi"}});
    lab.apply(&[
        block_claim("disk"),
        claim("folder", json!({"storageClassName": "local-directory", "resources": huge})),
        claim("thin", json!({"storageClassName": "sparse", "resources": huge})),
    ])?;
    let mut scratch = pod("scratch", "");
    let template = json!({"spec": claim("", json!({}))["spec"]});
    scratch["spec"]["volumes"] = json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": template}}]);
    // A container that is not root can open its block volume.
    let mut disk = lab::block_pod("disk", "disk");
    disk["spec"]["securityContext"]["runAsUser"] = 1000.into();
    lab.start(&[disk, pod("folder", "folder"), pod("thin", "thin"), scratch])?;
    for (name, path) in [("disk", "/dev/disk"), ("folder", "/data/f"), ("thin", "/data/f"), ("scratch", "/data/f")] {
        lab.write(name, path, name)?;
        lab.expect(name, path, name)?;
    }
    for (name, size) in [("disk", "2Mi"), ("folder", "30Gi")] {
        lab.0.kubectl(&format!(
            "patch pvc {name} -p {}",
            json!({"spec": {"resources": {"requests": {"storage": size}}}})
        ))?;
        lab.wait_for(&format!("pvc {name}"), "/status/capacity/storage", size)?;
    }
    let length = lab.0.kubectl("exec disk -- /test-web cat /dev/disk")?.len() as u64;
    ensure!(length == 2 * MIB, "the device has {length} bytes");
    Ok(())
}

fn copies(lab: &Lab<'_>) -> Result<()> {
    lab.apply(&[claim("data", json!({}))])?;
    lab.start(&[pod("source", "data")])?;
    lab.write("source", "/data/file", "at the snapshot")?;
    lab.apply(&[lab::snapshot("before", "data")])?;
    lab.wait_for("volumesnapshot before", "/status/restoreSize", "64Mi")?;
    lab.write("source", "/data/file", "at the clone")?;
    lab.apply(&[
        claim("restored", json!({"dataSource": lab::snapshot_source("before")})),
        claim("cloned", json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "data"}})),
        claim("restored-cache", json!({})),
        claim("cloned-cache", json!({})),
    ])?;
    let elsewhere = json!({"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [lab.node_of("source")?]});
    let preference = json!([{"weight": 100, "preference": {"matchExpressions": [elsewhere]}}]);
    lab.start(&["restored", "cloned"].map(|name| {
        let mut pod = pod(name, name);
        // The pod can start only if its new, empty claim follows the copy.
        let cache = json!({"name": "cache", "persistentVolumeClaim": {"claimName": format!("{name}-cache")}});
        pod["spec"]["volumes"] = json!([cache, pod["spec"]["volumes"][0]]);
        pod["spec"]["affinity"] =
            json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preference}});
        pod
    }))?;
    lab.expect("restored", "/data/file", "at the snapshot")?;
    lab.expect("cloned", "/data/file", "at the clone")?;
    // A snapshot outlives its volume.
    lab.0.kubectl("delete pod/source pvc/data --timeout=60s")?;
    lab.apply(&[claim("later", json!({"dataSource": lab::snapshot_source("before")}))])?;
    lab.start(&[pod("later", "later")])?;
    lab.expect("later", "/data/file", "at the snapshot")?;
    let may = lab.0.kubectl("get clusterrole edit -o jsonpath={.rules[*].resources}")?;
    ensure!(may.contains("volumesnapshots"), "the role edit has {may}");
    Ok(())
}

/// The scheduler deducts nothing, so it may send all claims to one node. Each node has room for one.
fn overbooking(lab: &Lab<'_>) -> Result<()> {
    let names = ["a", "b", "c"];
    let size = json!({"resources": {"requests": {"storage": "2Gi"}}});
    lab.apply(&[names.map(|name| claim(name, size.clone())), names.map(|name| pod(name, name))].concat())?;
    let running = || -> Result<Vec<String>> {
        let names =
            lab.0.kubectl("get pods --field-selector=status.phase=Running -o jsonpath={.items[*].metadata.name}")?;
        Ok(names.split_whitespace().map(str::to_owned).collect())
    };
    let until_two =
        || lab.until("two pods", || running().and_then(|all| (all.len() == 2).then_some(all).context("pods")));
    let first = until_two()?;
    let third = names.into_iter().find(|name| !first.iter().any(|other| other == name)).context("a third")?;
    lab.event("FailedScheduling", third, "did not have enough free storage")?;
    lab.0.kubectl(&format!("delete pod/{0} pvc/{0} --timeout=60s", first[0]))?;
    lab.wait_for(&format!("pod {third}"), "/status/phase", "Running")
}

/// Nothing stays while it is off, and a default class that the cluster has meanwhile stays the default.
fn switch(lab: &Lab<'_>) -> Result<()> {
    let set = |is_disabled: bool| {
        let patch = json!({"cluster": {"storage": {"disabled": is_disabled}}}).to_string();
        lab.0.cluster.nodes.iter().try_for_each(|node| lab.0.cortenctl_on(node, &["patch", "-p", &patch]).map(drop))
    };
    lab.0.kubectl("delete storageclasses -l !app.kubernetes.io/managed-by")?;
    set(true)?;
    lab.until("no trace of the service", || {
        let left = lab.0.kubectl("get storageclasses,csidrivers,csistoragecapacities,crds -A -o name")?;
        let drivers = lab.0.kubectl("get csinodes -o jsonpath={.items[*].spec.drivers[*].name}")?;
        ensure!(left.is_empty() && drivers.is_empty(), "{left} {drivers}");
        Ok(())
    })?;
    let default = "storageclass.kubernetes.io/is-default-class";
    lab.apply(&[json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "example.com/own",
        "metadata": {"name": "local", "annotations": {default: "true"}}})])?;
    set(false)?;
    let ours: Value = lab.until("the class under another name", || lab.0.get("storageclass corten-local"))?;
    ensure!(ours["metadata"]["annotations"][default].is_null(), "{ours}");
    lab.apply(&[claim("data", json!({"storageClassName": "corten-local"}))])?;
    lab.start(&[pod("user", "data")])
}
