//! Longhorn keeps PostgreSQL's volume on two nodes, and goes on with one. The recipe is in `docs/storage/longhorn.md`.

use std::fs;
use std::time::Instant;

use anyhow::Result;
use qemu::{Hardware, Node, up};
use serde_json::json;

use super::failover::{fence, unfence, wait_for_database};
use super::lab;
use super::recipe::Guide;
use super::software::{INSTALL_TIMEOUT, Release, Software};
use crate::context::Context;
use crate::runner::Steps;
use crate::scenarios::boot::layers::Site;
use crate::scenarios::pods::postgres::database::{self, POD};
use crate::support::postgres;

const GUIDE: Guide = Guide("storage/longhorn.md");
const RELEASE: Release<'_> = Release { chart: "longhorn", namespace: "longhorn-system" };
/// The conditions in which Longhorn's manager reports on its host.
const ENVIRONMENT_CHECKS: [&str; 5] =
    ["Ready", "MountPropagation", "KernelModulesLoaded", "NFSClientInstalled", "Multipathd"];

pub fn run(context: &Context) -> Result<()> {
    let software = Software::open("longhorn")?;
    lab::on_cluster(context, "e2elonghorn", 2, &Hardware::default(), |context| {
        let start = Instant::now();
        let layer = fs::read(image::build_storage_layer(&context.artifacts.image.board.name)?.file)?;
        up::boot(&context.cluster, &context.artifacts, start)?;
        let site = Site::open(context)?;
        let layers = [("storage", site.publish("storage", &layer)?)];
        site.configure(&layers)?;
        site.all_are_mounted(&layers)?;
        let worker = &context.cluster.nodes[1];
        let explain = || lab::explain(context);
        let mut steps = Steps::new(start, &explain);
        steps.run("the images are imported", || software.import_images(context).and(postgres::import(context)))?;
        steps.run("the chart is installed", || install(context, &software, worker))?;
        steps.run("its environment checks pass", || check_environment(context))?;
        steps.run("PostgreSQL starts on a volume with two replicas", || start_database(context, worker))?;
        steps.run("PostgreSQL moves when the worker is fenced", || {
            fence(context, worker)?;
            wait_for_robustness(context, "degraded")
        })?;
        steps.run("the worker returns, and its replica is rebuilt", || {
            unfence(context, worker)?;
            wait_for_robustness(context, "healthy")?;
            context.cortenctl(&["health", "--wait", "5m"]).map(drop)
        })?;
        steps.finish()
    })
}

/// The controllers have only one replica here, so they are kept off the worker that is going to fail.
fn install(context: &Context, software: &Software, worker: &Node) -> Result<()> {
    context.apply(&GUIDE.file("namespace.yaml")?)?;
    // Every write costs an emulated API server many times its usual share of the processor.
    context.kubectl("label namespace longhorn-system corten.dev/budget-factor=100 --overwrite")?;
    context.kubectl(&format!("cordon {}", worker.name))?;
    software.install_and_patch(context, &RELEASE, &[GUIDE.file("longhorn-values.yaml")?])?;
    for deployment in ["longhorn-global-manager", "csi-attacher", "csi-provisioner"] {
        context.kubectl(&format!("rollout status deployment/{deployment} -n longhorn-system {INSTALL_TIMEOUT}"))?;
    }
    context.kubectl(&format!("uncordon {}", worker.name)).map(drop)
}

fn check_environment(context: &Context) -> Result<()> {
    for Node { name, .. } in &context.cluster.nodes {
        for condition in ENVIRONMENT_CHECKS {
            lab::wait(context, &format!("--for=condition={condition} -n longhorn-system nodes.longhorn.io/{name}"))?;
        }
        let driver = r#"{.spec.drivers[?(@.name=="driver.longhorn.io")].nodeID}"#;
        lab::wait(context, &format!("--for=jsonpath={driver}={name} csinode/{name}"))?;
    }
    Ok(())
}

/// A cordon cannot steer the pod to the worker, because Longhorn would put no replica on the cordoned node.
fn start_database(context: &Context, worker: &Node) -> Result<()> {
    let is_worker = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [worker.name]});
    let preference = json!({"weight": 100, "preference": {"matchExpressions": [is_worker]}});
    let mut set = database::stateful_set(Some("longhorn"), "512Mi");
    set["spec"]["template"]["spec"]["affinity"] =
        json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}});
    context.apply(&set.to_string())?;
    wait_for_database(context, POD)?;
    postgres::fill(context, POD, 1)?;
    wait_for_robustness(context, "healthy")
}

/// A volume is `healthy` if it has all its replicas, and `degraded` if it works with fewer.
fn wait_for_robustness(context: &Context, robustness: &str) -> Result<()> {
    let volumes = "-n longhorn-system volumes.longhorn.io --all";
    lab::wait(context, &format!("--for=jsonpath={{.status.robustness}}={robustness} {volumes}"))
}
