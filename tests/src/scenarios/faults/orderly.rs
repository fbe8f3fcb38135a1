//! Graceful reboot and shutdown lose no data.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::context::Context;
use crate::scenarios::pods::workload;

pub fn run(context: &Context) -> Result<()> {
    let kernel = context.cortenctl(&["dmesg"])?;
    ensure!(kernel.contains("Linux version"), "dmesg: {kernel}");
    followed_log(context)?;
    workload::bring_up(context)?;
    let before = boot_id(context)?;
    context.cortenctl(&["reboot"])?;
    context.eventually("another boot", || {
        let now = boot_id(context)?;
        ensure!(now != before, "still boot {now}");
        Ok(())
    })?;
    comes_back(context)?;
    context.cortenctl(&["shutdown"])?;
    context.eventually("a machine that is off", || {
        ensure!(!context.driver().is_on(&context.cluster, context.node()), "it is on");
        Ok(())
    })?;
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

/// Returns the kernel's boot ID as the kubelet reports it.
fn boot_id(context: &Context) -> Result<String> {
    context.kubectl(&format!(
        "get node {} --request-timeout=10s -o jsonpath={{.status.nodeInfo.bootID}}",
        context.node().name
    ))
}

/// The node is Ready, the pods are back, and the data disk was left clean: nothing had to be repaired.
fn comes_back(context: &Context) -> Result<()> {
    context.kubectl(&format!("wait --for=condition=Ready node/{} --timeout=300s", context.node().name))?;
    workload::comes_back(context)?;
    let report: Value = serde_json::from_str(&context.cortenctl(&["boot-report", "-o", "json"])?)?;
    let disk = report.as_array().into_iter().flatten().find(|stage| stage["stage"] == "data disk");
    let detail = disk.and_then(|stage| stage["detail"].as_str()).unwrap_or_default();
    ensure!(detail.starts_with("/dev/") && !detail.contains("checked"), "the data disk: {detail:?}");
    let log = context.cortenctl(&["dmesg"])?;
    ensure!(!log.contains("Starting recovery"), "XFS had to replay its log:\n{log}");
    Ok(())
}
