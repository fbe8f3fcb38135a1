//! Cilium first replaces kube-proxy in a new cluster, and is then switched to run beside Corten's.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::traffic::{CLOSED_PORT, Traffic};
use super::{GUIDE, check_traffic, reboot_worker, wait_for_agents, with_plugin};
use crate::context::Context;
use crate::runner::Steps;
use crate::scenarios::ecosystem::software::{Release, Software};
use crate::scenarios::network::pod_network::pods::PORT;

const RELEASE: Release<'_> = Release { chart: "cilium", namespace: "kube-system" };

pub fn run(context: &Context) -> Result<()> {
    with_plugin(context, "cilium", |context, software, steps| {
        steps.run("the chart is installed in place of kube-proxy", || install(context, software, true))?;
        steps.run("validate warns of the firewall's gap", || warns_of_firewall(context))?;
        let traffic = check_traffic(context, steps)?;
        steps.run("host ports", || traffic.reaches_host_port())?;
        check_policies(context, &traffic, steps)?;
        steps.run("the worker reboots", || reboot_worker(context))?;
        steps.run("Corten's kube-proxy takes over", || {
            let patch = json!({"cluster": {"proxy": {"disabled": false}}});
            for node in &context.cluster.nodes {
                context.cortenctl_on(node, &["patch", "--mode", "no-reboot", "-p", &patch.to_string()])?;
            }
            install(context, software, false)
        })?;
        check_traffic(context, steps)?;
        steps.run("the firewall filters node ports", || traffic.node_ports_are_filtered())?;
        check_policies(context, &traffic, steps)
    })
}

fn install(context: &Context, software: &Software, replaces_kube_proxy: bool) -> Result<()> {
    let mut values = vec![GUIDE.file("cilium-values.yaml")?];
    if !replaces_kube_proxy {
        values.push(json!({"kubeProxyReplacement": false}).to_string());
    }
    software.install(context, &RELEASE, &values)?;
    wait_for_agents(context, RELEASE.namespace, "cilium")?;
    let status = context.kubectl("exec -n kube-system daemonset/cilium -- cilium-dbg status --timeout=5m -o json")?;
    let mode = &serde_json::from_str::<Value>(&status)?["kube-proxy-replacement"]["mode"];
    ensure!(mode == if replaces_kube_proxy { "True" } else { "False" }, "kube-proxy-replacement is {mode}");
    Ok(())
}

fn warns_of_firewall(context: &Context) -> Result<()> {
    let file = context.cluster.machine_config(context.node());
    let said = context.cortenctl(&["validate", "-f", &file.display().to_string()])?;
    ensure!(said.contains("warning: machine.network.firewall: does not filter node ports"), "{said}");
    Ok(())
}

fn check_policies(context: &Context, traffic: &Traffic<'_>, steps: &mut Steps<'_>) -> Result<()> {
    steps.run("an ingress policy", || ingress_policy(context, traffic))?;
    steps.run("an egress policy, and DNS in spite of it", || egress_policy(context, traffic))
}

fn policy(pod: &str, direction: &str) -> Value {
    let spec = json!({"podSelector": {"matchLabels": {"app": pod}}, "policyTypes": [direction]});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": pod}, "spec": spec})
}

/// Admits only `pod-1` to `pod-2`, and only on one port.
fn ingress_policy(context: &Context, traffic: &Traffic<'_>) -> Result<()> {
    let mut policy = policy("pod-2", "Ingress");
    policy["spec"]["ingress"] =
        json!([{"from": [{"podSelector": {"matchLabels": {"app": "pod-1"}}}], "ports": [{"port": PORT}]}]);
    context.apply(&policy.to_string())?;
    traffic.expect("pod-1", "pod-2", CLOSED_PORT, "timeout")?;
    traffic.expect("host-1", "pod-2", PORT, "timeout")?;
    traffic.expect("pod-1", "pod-2", PORT, "ok")?;
    context.kubectl("delete networkpolicy pod-2")?;
    traffic.expect("pod-1", "pod-2", CLOSED_PORT, "ok")?;
    traffic.expect("host-1", "pod-2", PORT, "ok")
}

/// Cuts `pod-1` off. The guide's policy must then give it DNS and nothing else, and must not isolate other pods.
fn egress_policy(context: &Context, traffic: &Traffic<'_>) -> Result<()> {
    context.apply(&policy("pod-1", "Egress").to_string())?;
    traffic.expect("pod-1", "pod-2", PORT, "timeout")?;
    ensure!(traffic.resolves("pod-1").is_err(), "pod-1 reaches DNS without a policy for it");
    context.apply(&GUIDE.file("allow-cluster-dns.yaml")?)?;
    context.eventually("DNS for pod-1", || traffic.resolves("pod-1"))?;
    traffic.expect("pod-1", "pod-2", PORT, "timeout")?;
    traffic.expect("pod-1", "host-1", PORT, "timeout")?;
    traffic.expect("pod-2", "pod-1", PORT, "ok")?;
    context.kubectl("delete networkpolicy/pod-1 ciliumclusterwidenetworkpolicy/allow-cluster-dns")?;
    traffic.expect("pod-1", "pod-2", PORT, "ok")
}
