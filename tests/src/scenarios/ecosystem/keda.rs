//! KEDA scales a Deployment from zero and back, while Corten goes on serving its other metrics APIs. The recipe is in
//! `docs/observability/keda.md`.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Hardware, up};

use super::lab;
use super::recipe::Guide;
use super::software::{Release, Software};
use crate::context::Context;
use crate::runner::Steps;

const GUIDE: Guide = Guide("observability/keda.md");
const RELEASE: Release<'_> = Release { chart: "keda", namespace: "keda" };
const EXTERNAL_METRICS: &str = "external.metrics.k8s.io";

pub fn run(context: &Context) -> Result<()> {
    let software = Software::open("keda")?;
    lab::on_cluster(context, "e2ekeda", 1, &Hardware::default(), |context| {
        let start = Instant::now();
        up::boot(&context.cluster, &context.artifacts, start)?;
        context.prepare()?;
        context.kubectl("create namespace keda")?;
        for name in ["producer", "consumer"] {
            context.kubectl(&format!("create deployment {name} --image=corten.local/test-web:v1 --replicas=0"))?;
        }
        let explain = || lab::explain(context);
        let mut steps = Steps::new(start, &explain);
        steps.run("the images are imported", || software.import_images(context))?;
        steps.run("the chart is installed", || software.install(context, &RELEASE, &[]))?;
        steps.run("a ScaledObject becomes ready", || {
            let manifest = GUIDE.file("scaled-object.yaml")?;
            context.eventually("KEDA's webhook", || context.apply(&manifest).map(drop))?;
            lab::wait(context, "--for=condition=Ready scaledobject/consumer")
        })?;
        // KEDA itself scales to one replica. The second needs the HorizontalPodAutoscaler, and so KEDA's metrics API.
        steps.run("it scales from zero to two", || follows_producer(context, 2))?;
        steps.run("the other metrics APIs still answer", || other_metrics(context, "pods", "consumer-"))?;
        steps.run("it scales to zero", || follows_producer(context, 0))?;
        steps.run("its API goes with the chart", || {
            context.kubectl("delete scaledobject consumer --ignore-not-found --timeout=300s")?;
            software.uninstall(context, &RELEASE)?;
            let is_gone = || {
                let versions = context.kubectl("api-versions")?;
                ensure!(!versions.contains(EXTERNAL_METRICS), "{versions}");
                Ok(())
            };
            context.eventually("discovery without KEDA", is_gone)?;
            other_metrics(context, "nodes", &context.node().name)
        })?;
        steps.finish()
    })
}

fn follows_producer(context: &Context, replicas: u32) -> Result<()> {
    context.kubectl(&format!("scale deployment producer --replicas={replicas}"))?;
    lab::wait(context, &format!("--for=jsonpath={{.spec.replicas}}={replicas} deployment/consumer"))?;
    context.kubectl("rollout status deployment/consumer --timeout=300s").map(drop)
}

/// Checks the built-in metrics APIs. `kubectl top` must show an object of this kind whose name contains `name`.
fn other_metrics(context: &Context, kind: &str, name: &str) -> Result<()> {
    context.kubectl("get --raw /apis/custom.metrics.k8s.io/v1beta2")?;
    let has_usage = || {
        let table = context.kubectl(&format!("top {kind}"))?;
        ensure!(table.contains(name), "{table}");
        Ok(())
    };
    context.eventually("kubectl top", has_usage)?;
    context.cortenctl(&["health", "--wait", "2m"]).map(drop)
}
