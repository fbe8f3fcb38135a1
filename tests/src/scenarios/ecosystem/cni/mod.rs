//! Other CNI plugins as the pod network of two nodes, beside Corten's DNS, firewall, virtual IP and load balancer. The
//! recipes are in `docs/networking/cni-plugins.md`.

pub mod cilium;
mod traffic;

use std::time::Instant;

use anyhow::Result;
use qemu::{Hardware, up};

use self::traffic::Traffic;
use super::lab;
use super::recipe::Guide;
use super::software::{INSTALL_TIMEOUT, Software};
use crate::context::Context;
use crate::runner::Steps;
use crate::scenarios::faults::orderly;

const GUIDE: Guide = Guide("networking/cni-plugins.md");

pub fn flannel(context: &Context) -> Result<()> {
    with_plugin(context, "flannel", |context, software, steps| {
        steps.run("the manifest is applied", || {
            context.apply(&software.manifest("kube-flannel.yml")?)?;
            wait_for_agents(context, "kube-flannel", "kube-flannel-ds")
        })?;
        check_beside_kube_proxy(context, steps)
    })
}

pub fn calico(context: &Context) -> Result<()> {
    with_plugin(context, "calico", |context, software, steps| {
        steps.run("the manifest is applied", || {
            software.kustomize(context, "calico-vxlan.yaml", &GUIDE.file("kustomization.yaml")?)?;
            wait_for_agents(context, "kube-system", "calico-node")?;
            lab::wait(context, "--for=condition=Available deployment/calico-kube-controllers -n kube-system")
        })?;
        check_beside_kube_proxy(context, steps)
    })
}

/// Runs `trial` on two nodes that have the plugin's images, its machine patch, and no pod network yet.
fn with_plugin(
    context: &Context,
    name: &str,
    trial: impl FnOnce(&Context, &Software, &mut Steps<'_>) -> Result<()>,
) -> Result<()> {
    let software = Software::open(name)?;
    lab::on_cluster(context, &format!("e2e{name}"), 2, &Hardware::default(), |context| {
        let start = Instant::now();
        context.patch_configs(&GUIDE.patch(&format!("{name}-patch.yaml"))?)?;
        traffic::configure(context)?;
        up::power_on(&context.cluster, &context.artifacts, start)?;
        up::wait_for_kubeconfig(&context.cluster, &context.artifacts, start)?;
        context.cortenctl(&["health", "--wait", "5m"])?;
        context.prepare()?;
        let explain = || lab::explain(context);
        let mut steps = Steps::new(start, &explain);
        steps.run("the images are imported", || software.import_images(context))?;
        trial(context, &software, &mut steps)?;
        steps.finish()
    })
}

fn wait_for_agents(context: &Context, namespace: &str, daemon_set: &str) -> Result<()> {
    context.kubectl(&format!("rollout status daemonset/{daemon_set} -n {namespace} {INSTALL_TIMEOUT}")).map(drop)
}

/// Runs the steps that every plugin must pass.
fn check_traffic<'a>(context: &'a Context, steps: &mut Steps<'_>) -> Result<Traffic<'a>> {
    let traffic = Traffic::new(context);
    steps.run("pods start on both nodes", || traffic.start_pods())?;
    steps.run("pods reach each other", || traffic.between_pods())?;
    steps.run("Services and DNS", || traffic.through_service())?;
    steps.run("the virtual IP, the load balancer and the firewall", || traffic.with_outside_client())?;
    steps.run("the machines are healthy", || context.cortenctl(&["health", "--wait", "5m"]).map(drop))?;
    Ok(traffic)
}

fn check_beside_kube_proxy(context: &Context, steps: &mut Steps<'_>) -> Result<()> {
    let traffic = check_traffic(context, steps)?;
    steps.run("the firewall filters node ports", || traffic.node_ports_are_filtered())?;
    steps.run("host ports", || traffic.reaches_host_port())?;
    steps.run("the worker reboots", || reboot_worker(context))
}

/// The reboot empties `/etc/cni/net.d`, so the plugin has to configure itself again.
fn reboot_worker(context: &Context) -> Result<()> {
    let worker = &context.cluster.nodes[1];
    // A node in namespaces does not start again by itself.
    orderly::shut_down(context, worker, lab::STEP_TIMEOUT)?;
    context.driver().power_on(&context.cluster, worker, &context.artifacts)?;
    let traffic = Traffic::new(context);
    let answers = || context.kubectl("exec pod-2 --request-timeout=30s -- /test-web exit 0").map(drop);
    context.within(lab::STEP_TIMEOUT, "the worker's pod", answers)?;
    traffic.between_pods()?;
    traffic.through_service()
}
