//! A cluster on a bridge that it shares with clients and servers of this host, with either driver.

use std::time::Duration;

use anyhow::Result;
use qemu::drivers::namespace::{BRIDGE_ADDRESS, ip, segment};
use qemu::{Cluster, DriverName, Hardware, Node, down, setup};
use serde_json::json;

use crate::context::Context;

/// The time that one step may take. Large programs start slowly on emulated machines.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Runs `trial` on a new cluster, which is configured but still off, and removes it afterwards.
pub fn on_cluster(
    context: &Context,
    name: &str,
    nodes: u8,
    hardware: &Hardware,
    trial: impl FnOnce(&Context) -> Result<()>,
) -> Result<()> {
    if context.cluster.driver == DriverName::Namespace {
        return context.on_cluster(name, nodes.into(), trial);
    }
    let artifacts = context.artifacts.for_hardware(hardware)?;
    down::down(name)?;
    let mut cluster = Cluster::create(name, DriverName::Qemu, nodes)?;
    cluster.equip(hardware)?;
    cluster.move_to_bridge()?;
    setup::write_configs(&cluster, &artifacts.cortenctl())?;
    let context = Context { cluster, artifacts };
    let mut timeouts = json!({});
    setup::allow_for_emulation(&mut timeouts);
    context.patch_config(context.node(), &json!({"cluster": timeouts}))?;
    for node in &context.cluster.nodes {
        let routes = json!([{"network": "0.0.0.0/0", "gateway": BRIDGE_ADDRESS}]);
        let interface = json!({"interface": "eth0", "addresses": [format!("{}/24", node.address)], "routes": routes});
        context.patch_config(node, &json!({"machine": {"network": {"interfaces": [interface]}}}))?;
    }
    context.run_and_remove(trial)
}

/// Runs `work` as a host on the machines' segment, with the address [`BRIDGE_ADDRESS`].
pub fn on_segment<T: Send>(context: &Context, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    linux::netns::run_in(&segment(&context.cluster), work)?
}

/// Lets the servers of this host connect to the pods of a node.
pub fn route_to_pods(context: &Context, node: &Node) -> Result<()> {
    let pods = context.kubectl(&format!("get node {} -o jsonpath={{.spec.podCIDR}}", node.name))?;
    ip(&segment(&context.cluster), &format!("route replace {pods} via {}", node.address)).map(drop)
}

/// Runs `kubectl wait` with these words until it succeeds, also while the object or the API server is missing.
pub fn wait(context: &Context, words: &str) -> Result<()> {
    context.within(STEP_TIMEOUT, words, || context.kubectl(&format!("wait {words} --timeout=60s")).map(drop)).map(drop)
}

/// Prints the state that may tell why a step has failed.
pub fn explain(context: &Context) {
    println!("--- the cluster's files are in {}", context.cluster.folder.display());
    for what in ["nodes,pods,pvc -A -o wide", "events -A --field-selector=type=Warning"] {
        let said = context.kubectl(&format!("get {what} --request-timeout=30s"));
        println!("--- {what}\n{}", said.unwrap_or_else(|error| format!("{error:#}")));
    }
}
