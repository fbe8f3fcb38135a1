//! Three virtual machines, the second of them behind a router. It is reached through VXLAN by default, and then through
//! WireGuard, with a policy and a rotation of each key. At last the third asks for tunnels on the shared segment. A
//! pod's bandwidth limits load the modules of traffic control. This host is the client from outside.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::{Hardware, ports, up};
use serde_json::{Value, json};

use super::pods::{self, DIRECT, NODE_PORT, PORT, Pods, VXLAN, WIREGUARD, target};
use super::{router, segments};
use crate::context::Context;

const CLUSTER: &str = "e2etunnels";
/// An address of the load balancer's pool.
const BALANCED: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 210);

pub fn run(context: &Context) -> Result<()> {
    context.on_machines(CLUSTER, 4, &Hardware::default(), |machines| {
        let start = Instant::now();
        let mut cluster = machines.cluster.clone();
        for (address, port) in [(machines.node().address, NODE_PORT), (BALANCED, PORT)] {
            cluster.forwards.push((ports::free()?, SocketAddrV4::new(address, port)));
        }
        let trio = router::boot(&Context { cluster, artifacts: machines.artifacts.clone() }, start)?;
        segments::explain(&trio, steps(&trio, start))
    })
}

fn steps(trio: &Context, start: Instant) -> Result<()> {
    up::progress(start, "two segments: a direct route and VXLAN");
    let pods = Pods::start(trio, &[VXLAN, DIRECT])?;
    ensure!(pods.has_sctp, "the kernel has not loaded SCTP");
    router::is_in_between(&pods)?;
    pods.wait_for_paths(2, &[VXLAN, VXLAN])?;
    for (pod, interface) in [("pod-1", "eth0"), ("pod-2", "eth0"), ("host-1", VXLAN), ("host-2", VXLAN)] {
        pods.has_mtu(pod, interface, 1450)?;
    }
    pods.all_reach_all(1450)?;

    up::progress(start, "Services through VXLAN");
    pods.reach_through_services(2)?;

    up::progress(start, "from outside through VXLAN");
    add_load_balancer(trio)?;
    from_outside(trio, 100_000)?;

    up::progress(start, "WireGuard");
    pods::switch(trio, &trio.cluster.nodes[1], "wireguard")?;
    pods.wait_for_paths(1, &[WIREGUARD, DIRECT])?;
    pods.has_mtu("host-1", WIREGUARD, 1440)?;
    // The pods keep their MTU, so they have to discover that of the path.
    pods.all_reach_all(1450)?;

    up::progress(start, "Services through WireGuard");
    pods.reach_through_services(2)?;

    up::progress(start, "from outside through WireGuard");
    // The pod's segments are too large for this tunnel, and QEMU's gateway does no path MTU discovery.
    from_outside(trio, 1000)?;

    up::progress(start, "a policy across nodes");
    policy(&pods)?;

    let near = &pods.all[0];
    let far = &pods.all[1];
    for node in &trio.cluster.nodes[..2] {
        up::progress(start, &format!("a new key for {}", node.name));
        pods::rotate_key(trio, node)?;
        let announced = Instant::now();
        pods.expect(&near.name, 1, &[(target("udp", far.addresses[0], PORT), far.name.clone())])?;
        println!("  a probe passed {:.1?} after the key was seen", announced.elapsed());
    }
    pods.all_reach_all(1440)?;

    for (encapsulation, interface, mtu) in [("vxlan", VXLAN, 1450), ("wireguard", WIREGUARD, 1440)] {
        up::progress(start, &format!("{encapsulation} on the shared segment"));
        pods::switch(trio, &trio.cluster.nodes[2], encapsulation)?;
        pods.wait_for_paths(1, &[WIREGUARD, interface])?;
        pods.all_reach_all(mtu)?;
    }

    up::progress(start, "bandwidth");
    segments::bandwidth(&pods)
}

fn add_load_balancer(trio: &Context) -> Result<()> {
    // The distant node could announce the address on its first card, and then no tunnel would be on the way.
    let distant = &trio.cluster.nodes[1].name;
    trio.kubectl(&format!("label node {distant} node.kubernetes.io/exclude-from-external-load-balancers=true"))?;
    let spec = json!({"type": "LoadBalancer", "loadBalancerIP": BALANCED, "selector": {"app": "pod-2"},
                      "ports": [{"port": PORT}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "outside"}, "spec": spec});
    trio.apply(&service.to_string()).map(drop)
}

/// Reaches the distant pod by the first node's port and by the load balancer. The connections come from QEMU's gateway,
/// which has to find the load balancer's address by ARP.
fn from_outside(trio: &Context, bytes: u32) -> Result<()> {
    for (port, door) in &trio.cluster.forwards {
        let ask = || segments::ask((Ipv4Addr::LOCALHOST, *port).into(), bytes, "pod-2");
        trio.eventually(&format!("an answer from {door} to a client outside"), ask)?;
    }
    Ok(())
}

/// The distant pod admits one port of one pod, in every protocol.
fn policy(pods: &Pods) -> Result<()> {
    const PROTOCOLS: [&str; 3] = ["tcp", "udp", "sctp"];
    let trio = pods.context;
    let server = &pods.all[1];
    let ports: Value = PROTOCOLS.iter().map(|kind| json!({"protocol": kind.to_uppercase(), "port": PORT})).collect();
    let rule = json!({"from": [{"podSelector": {"matchLabels": {"app": "pod-1"}}}], "ports": ports});
    let spec = json!({"podSelector": {"matchLabels": {"app": server.name}}, "ingress": [rule]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "one"},
                        "spec": spec});
    let doors = |port: u16| PROTOCOLS.map(|protocol| target(protocol, server.addresses[0], port));
    let is_dropped = |from: &str, port: u16| -> Result<()> {
        let lines = pods.run(from, &format!("probe --timeout 3000 {}", doors(port).join(" ")))?;
        ensure!(doors(port).iter().all(|door| lines.contains(&format!("{door} timeout"))), "from {from}:\n{lines}");
        Ok(())
    };
    let answers = doors(PORT).map(|door| (door, server.name.clone()));
    trio.apply(&policy.to_string())?;
    trio.eventually("a policy that keeps pod-3 out", || is_dropped("pod-3", PORT))?;
    pods.expect("pod-1", 1000, &answers)?;
    // Without the policy, a port on which nobody listens would refuse.
    is_dropped("pod-1", PORT + 1)?;
    is_dropped("pod-3", PORT)?;
    trio.kubectl("delete networkpolicy one")?;
    pods.expect("pod-3", 1000, &answers)
}
