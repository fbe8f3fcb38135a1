//! Graceful reboot and shutdown lose no data.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use qemu::Node;
use serde_json::Value;

use crate::context::{Context, TIMEOUT};
use crate::scenarios::pods::workload;

pub fn run(context: &Context) -> Result<()> {
    let kernel = context.cortenctl(&["dmesg"])?;
    ensure!(kernel.contains("Linux version"), "dmesg: {kernel}");
    followed_log(context)?;
    workload::bring_up(context)?;
    reboot(context, context.node(), TIMEOUT)?;
    comes_back(context)?;
    shut_down(context, context.node(), TIMEOUT)?;
    context.boot_again()?;
    comes_back(context)?;
    workload::take_down(context)
}

/// `logs -f` shows the new lines of a restarted service.
fn followed_log(context: &Context) -> Result<()> {
    let mut command = qemu::kubectl::cortenctl(&context.cluster, &context.artifacts.cortenctl());
    command.args(["logs", "kube-scheduler", "-f"]);
    let mut child = command.stdout(Stdio::piped()).spawn().context("cortenctl logs")?;
    let output = child.stdout.take().context("cortenctl's output")?;
    context.cortenctl(&["services", "restart", "kube-scheduler"])?;
    let mut line = String::new();
    let read = BufReader::new(output).read_line(&mut line);
    child.kill()?;
    child.wait()?;
    read?;
    ensure!(!line.trim().is_empty(), "the log ended without a line");
    Ok(())
}

/// Reboots a machine, and returns the time until its kubelet has reported another boot ID.
pub fn reboot(context: &Context, node: &Node, limit: Duration) -> Result<Duration> {
    let query = format!("get node {} --request-timeout=10s -o jsonpath={{.status.nodeInfo.bootID}}", node.name);
    let before = context.kubectl(&query)?;
    context.cortenctl_on(node, &["reboot"])?;
    context.within(limit, "another boot", || {
        let now = context.kubectl(&query)?;
        ensure!(now != before, "still boot {now}");
        Ok(())
    })
}

/// Shuts a machine down, and returns the time until it is off.
pub fn shut_down(context: &Context, node: &Node, limit: Duration) -> Result<Duration> {
    context.cortenctl_on(node, &["shutdown"])?;
    context.within(limit, "a machine that is off", || {
        ensure!(!context.driver().is_on(&context.cluster, node), "it is on");
        Ok(())
    })
}

/// The node is Ready, the pods are back, and the data disk was left clean: nothing had to be repaired.
fn comes_back(context: &Context) -> Result<()> {
    context.kubectl(&format!("wait --for=condition=Ready node/{} --timeout=300s", context.node().name))?;
    workload::comes_back(context)?;
    had_a_clean_data_disk(context)
}

/// Checks that the current boot of a single machine has found the data disk as an unmount leaves it.
pub fn had_a_clean_data_disk(context: &Context) -> Result<()> {
    let report: Value = serde_json::from_str(&context.cortenctl(&["boot-report", "-o", "json"])?)?;
    let disk = report.as_array().into_iter().flatten().find(|stage| stage["stage"] == "data disk");
    let detail = disk.and_then(|stage| stage["detail"].as_str()).unwrap_or_default();
    ensure!(detail.starts_with("/dev/") && !detail.contains("checked"), "the data disk: {detail:?}");
    let log = context.cortenctl(&["dmesg"])?;
    ensure!(!log.contains("Starting recovery"), "XFS had to replay its log:\n{log}");
    Ok(())
}
