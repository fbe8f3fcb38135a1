//! ceph-csi provides RBD and CephFS volumes to two nodes, from Debian's Ceph on this host. PostgreSQL keeps its
//! transactions when its node reboots, is fenced, or shuts down without Ceph. The recipe is in `docs/storage/ceph.md`.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::{Hardware, Node, up};
use serde_json::json;

use super::failover::{fence, unfence, wait_for_database};
use super::lab;
use super::recipe::Guide;
use super::software::{Release, Software};
use crate::context::Context;
use crate::runner::Steps;
use crate::scenarios::disks::ceph::servers::{self, Ceph};
use crate::scenarios::faults::network_volumes::{SHUTDOWN_LIMIT, incomplete_shutdowns};
use crate::scenarios::faults::orderly;
use crate::scenarios::pods::postgres::database::{self, CLAIM, POD};
use crate::support::{postgres, volumes};

const GUIDE: Guide = Guide("storage/ceph.md");
/// The guide's address of a Ceph monitor.
const EXAMPLE_MONITOR: &str = "192.0.2.21";
/// The module `rbd_support` has crashed Debian's manager. ceph-csi does that module's work if it has no access to it.
const WITHOUT_MANAGER: &str = "ceph auth caps client.csi-rbd mon 'profile rbd' osd 'profile rbd pool=kubernetes'";
/// The CephFS claim, and the DaemonSet that mounts it on each node.
const SHARED: &str = "shared";

pub fn run(context: &Context) -> Result<()> {
    let software = Software::open("ceph_csi")?;
    lab::on_cluster(context, "e2ecephcsi", 2, &Hardware::default(), |context| {
        let start = Instant::now();
        up::power_on(&context.cluster, &context.artifacts, start)?;
        let ceph = Ceph::start(context)?;
        ceph.run(&GUIDE.file("prepare-ceph.sh")?)?;
        ceph.run(WITHOUT_MANAGER)?;
        up::wait_until_ready(&context.cluster, &context.artifacts, start)?;
        let worker = &context.cluster.nodes[1];
        let explain = || lab::explain(context);
        let mut steps = Steps::new(start, &explain);
        steps.run("the images are imported", || software.import_images(context).and(postgres::import(context)))?;
        for driver in ["rbd", "cephfs"] {
            steps
                .run(&format!("the chart for {driver} is installed"), || install(context, &software, &ceph, driver))?;
        }
        steps.run("both nodes share a CephFS volume", || share(context))?;
        steps.run("PostgreSQL starts on an RBD volume", || start_database(context))?;
        steps.run("the RBD volume grows", || grow(context, CLAIM, POD))?;
        steps.run("the CephFS volume grows", || grow(context, SHARED, &sharer(context, worker)?))?;
        steps.run("a snapshot is restored", || restore_snapshot(context))?;
        steps.run("the worker reboots", || reboot(context, worker))?;
        steps.run("PostgreSQL moves when the worker is fenced", || fence(context, worker))?;
        steps.run("the worker returns", || bring_back(context, worker))?;
        steps.run("a node shuts down without Ceph", || shut_down_without_ceph(context, &ceph))?;
        steps.run("the volumes go with their claims", || delete_claims(context, &ceph))?;
        steps.finish()
    })
}

fn install(context: &Context, software: &Software, ceph: &Ceph<'_>, driver: &str) -> Result<()> {
    context.apply(&GUIDE.file("namespaces.yaml")?)?;
    let values = GUIDE.file(&format!("{driver}-values.yaml"))?.replace(EXAMPLE_MONITOR, &servers::ADDRESS.to_string());
    let key = json!({"secret": {"userKey": ceph.run(&format!("ceph auth get-key client.csi-{driver}"))?}});
    let name = format!("ceph-csi-{driver}");
    software.install(context, &Release { chart: &name, namespace: &name }, &[values, key.to_string()])
}

fn share(context: &Context) -> Result<()> {
    context.apply(&GUIDE.file("shared-claim.yaml")?)?;
    let mut pod = postgres::pod_spec("sleep infinity");
    pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": SHARED}}]);
    let labels = json!({"app": SHARED});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": SHARED}, "spec": spec});
    context.apply(&set.to_string())?;
    exchange(context, "first")
}

/// Writes a file to CephFS on the worker, and reads it on the other node.
fn exchange(context: &Context, word: &str) -> Result<()> {
    let arrives = || {
        postgres::shell(context, &sharer(context, &context.cluster.nodes[1])?, &format!("echo {word} > /data/{word}"))?;
        let found = postgres::shell(context, &sharer(context, context.node())?, &format!("cat /data/{word}"))?;
        ensure!(found == word, "the other node reads {found:?}");
        Ok(())
    };
    context.within(lab::STEP_TIMEOUT, "a file on both nodes", arrives).map(drop)
}

/// Returns the name of the pod that has the CephFS volume on this node.
fn sharer(context: &Context, node: &Node) -> Result<String> {
    let selectors = format!("-l app={SHARED} --field-selector=spec.nodeName={}", node.name);
    context.kubectl(&format!("get pods {selectors} -o jsonpath={{.items[0].metadata.name}}"))
}

