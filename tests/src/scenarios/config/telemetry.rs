//! Each part of telemetry, and the whole, is switched off by one setting and leaves nothing behind.

use anyhow::{Result, ensure};
use qemu::Node;
use serde_json::{Value, json};

use super::apply::{contains, refused};
use crate::context::Context;
use crate::support::inspector::Host;

const DATA: &str = "/var/lib/telemetry";
const FILES: [&str; 3] = [DATA, "/etc/kubernetes/telemetry.json", "/run/corten/telemetry.sock"];
const METRICS_APIS: [&str; 2] = ["metrics.k8s.io", "custom.metrics.k8s.io"];
const OWN_API: [&str; 1] = ["telemetry.corten.dev"];

/// Needs a cluster of its own, with inspectors on every node, and leaves it without telemetry.
pub fn switch_off(context: &Context) -> Result<()> {
    commands(context)?;
    expect_apis(context, &[&METRICS_APIS[..], &OWN_API].concat(), true)?;
    context.eventually("the Lease", || context.kubectl("get -n kube-system lease telemetry").map(drop))?;
    let node = context.node();
    for path in FILES.into_iter().chain(["/var/lib/telemetry/history"]) {
        expect_file(context, node, path, true)?;
    }
    for part in ["history", "alerts"] {
        patch(context, node, &json!({part: {"disabled": true}}))?;
        expect_file(context, node, &format!("{DATA}/{part}"), false)?;
    }
    refused(context.cortenctl(&["alerts"]), "cluster.telemetry.alerts.disabled")?;
    // The directory stays, for queries of the present pods and the services.
    context.eventually("the deleted pod's line", || contains(&spoken(context)?, "WORD=spoken"))?;
    for node in &context.cluster.nodes {
        patch(context, node, &json!({"logs": {"disabled": true}}))?;
    }
    context.eventually("the end of the deleted pod's lines", || {
        let lines = spoken(context)?;
        ensure!(lines.is_empty(), "{lines}");
        Ok(())
    })?;
    patch(context, node, &json!({"metricsAPIs": {"disabled": true}}))?;
    expect_apis(context, &METRICS_APIS, false)?;
    expect_apis(context, &OWN_API, true)?;
    for node in &context.cluster.nodes {
        patch(context, node, &json!({"disabled": true}))?;
    }
    has_nothing_left(context)?;
    refused(context.cortenctl(&["logs", "--all-namespaces"]), "cluster.telemetry.disabled")?;
    context.cortenctl_on(node, &["logs", "kubelet", "--tail", "1"]).map(drop)
}

fn commands(context: &Context) -> Result<()> {
    context.kubectl("run speaker --image=corten.local/test-web:v1 --restart=Never --env=WORD=spoken -- env")?;
    context.eventually("the pod's line", || {
        let lines = spoken(context)?;
        ensure!(lines.lines().count() == 1, "{lines}");
        contains(&lines, " default/speaker/speaker: WORD=spoken")
    })?;
    context.kubectl("delete pod speaker")?;
    context.eventually("the merged lines of all machines", || {
        let lines = context.cortenctl(&["logs", "kubelet", "machined"])?;
        ensure!(lines.lines().map(|line| line.split(' ').next()).is_sorted(), "out of order:\n{lines}");
        context.cluster.nodes.iter().try_for_each(|node| contains(&lines, &format!(" {} kubelet: ", node.name)))
    })?;
    // A worker answers by itself.
    context.cluster.nodes.iter().try_for_each(|node| contains(&context.cortenctl_on(node, &["alerts"])?, "REMEDY"))
}

fn spoken(context: &Context) -> Result<String> {
    context.cortenctl(&["logs", "--namespace", "default", "--selector", "run=speaker", "--grep", "WORD"])
}

fn patch(context: &Context, node: &Node, section: &Value) -> Result<()> {
    let patch = json!({"cluster": {"telemetry": section}}).to_string();
    context.cortenctl_on(node, &["patch", "--mode", "no-reboot", "-p", &patch]).map(drop)
}

fn has_nothing_left(context: &Context) -> Result<()> {
    expect_apis(context, &[&METRICS_APIS[..], &OWN_API].concat(), false)?;
    let objects = context.kubectl("get -n kube-system leases,configmaps -o name")?;
    ensure!(!objects.contains("/telemetry"), "{objects}");
    for node in &context.cluster.nodes {
        FILES.iter().try_for_each(|path| expect_file(context, node, path, false))?;
        let state = context.cortenctl_on(node, &["processes"])? + &context.cortenctl_on(node, &["netstat", "-l"])?;
        ensure!(!state.contains("telemetry") && !state.contains(":10261"), "{state}");
    }
    Ok(())
}

fn expect_apis(context: &Context, groups: &[&str], are_served: bool) -> Result<()> {
    let check = || {
        let [versions, services] = [context.kubectl("api-versions")?, context.kubectl("get apiservices -o name")?];
        for group in groups {
            let is_listed = versions.lines().any(|line| line.starts_with(&format!("{group}/")));
            ensure!(is_listed == are_served && (are_served || !services.contains(group)), "{versions}{services}");
        }
        Ok(())
    };
    context.eventually(&format!("the API groups {groups:?} to follow their switch"), check).map(drop)
}

fn expect_file(context: &Context, node: &Node, path: &str, exists: bool) -> Result<()> {
    let check = || match Host::of(context, node)?.run(&["stat", &format!("/proc/1/root{path}")]) {
        Err(error) if !exists && format!("{error:#}").contains("No such file") => Ok(()),
        found => found.and_then(|found| if exists { Ok(()) } else { anyhow::bail!("it is left: {found}") }),
    };
    context.eventually(&format!("{path} on {} to follow its switch", node.name), check).map(drop)
}
