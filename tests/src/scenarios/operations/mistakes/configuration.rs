//! Mistakes with `apply-config` and `patch`, on a control plane and a worker.

use anyhow::{Context as _, Result, ensure};
use qemu::Node;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::operations::health;

const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

fn worker(context: &Context) -> Result<&Node> {
    context.cluster.nodes.last().context("a second machine")
}

/// Names the machine by its host name.
fn patch(context: &Context, node: &Node, patch: &str, flags: &[&str]) -> Result<String> {
    context.cortenctl(&[&["-n", &node.name, "patch", "-p", patch], flags].concat())
}

fn stored(context: &Context, node: &Node) -> Result<Value> {
    Ok(serde_json::from_str(&context.cortenctl_on(node, &["get", "config", "--stored", "-o", "json"])?)?)
}

fn move_to(address: impl std::fmt::Display) -> String {
    format!("machine: {{network: {{interfaces: [{{interface: eth0, addresses: [{address}/24]}}]}}}}")
}

pub(super) fn misspelt_values(context: &Context) -> Result<()> {
    let node = context.node();
    let before = stored(context, node)?;
    for (text, reason) in [
        ("machine: {network: {interfaces: [{interface: eht0, dhcp: true}]}}", "eht0: there is no such link"),
        ("machine: {network: {interfaces: [{interface: eth0, mtu: 1400}]}}", "set dhcp or addresses"),
        (&move_to(worker(context)?.address), "another host has the address"),
        ("machine: {kubelet: {extraConfig: {port: 6443}}}", "port 6443 is taken by cluster.apiServer"),
        ("cluster: {virtualIP: {address: 10.5.0.1}}", "is the machine's gateway"),
        (&format!("cluster: {{virtualIP: {{address: {}}}}}", worker(context)?.address), "is the own address of"),
        (&format!("machine: {{network: {{hostname: {}}}}}", worker(context)?.name), "is the machine at"),
        ("machine: {kubelet: {nodeIP: 192.0.2.1}}", "would not have the address"),
        ("[{op: add, path: /machine/network/interfaces/0/routes/0/gateway, value: 192.0.2.1}]", "its link's subnets"),
        ("cluster: {apiServer: {extraArgs: {bind-address: 192.0.2.1}}}", "not an address of this machine"),
        ("cluster: {apiServer: {extraArgs: {audit-log-path: /usr/log/audit}}}", "cannot write /usr/log/audit"),
        ("cluster: {apiServer: {extraArgs: {etcd-prefix: /regsitry}}}", "would hide the stored objects"),
        ("cluster: {apiServer: {admissionControl: [{name: PodSecurty}]}}", "did you mean PodSecurity?"),
        ("cluster: {apiServer: null}", "would be lost"),
    ] {
        for flag in ["--dry-run", "--mode=auto", "--mode=staged"] {
            refused(patch(context, node, text, &[flag]), reason)?;
        }
    }
    patch(context, node, "cluster: {apiServer: {extraArgs: {audit-log-path: /var/log/new/audit}}}", &["--dry-run"])?;
    ensure!(stored(context, node)? == before, "a refused patch was stored");
    Ok(())
}

pub(super) fn shared_address(context: &Context) -> Result<()> {
    let node = context.node();
    let worker = worker(context)?;
    let moved = move_to("10.50.0.3");
    refused(patch(context, node, &moved, &["--dry-run"]), "add a third member first")?;
    let added = "[{op: add, path: /machine/network/interfaces/0/addresses/-, value: 10.50.0.3/24}]";
    let both = format!("{},{}", node.name, worker.name);
    refused(context.cortenctl(&["-n", &both, "patch", "-p", added, "--dry-run"]), "would both get 10.50.0.3")?;
    // No host answers at the address of a machine that is off.
    let status = json!({"addresses": [{"type": "InternalIP", "address": "10.50.0.3"}]});
    let off = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "absent"}, "status": status});
    context.apply(&off.to_string())?;
    let try_address = || context.cortenctl_on(worker, &["patch", "-p", added, "--dry-run"]);
    context.eventually("a refusal", || refused(try_address(), "10.50.0.3 belongs to the Node absent"))?;
    context.kubectl("delete node absent")?;
    let status = json!({"addresses": [{"type": "InternalIP", "address": worker.address}]});
    let stale = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "stale"}, "status": status});
    context.apply(&stale.to_string())?;
    // Only inside their network are machines reached at the addresses of their Nodes.
    let endpoint = node.address.to_string();
    let segment = qemu::drivers::namespace::segment(&context.cluster);
    let inside =
        |args: &[&str]| linux::netns::run_in(&segment, || context.cortenctl(&[&["-e", &endpoint], args].concat()));
    refused(inside(&["health"])?, "answers at the address of Node stale")?;
    refused(inside(&["-n", "stale", "version"])?, "not stale")?;
    context.kubectl("delete node stale").map(drop)
}