fn start_database(context: &Context) -> Result<()> {
    context.kubectl(&format!("cordon {}", context.node().name))?;
    context.apply(&database::stateful_set(Some("ceph-rbd"), "1Gi").to_string())?;
    wait_for_database(context, POD)?;
    context.kubectl(&format!("uncordon {}", context.node().name))?;
    postgres::fill(context, POD, 1)
}

/// Doubles a claim of 1 GiB while a pod uses it.
fn grow(context: &Context, claim: &str, pod: &str) -> Result<()> {
    let patch = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    context.kubectl(&format!("patch pvc {claim} --patch={patch}"))?;
    lab::wait(context, &format!("--for=jsonpath={{.status.capacity.storage}}=2Gi pvc/{claim}"))?;
    let has_grown = || {
        let table = postgres::shell(context, pod, "df -BM --output=size /data")?;
        let mebibytes: u32 = table.lines().last().context("no size")?.trim().trim_end_matches('M').parse()?;
        ensure!((1900..=2048).contains(&mebibytes), "{table}");
        Ok(())
    };
    context.eventually("the new size in the pod", has_grown).map(drop)
}

fn restore_snapshot(context: &Context) -> Result<()> {
    let load = database::load(context)?;
    let before_snapshot = database::goes_on(context)?;
    context.apply(&GUIDE.file("snapshot.yaml")?)?;
    lab::wait(context, "--for=jsonpath={.status.readyToUse}=true volumesnapshot/noon")?;
    let after_snapshot = database::goes_on(context)?;
    drop(load);
    let mut claim = volumes::claim("restored", Some("ceph-rbd"), "2Gi");
    claim["spec"]["dataSource"] =
        json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "noon"});
    volumes::create(context, &[claim, postgres::pod("restored", postgres::SERVE)])?;
    wait_for_database(context, "restored")?;
    let restored = database::verify(context, "restored", before_snapshot)?;
    ensure!(restored < after_snapshot, "the snapshot has {restored} transactions, some from after it was ready");
    context.kubectl("delete pod/restored pvc/restored --wait=false").map(drop)
}

/// ceph-csi's pods must outlive those whose volumes they unmount.
fn reboot(context: &Context, worker: &Node) -> Result<()> {
    let acknowledged = database::committed(context, POD)?;
    let duration = orderly::reboot(context, worker, lab::STEP_TIMEOUT)?;
    println!("  the kubelet was back after {duration:.0?}");
    ensure!(incomplete_shutdowns(context, worker)? == 0, "a volume was abandoned");
    wait_for_database(context, POD)?;
    database::verify(context, POD, acknowledged)?;
    let selectors = format!("-l component=nodeplugin --field-selector=spec.nodeName={}", worker.name);
    let plugin = context.kubectl(&format!("get pods -n ceph-csi-rbd {selectors} -o name"))?;
    let log = context.kubectl(&format!("logs -n ceph-csi-rbd {} -c csi-rbdplugin --previous", plugin.trim()))?;
    ensure!(log.contains("successfully unmapped volume"), "the volume was still mapped at the shutdown");
    exchange(context, "second")
}

/// The worker's kubelet still has records of the volume that has moved, and must give it up.
fn bring_back(context: &Context, worker: &Node) -> Result<()> {
    unfence(context, worker)?;
    exchange(context, "third")?;
    context.eventually("a worker without RBD volumes", || {
        let in_use = context.kubectl(&format!("get node {} -o jsonpath={{.status.volumesInUse}}", worker.name))?;
        ensure!(!in_use.contains("rbd.csi.ceph.com"), "{in_use}");
        Ok(())
    })?;
    context.cortenctl(&["health", "--wait", "5m"]).map(drop)
}

fn shut_down_without_ceph(context: &Context, ceph: &Ceph<'_>) -> Result<()> {
    let _load = database::load(context)?;
    let acknowledged = database::goes_on(context)?;
    ceph.disconnect()?;
    let shutdown = orderly::shut_down(context, context.node(), SHUTDOWN_LIMIT);
    ceph.reconnect()?;
    println!("  the machine was off after {:.0?}", shutdown?);
    context.boot_again()?;
    ensure!(incomplete_shutdowns(context, context.node())? == 1, "the loss is not reported");
    wait_for_database(context, POD)?;
    database::verify(context, POD, acknowledged)?;
    exchange(context, "fourth")
}

fn delete_claims(context: &Context, ceph: &Ceph<'_>) -> Result<()> {
    // Without the manager, ceph-csi cannot remove an RBD image before the images that were cloned from it.
    context.kubectl("delete volumesnapshots --all --timeout=600s")?;
    context.kubectl("delete statefulsets,daemonsets,pvc --all --wait=false")?;
    let is_empty = || {
        let left = context.kubectl("get pv,volumeattachments,volumesnapshotcontents -o name")?
            + &ceph.run("rbd ls kubernetes; ceph fs subvolume ls shared csi")?;
        ensure!(left == "[]", "{left}");
        Ok(())
    };
    context.within(lab::STEP_TIMEOUT, "Ceph without volumes", is_empty).map(drop)
}
