//! Differential test against upstream's kubelet. Both take the pods of `pods.yaml` through their lives, and must send
//! the same over CRI, field by field, and the same in probes and hooks. `known.txt` lists the differences with reasons.

mod fields;
mod probes;
mod proxy;

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use client::resource::PODS;
use prost_reflect::DescriptorPool;
use qemu::Artifacts;
use serde_json::json;

use crate::context::{Context, condition};
use crate::support::device_lab::{Lab, with_lab};
use crate::support::packages;
use crate::support::wire::{self, Fields};

/// Commands of kubectl for the running pods.
const CHANGES: &[&str] = &[
    "exec plain -- /test-web exit 0",
    "exec -i plain -- /test-web cat /etc/hostname",
    "debug plain --profile=general --image=corten.local/test-web:v1 -c debugger --target=c -- /test-web sleep",
    r#"patch pod sized --subresource=resize -p {"spec":{"containers":[{"name":"live","resources":{"limits":{"cpu":"1500m"}}},{"name":"restarted","resources":{"requests":{"memory":"48Mi"}}}]}}"#,
];

pub fn run(context: &Context) -> Result<()> {
    let Some(programs) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let schema = fields::schema(&programs.join("kubelet"))?;
    let mut upstream = context.artifacts.clone();
    upstream.replaced = packages::kubelet_files(&programs)?;
    let theirs = record(upstream, &schema).context("upstream's kubelet")?;
    let ours = record(context.artifacts.clone(), &schema).context("our kubelet")?;
    wire::compare(&ours, &theirs, include_str!("known.txt"))
}

fn record(artifacts: Artifacts, schema: &DescriptorPool) -> Result<Fields> {
    let settings = json!({"machine": {"kubelet": {"extraConfig": {"nodeStatusUpdateFrequency": "1s"}}}});
    with_lab(
        "e2ecri",
        artifacts,
        |context, _| context.patch_configs(&settings),
        |lab| {
            let calls = lab.runtime.block_on(proxy::intercept(&lab.on_node("/run/containerd/containerd.sock")?))?;
            lab.kill("kubelet")?;
            live(lab)?;
            let mut fields = fields::of(calls.try_iter(), schema)?;
            fields.extend(probes::record(lab)?);
            Ok(fields)
        },
    )
}

fn live(lab: &Lab<'_>) -> Result<()> {
    let apply = ["apply", "--server-side", "-f", "-"];
    lab.until("the objects", || lab.context.kubectl_with_stdin(&apply, include_str!("pods.yaml")))?;
    lab.expect_event("private", "Failed", &["Failed to pull"])?;
    lab.until("ready pods", || {
        for pod in lab.list(PODS)?.iter().filter(|pod| pod["metadata"]["name"] != "private") {
            ensure!(condition(pod, "Ready").is_some_and(|ready| ready["status"] == "True"), "{}", pod["status"]);
        }
        Ok(())
    })?;
    for words in CHANGES {
        lab.until(words, || lab.context.kubectl(words))?;
    }
    lab.until("a forwarded port", || port_forward(lab.context))?;
    lab.until("the changes", || {
        let debugger = lab.get(PODS, "plain")?["status"]["ephemeralContainerStatuses"][0].clone();
        ensure!(debugger["state"]["running"].is_object(), "{debugger}");
        let sized = lab.get(PODS, "sized")?["status"]["containerStatuses"].take();
        let is_restarted = sized[1]["restartCount"] == 1 && sized[1]["ready"] == true;
        ensure!(sized[0]["resources"]["limits"]["cpu"] == "1500m" && is_restarted, "{sized}");
        Ok(())
    })?;
    // The container ends with its input.
    lab.context.kubectl_with_stdin(&["attach", "-i", "interactive", "-c", "once"], "text")?;
    lab.until("the end of the attached container", || {
        let status = lab.get(PODS, "interactive")?["status"]["containerStatuses"][0].clone();
        ensure!(status["state"]["terminated"].is_object(), "{status}");
        Ok(())
    })?;
    lab.delete_pods()
}

fn port_forward(context: &Context) -> Result<()> {
    let mut kubectl = qemu::kubectl::kubectl(&context.cluster);
    let mut child = kubectl.args(["port-forward", "plain", ":8080"]).stdout(Stdio::piped()).spawn()?;
    // It prints a line once the stream to the runtime is open.
    let line = child.stdout.as_mut().and_then(|output| BufReader::new(output).lines().next());
    child.kill()?;
    child.wait()?;
    line.map(drop).context("kubectl port-forward has ended")
}
