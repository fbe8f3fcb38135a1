//! Two virtual machines, of which only the worker asks for a tunnel: first VXLAN, then WireGuard with a rotation of
//! each key. A pod's bandwidth limits load the modules of traffic control.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Hardware, up};
use serde_json::json;

use super::pods::{self, Pods, VXLAN, WIREGUARD};
use super::segments;
use crate::context::Context;

const CLUSTER: &str = "e2etunnels";

pub fn run(context: &Context) -> Result<()> {
    context.on_machines(CLUSTER, 2, &Hardware::default(), |pair| {
        let (worker, start) = (&pair.cluster.nodes[1], Instant::now());
        pods::configure(pair, worker, json!({"encapsulation": "vxlan"}))?;
        up::boot(&pair.cluster, &pair.artifacts, start)?;
        let outcome = steps(pair, start);
        segments::explain(pair, outcome)
    })
}

fn steps(pair: &Context, start: Instant) -> Result<()> {
    up::progress(start, "VXLAN");
    let pods = Pods::start(pair, &[VXLAN])?;
    ensure!(pods.has_sctp, "the kernel has not loaded SCTP");
    pods.has_mtu("pod-1", "eth0", 1450)?;
    pods.all_reach_all(1450)?;

    up::progress(start, "WireGuard");
    pods::switch(pair, &pair.cluster.nodes[1], "wireguard")?;
    pods.wait_for_paths(1, &[WIREGUARD])?;
    pods.has_mtu("host-1", WIREGUARD, 1440)?;
    // The pods keep their MTU, so they have to discover that of the path.
    pods.all_reach_all(1450)?;

    let (near, far) = (&pods.all[0], &pods.all[1]);
    for node in &pair.cluster.nodes {
        up::progress(start, &format!("a new key for {}", node.name));
        pods::rotate_key(pair, node)?;
        let announced = Instant::now();
        pods.expect(&near.name, 1, &[(pods::target("udp", far.addresses[0], pods::PORT), far.name.clone())])?;
        println!("  a probe passed {:.1?} after the key was seen", announced.elapsed());
    }
    pods.all_reach_all(1440)?;

    up::progress(start, "bandwidth");
    segments::bandwidth(&pods)
}
