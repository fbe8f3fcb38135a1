//! Three virtual machines, of which only the second asks for tunnels: first VXLAN, then WireGuard with a rotation of
//! each key. A pod's bandwidth limits load the modules of traffic control.

use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Hardware, up};
use serde_json::json;

use super::pods::{self, DIRECT, Pods, VXLAN, WIREGUARD};
use super::segments;
use crate::context::Context;

const CLUSTER: &str = "e2etunnels";

pub fn run(context: &Context) -> Result<()> {
    context.on_machines(CLUSTER, 3, &Hardware::default(), |trio| {
        let (worker, start) = (&trio.cluster.nodes[1], Instant::now());
        pods::configure(trio, worker, json!({"encapsulation": "vxlan"}))?;
        up::boot(&trio.cluster, &trio.artifacts, start)?;
        let outcome = steps(trio, start);
        segments::explain(trio, outcome)
    })
}

fn steps(trio: &Context, start: Instant) -> Result<()> {
    up::progress(start, "VXLAN");
    let pods = Pods::start(trio, &[VXLAN, DIRECT])?;
    ensure!(pods.has_sctp, "the kernel has not loaded SCTP");
    pods.has_mtu("pod-1", "eth0", 1450)?;
    pods.all_reach_all(1450)?;

    up::progress(start, "WireGuard");
    pods::switch(trio, &trio.cluster.nodes[1], "wireguard")?;
    pods.wait_for_paths(1, &[WIREGUARD, DIRECT])?;
    pods.has_mtu("host-1", WIREGUARD, 1440)?;
    // The pods keep their MTU, so they have to discover that of the path.
    pods.all_reach_all(1450)?;

    up::progress(start, "Services through WireGuard");
    pods.reach_through_services(2)?;

    let (near, far) = (&pods.all[0], &pods.all[1]);
    for node in &trio.cluster.nodes[..2] {
        up::progress(start, &format!("a new key for {}", node.name));
        pods::rotate_key(trio, node)?;
        let announced = Instant::now();
        pods.expect(&near.name, 1, &[(pods::target("udp", far.addresses[0], pods::PORT), far.name.clone())])?;
        println!("  a probe passed {:.1?} after the key was seen", announced.elapsed());
    }
    pods.all_reach_all(1440)?;

    up::progress(start, "bandwidth");
    segments::bandwidth(&pods)
}
