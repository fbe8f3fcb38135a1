//! Three control planes of the previous level of Kubernetes go up to this one under load, and lose nothing. Before
//! that, the checks stop the upgrade, and a machine returns from two failed trials. Follows `--from`.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use apimachinery::level;
use qemu::kubectl::cortenctl;
use qemu::{Node, Size, up};
use serde_json::{Value, json};

use super::cluster::{WORKLOAD, is_schedulable, under_load};
use super::earlier::{FIRST_RELEASE, on_earlier_system};
use super::images::Images;
use super::rollback::ENDS;
use super::{api_servers, fails};
use crate::context::Context;
use crate::scenarios::config::apply::contains;

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}
";

/// kubectl takes a text that begins with a brace for JSON.
const DATA: &str = "---
{apiVersion: example.com/v1, kind: Widget, metadata: {name: kept}, size: 3}
---
{apiVersion: v1, kind: Secret, metadata: {name: kept}, stringData: {word: sesame}}
";

/// The previous level accepts the address.
const ODD: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: odd}
spec:
  replicas: 0
  selector: {matchLabels: {app: odd}}
  template:
    metadata: {labels: {app: odd}}
    spec:
      hostAliases: [{ip: '::ffff:192.0.2.1', hostnames: [odd]}]
      containers: [{name: odd, image: 'corten.local/test-web:v1'}]
";

const NEW_FIELD: &str = "---
{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: new}, spec: {preventPodSchedulingIfMissing: true}}
";

const REMOVED_GATE: &str = "SidecarContainers";

pub fn run(context: &Context) -> Result<()> {
    on_earlier_system(context, FIRST_RELEASE, Size { control_planes: 3, workers: 0 }, |cluster, _| {
        let [first, _, last] = &cluster.cluster.nodes[..] else { return Err(anyhow!("not three nodes")) };
        let images = fill(cluster)?;
        let objects = objects(cluster)?;
        let stored = images_on(cluster, last)?;
        let image = images.sign("current", &std::fs::read(&cluster.artifacts.uefi()?.media.uki)?)?;
        let servers = api_servers(cluster);
        let upgrade: Vec<&str> = ["upgrade"].into_iter().chain(servers.iter().map(String::as_str)).collect();
        let all = [&upgrade[..], &["--cluster", "--image", &image]].concat();
        let dry_run = [&all[..], &["--dry-run"]].concat();
        cluster.eventually("three voters", || cluster.cortenctl(&dry_run).map(drop))?;

        println!("  a level too far, and what the next one refuses");
        let far = images.sign("far", &images.with_digit("CORTEN_KUBERNETES=1.", 9)?)?;
        fails(cluster, &["upgrade", "--cluster", "--image", &far], "more than one minor version")?;
        cluster.apply(ODD)?;
        set_gates(cluster, last, &format!("{REMOVED_GATE}=true").into())?;
        is_blocked(cluster, &dry_run, &["blocks: Deployment default/odd", "blocks: machine", REMOVED_GATE])?;
        cluster.kubectl("delete deployment odd")?;

        println!("  a trial with a removed gate");
        returns(cluster, last, &[&upgrade[..], &["--image", &image, "--ignore-findings"]].concat(), REMOVED_GATE)?;
        set_gates(cluster, last, &Value::Null)?;
        println!("  a trial in which the new runtime opens the images");
        let faulty = images.sign("faulty", &images.with_program("usr/bin/kubelet", ENDS.to_vec())?)?;
        returns(cluster, last, &[&upgrade[..], &["--image", &faulty]].concat(), "kubelet")?;
        has_images(cluster, last, &stored)?;

        println!("  upgrading under load");
        let (said, writes) = under_load(cluster, || {
            cluster.cortenctl_on(first, &[&upgrade[..], &["--image", &image]].concat())?;
            let refusal = cluster.apply(NEW_FIELD).err().map(|error| format!("{error:#}")).unwrap_or_default();
            contains(&refusal, "on all API servers")?;
            cluster.cortenctl(&all)
        })?;
        println!("{said}  {writes} writes succeeded meanwhile");
        is_intact(cluster, &objects, writes)?;
        cluster.cluster.nodes.iter().try_for_each(|node| has_images(cluster, node, &stored))?;
        cluster.eventually("the new field", || cluster.apply(NEW_FIELD).map(drop))?;
        let lower = images.sign("lower", &images.with_digit("CORTEN_KUBERNETES=1.", 1)?)?;
        fails(cluster, &["upgrade", "--cluster", "--image", &lower], "cannot downgrade")
    })
}

