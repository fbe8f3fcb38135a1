//! Puts the second of three virtual machines on another segment, behind a fourth machine that only routes. No node can
//! be the router, since nodes forward nothing to the VXLAN port of a peer.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use qemu::cluster::write_secret;
use qemu::hardware::{Card, VIRTIO_CARD};
use qemu::{Cluster, Node, up};
use serde_json::{Value, json};

use super::pods::{self, Pods};
use crate::context::Context;

const DISTANT: usize = 1;
const ROUTER: usize = 3;
/// The second segment, and the addresses on it.
const SEGMENT: &str = "192.0.2.0/24";
const GATEWAY: &str = "192.0.2.1";
const NODE_IP: &str = "192.0.2.2";
/// Nobody answers here, so the router never joins the cluster and knows no routes to pods.
const NO_CLUSTER: &str = "https://192.0.2.254:6443";

/// Wires and boots four machines that are configured but off, and returns the cluster of the first three.
pub fn boot(machines: &Context, start: Instant) -> Result<Context> {
    let mut cluster = machines.cluster.clone();
    for index in [DISTANT, ROUTER] {
        cluster.nodes[index].hardware.cards.push(Card::new(VIRTIO_CARD).on("distant"));
    }
    cluster.save()?;
    configure(&cluster)?;
    hide_router(&cluster)?;
    up::power_on(&cluster, &machines.artifacts, start)?;
    cluster.nodes.truncate(ROUTER);
    up::wait_until_ready(&cluster, &machines.artifacts, start)?;
    Ok(Context { cluster, artifacts: machines.artifacts.clone() })
}

/// The distant node keeps its first card, through which this host reaches its machine API. Its node IP is on the
/// second, and its routes to the other nodes lead through the router.
fn configure(cluster: &Cluster) -> Result<()> {
    let near = [&cluster.nodes[0], &cluster.nodes[2]];
    let distant = &cluster.nodes[DISTANT];
    let router = &cluster.nodes[ROUTER];
    let links = |interfaces: Value| json!({"machine": {"network": {"interfaces": interfaces}}});
    let there = json!([{"network": SEGMENT, "gateway": router.address}]);
    for node in near {
        patch(cluster, node, &links(json!([{"interface": "eth0", "dhcp": true, "routes": there}])))?;
    }
    let back = near.map(|node| json!({"network": format!("{}/32", node.address), "gateway": GATEWAY}));
    let first = json!({"interface": "eth0", "dhcp": true});
    let second = json!({"interface": "eth1", "addresses": [format!("{NODE_IP}/24")], "routes": back});
    patch(cluster, distant, &links(json!([first, second])))?;
    patch(cluster, distant, &json!({"machine": {"kubelet": {"nodeIP": NODE_IP}}}))?;
    let second = json!({"interface": "eth1", "addresses": [format!("{GATEWAY}/24")]});
    patch(cluster, router, &links(json!([first, second])))?;
    patch(cluster, router, &json!({"cluster": {"endpoint": NO_CLUSTER}}))
}

fn patch(cluster: &Cluster, node: &Node, change: &Value) -> Result<()> {
    let file = cluster.machine_config(node);
    let patched = apimachinery::patch::merge(serde_json::from_slice(&fs::read(&file)?)?, change)?;
    write_secret(&file, &serde_json::to_vec_pretty(&patched)?)
}

/// Keeps cortenctl from sending the router what is meant for all nodes.
fn hide_router(cluster: &Cluster) -> Result<()> {
    let file = cluster.machine_credentials();
    let mut credentials: Value = serde_json::from_slice(&fs::read(&file)?)?;
    credentials["contexts"][&cluster.name]["nodes"].as_array_mut().context("no list of nodes")?.truncate(ROUTER);
    write_secret(&file, &serde_json::to_vec_pretty(&credentials)?)
}

/// Checks that the distant node takes no short cut over its first card.
pub fn is_in_between(pods: &Pods) -> Result<()> {
    let address = pods.context.kubectl("get pod host-2 -o jsonpath={.status.hostIP}")?;
    ensure!(address.trim() == NODE_IP, "the distant node has the address {address}");
    let table = pods.run("host-2", "cat /proc/net/route")?;
    let is_routed = |address: Ipv4Addr| pods::interface(&table, address) == Some("eth1");
    ensure!([0, 2].into_iter().all(|index| is_routed(pods.context.cluster.nodes[index].address)), "{table}");
    Ok(())
}
