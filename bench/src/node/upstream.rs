//! Boots a worker with upstream's kubelet, runc and the standard CNI plugins `bridge`, `host-local` and `loopback`.
//! containerd and the node's other services, such as kube-proxy and telemetry, remain those of the image.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};
use qemu::{Artifacts, Node, up};
use serde_json::json;
use tests::context::Context;
use tests::support::packages;

use super::root_directory;

const PLUGINS: [&str; 3] = ["bridge", "host-local", "loopback"];
/// Without these settings, containerd starts pods with runc and the `loopback` plugin.
const RUNTIME_SETTINGS: [&str; 2] = ["default_runtime_name", "use_internal_loopback"];

/// Returns our artifacts with upstream's kubelet in place of ours.
pub fn artifacts(ours: &Artifacts) -> Result<Artifacts> {
    let programs = packages::programs(packages::KUBERNETES)?.context("upstream's kubelet needs micromamba")?;
    let mut artifacts = ours.clone();
    artifacts.replaced = packages::kubelet_files(&programs)?;
    Ok(artifacts)
}

pub fn boot(context: &Context) -> Result<()> {
    let Context { cluster, artifacts } = context;
    let plugins = image::package_folder("containernetworking-plugins", "usr/lib/cni")?;
    let worker = cluster.nodes.last().context("the cluster has no worker")?;
    let start = Instant::now();
    context.patch_configs(&json!({"cluster": {"network": {"cni": {"name": "none"}}}}))?;
    // The control plane keeps our kubelet, so that it takes the same share of the CPUs as in the other runs.
    let mut unchanged = artifacts.clone();
    unchanged.replaced.clear();
    context.driver().prepare(cluster, artifacts)?;
    context.driver().power_on(cluster, context.node(), &unchanged)?;
    context.driver().power_on(cluster, worker, artifacts)?;
    up::wait_for_kubeconfig(cluster, artifacts, start)?;
    for node in &cluster.nodes {
        context.eventually("the installation of the CNI plugins", || install_plugins(context, node, &plugins))?;
    }
    up::wait_until_ready(cluster, artifacts, start)?;
    let file = root_directory(context, worker)?.join("run/corten/containerd.toml");
    let config = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
    let is_kept = |line: &&str| !RUNTIME_SETTINGS.iter().any(|setting| line.starts_with(setting));
    let stock: String = config.split_inclusive('\n').filter(is_kept).collect();
    fs::write(&file, stock)?;
    context.cortenctl_on(worker, &["services", "restart", "containerd"]).map(drop)
}

/// Fails until the node has registered and has a pod CIDR.
fn install_plugins(context: &Context, node: &Node, plugins: &Path) -> Result<()> {
    let object = context.get(&format!("node {}", node.name))?;
    let subnet = object["spec"]["podCIDR"].as_str().context("the Node has no pod CIDR")?;
    let root = root_directory(context, node)?;
    for plugin in PLUGINS {
        let target = root.join("var/opt/cni/bin").join(plugin);
        // The node has a `loopback` of its own, which a copy must not write through if it is a link.
        let _ = fs::remove_file(&target);
        fs::copy(plugins.join(plugin), &target).with_context(|| target.display().to_string())?;
    }
    let ipam = json!({"type": "host-local", "subnet": subnet, "routes": [{"dst": "0.0.0.0/0"}]});
    let bridge = json!({"type": "bridge", "isGateway": true, "ipam": ipam});
    let list = json!({"cniVersion": "1.0.0", "name": "bridge", "plugins": [bridge]});
    let folder = root.join("run/cni/net.d");
    fs::create_dir_all(&folder)?;
    Ok(fs::write(folder.join("10-bridge.conflist"), list.to_string())?)
}