/// Boots the cluster, and gives it a workload and data.
fn fill(cluster: &Context) -> Result<Images<'_>> {
    up::boot(&cluster.cluster, &cluster.artifacts, Instant::now())?;
    cluster.prepare()?;
    cluster.apply(WORKLOAD)?;
    cluster.kubectl(r#"patch pdb web --type=merge -p {"spec":{"minAvailable":1}}"#)?;
    cluster.apply(DEFINITION)?;
    cluster.eventually("the custom resource", || cluster.apply(DATA).map(drop))?;
    cluster.kubectl("rollout status deployment/web --timeout=300s")?;
    let images = Images::new(cluster)?;
    images.trust().map(|()| images)
}

fn set_gates(cluster: &Context, node: &Node, gates: &Value) -> Result<()> {
    let patch = json!({"machine": {"kubelet": {"extraArgs": {"feature-gates": gates}}}});
    cluster.cortenctl_on(node, &["patch", "-p", &patch.to_string()])?;
    cluster.cortenctl(&["health", "--wait", "3m"]).map(drop)
}

fn is_blocked(cluster: &Context, arguments: &[&str], findings: &[&str]) -> Result<()> {
    let output = cortenctl(&cluster.cluster, &cluster.artifacts.cortenctl()).args(arguments).output()?;
    let said = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(!output.status.success(), "nothing blocks:\n{said}");
    findings.iter().try_for_each(|finding| contains(&said, finding))
}

/// Runs an upgrade of one machine, whose trial must fail for this reason.
fn returns(cluster: &Context, node: &Node, upgrade: &[&str], reason: &str) -> Result<()> {
    let error = cluster.cortenctl_on(node, &[upgrade, &["--health-timeout", "3m"]].concat()).err();
    let said = error.map(|error| format!("{error:#}")).unwrap_or_default();
    contains(&said, "rolled back from")?;
    contains(said.split_once("rolled back from").unwrap_or_default().1, reason)?;
    cluster.cortenctl(&["health", "--wait", "5m"])?;
    is_schedulable(cluster)
}

/// Returns what identifies the objects that were made on the earlier system, and their contents.
fn objects(cluster: &Context) -> Result<String> {
    let fields = "{.items[*].metadata.uid},{.items[*].size},{.items[*].data.word}";
    cluster.kubectl(&format!("get deployment/web pdb/web widget/kept secret/kept -o jsonpath={fields}"))
}

fn is_intact(cluster: &Context, before: &str, writes: usize) -> Result<()> {
    is_schedulable(cluster)?;
    cluster.cortenctl(&["health", "--wait", "3m"])?;
    cluster.kubectl("rollout status deployment/web --timeout=300s")?;
    let now = objects(cluster)?;
    ensure!(now == before, "the objects have changed from {before} to {now}");
    // A write whose answer was lost is repeated, so there may be more.
    let kept = cluster.kubectl("get configmaps -o name")?.matches("/load-").count();
    ensure!(kept >= writes, "{kept} of {writes} writes are left");
    let versions = cluster.kubectl("get nodes -o jsonpath={.items[*].status.nodeInfo.kubeletVersion}")?;
    ensure!(versions.split(' ').all(|version| version.starts_with(level::VERSION)), "the kubelets are {versions}");
    Ok(())
}

/// Lists the IDs of the imported images. That of the sandbox changes with the system.
fn images_on(cluster: &Context, node: &Node) -> Result<BTreeSet<String>> {
    let rows: Vec<Value> = serde_json::from_str(&cluster.cortenctl_on(node, &["images", "-o", "json"])?)?;
    let imported = rows.iter().filter(|row| row["image"].as_str().is_some_and(|name| name.contains("test-web")));
    Ok(imported.map(|row| row["id"].to_string()).collect())
}

/// The machine still lists its images, and can start a new container from one. No registry has them.
fn has_images(cluster: &Context, node: &Node, before: &BTreeSet<String>) -> Result<()> {
    let now = images_on(cluster, node)?;
    ensure!(!now.is_empty() && now == *before, "the images of {} were {before:?}, and are {now:?}", node.name);
    let container = json!({"name": "c", "image": "corten.local/test-web:v1", "args": ["exit", "0"]});
    let spec = json!({"nodeName": node.name, "restartPolicy": "Never", "containers": [container]});
    cluster
        .apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "once"}, "spec": spec}).to_string())?;
    cluster.kubectl("wait --for=jsonpath={.status.phase}=Succeeded pod/once --timeout=300s")?;
    cluster.kubectl("delete pod once").map(drop)
}