pub(super) fn wrong_files(context: &Context) -> Result<()> {
    let folder = context.cluster.folder.join("foreign-configuration");
    context.cortenctl(&["gen", "config", "foreign", "https://192.0.2.1:6443", "-o", &folder.display().to_string()])?;
    for (file, reason) in [
        (folder.join("controlplane.yaml"), "belongs to another cluster (foreign)"),
        (context.cluster.machine_config(worker(context)?), "machine.type cannot change"),
    ] {
        let words = ["apply-config", "-f", &file.display().to_string()];
        refused(context.cortenctl_on(context.node(), &words), reason)?;
    }
    Ok(())
}

/// A key can go once no object needs it.
pub(super) fn dropped_keys(context: &Context) -> Result<()> {
    let node = context.node();
    let old = stored(context, node)?["cluster"]["apiServer"]["encryptionConfiguration"]["resources"].clone();
    let set = |rules: Value| {
        let text = json!({"cluster": {"apiServer": {"encryptionConfiguration": {"resources": rules}}}});
        patch(context, node, &text.to_string(), &[])
    };
    let with = |providers: Value| set(json!([old[0], {"resources": ["limitranges"], "providers": providers}]));
    let key = json!({"aesgcm": {"keys": [{"name": "second", "secret": KEY}]}});
    let plain = json!({"identity": {}});
    context.apply("apiVersion: v1\nkind: LimitRange\nmetadata: {name: kept}\nspec: {limits: []}")?;
    refused(with(json!([key])), "limitranges/default/kept still needs the provider identity")?;
    // The old API server may still answer for a moment, so write until the new one has.
    let mut round = 0;
    let mut rewrite = || {
        round += 1;
        context.kubectl(&format!("label --overwrite limitrange kept round={round}"))
    };
    with(json!([key, plain]))?;
    context.eventually("the end of plain text", || rewrite().and_then(|_| with(json!([key]))).map(drop))?;
    with(json!([plain, key]))?;
    refused(set(old.clone()), "limitranges/default/kept still needs the key second")?;
    context.eventually("the end of the key", || rewrite().and_then(|_| set(old.clone())).map(drop))?;
    context.eventually("the object", || context.kubectl("get limitrange kept").map(drop)).map(drop)
}

/// The administrator loses the machine half-way, and it comes back by itself.
pub(super) fn wrong_address(context: &Context) -> Result<()> {
    let worker = worker(context)?;
    let before = stored(context, worker)?;
    refused(patch(context, worker, &move_to("10.50.0.3"), &["--timeout=2s"]), "not confirmed")?;
    context.eventually("the machine", || contains(&context.cortenctl_on(worker, &["events"])?, "on trial reverted"))?;
    ensure!(stored(context, worker)? == before, "the address was stored");
    Ok(())
}

/// A machine that reaches its control plane keeps a staged change, although no administrator calls.
pub(super) fn forgotten_change(context: &Context) -> Result<()> {
    let worker = worker(context)?;
    let record = context.cluster.folder.join(format!("{}.var/lib/corten/fallback.json", worker.name));
    patch(context, worker, "machine: {sysctls: {net.ipv4.tcp_keepalive_time: 611}}", &["--mode=staged"])?;
    context.driver().power_off(&context.cluster, worker)?;
    ensure!(record.exists(), "the machine has no way back");
    context.driver().power_on(&context.cluster, worker, &context.artifacts)?;
    context.eventually("the machine's decision", || (!record.exists()).then_some(()).context("it still waits"))?;
    contains(&stored(context, worker)?["machine"]["sysctls"].to_string(), "611")
}

/// A patch stops at an unhealthy machine, also the second time, and `health` shows what it has left different.
pub(super) fn several_machines(context: &Context) -> Result<()> {
    let worker = worker(context)?;
    let all: Vec<&str> = context.cluster.nodes.iter().rev().map(|node| node.name.as_str()).collect();
    let everywhere =
        |text, limit| context.cortenctl(&["-n", &all.join(","), "patch", "-p", text, "--health-timeout", limit]);
    let before = stored(context, worker)?;
    refused(everywhere("machine: {kubelet: {extraConfig: {port: 2379}}}", "1s"), "no machine was changed")?;
    ensure!(stored(context, worker)? == before, "the worker has what the control plane refuses");
    let change = "cluster: {proxy: {extraArgs: {v: 1}}}";
    context.cortenctl_on(worker, &["services", "stop", "cluster-dns"])?;
    for _ in 0..2 {
        refused(everywhere(change, "2s"), "stopped before")?;
    }
    health::expect(context, "cluster-settings", "Warning", "cluster.proxy.extraArgs.v differs from")?;
    context.cortenctl_on(worker, &["services", "start", "cluster-dns"])?;
    everywhere(change, "2m")?;
    let table = context.cortenctl(&["health", "--wait", "2m"])?;
    ensure!(!table.contains("cluster.proxy"), "{table}");
    Ok(())
}
