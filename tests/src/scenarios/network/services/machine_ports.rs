//! Whatever Services and ServiceCIDRs say, the ports of the node and of its peers lead to those machines.

use std::net::SocketAddr;

use anyhow::Result;
use client::Resource;
use serde_json::{Value, json};

use super::client::Seen::{Refused, Served, Silence};
use super::{FIRST, GATEWAY, OUTSIDER, Service, callers};
use crate::support::proxy_lab::{
    CLIENT_POD, FAMILIES, Host, LAN, Lab, NODE_ADDRESS, REMOTE_ENDPOINT, TARGET_PORT, serve,
};

const SERVICECIDRS: Resource = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);
const KUBELET: u16 = 10250;
const DISCOVERY: u16 = 7446;
const PEER: Host = Host(LAN, 5);
/// An address that the Node does not list, like the virtual IP.
const FURTHER: Host = GATEWAY;
/// Stands for a machine on another network.
const FAR_PEER: Host = REMOTE_ENDPOINT;
const MACHINES: [Host; 4] = [NODE_ADDRESS, FURTHER, PEER, FAR_PEER];

pub fn check(lab: &Lab) -> Result<()> {
    let mut addresses = Vec::new();
    for (host, ip) in MACHINES.iter().flat_map(|host| FAMILIES.map(|family| (*host, host.address(family)))) {
        lab.at(host, || [KUBELET, DISCOVERY].iter().try_for_each(|port| serve(SocketAddr::new(ip, *port))))?;
        addresses.push(ip);
    }
    let thief = Service::create(lab, 25, json!({}), &[FIRST])?;
    let ports = json!([{"name": "tcp", "port": KUBELET, "nodePort": KUBELET},
        {"name": "udp", "port": DISCOVERY, "protocol": "UDP"}]);
    thief.patch(json!({"spec": {"ports": ports, "externalIPs": addresses}}))?;
    let cluster_ip = (thief.cluster_ip.0, KUBELET);
    let served = Served(FIRST, GATEWAY);
    thief.expect("the port at a cluster IP", &[(NODE_ADDRESS, cluster_ip, served)])?;
    thief.expect("a pod's way to a peer", &[(CLIENT_POD, (PEER, KUBELET), Served(PEER, CLIENT_POD))])?;
    machines_answer(lab, "external IPs and a node port")?;

    // The new address shows when each change is in force.
    let balanced = (Host(super::BALANCED, 26), KUBELET);
    addresses.extend(FAMILIES.map(|family| balanced.0.address(family)));
    let ingress: Value = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    lab.patch_service(&thief.name, Some("status"), json!({"status": {"loadBalancer": {"ingress": ingress}}}))?;
    thief.expect("the port at a load balancer", &[(OUTSIDER, balanced, served), (CLIENT_POD, balanced, served)])?;
    machines_answer(lab, "load balancer addresses")?;
    thief.patch(json!({"spec": {"loadBalancerSourceRanges": ["198.51.100.0/24"]}}))?;
    thief.expect("source ranges", &[(OUTSIDER, balanced, Silence)])?;
    machines_answer(lab, "source ranges")?;
    thief.set_endpoints(&[], &[])?;
    thief.expect("no endpoints", &[(NODE_ADDRESS, cluster_ip, Refused)])?;
    machines_answer(lab, "no endpoints")?;
    service_ranges(&thief)?;
    lab.delete_service(&thief.name)
}

/// The ranges stay, since no controller runs that would release them.
fn service_ranges(any: &Service<'_>) -> Result<()> {
    let lab = any.lab;
    for (name, host) in [("near", PEER), ("far", FAR_PEER)] {
        let cidrs = FAMILIES.iter().map(|family| Ok(host.on_link(*family)?.trunc())).collect::<Result<Vec<_>>>()?;
        let range = json!({"metadata": {"name": name}, "spec": {"cidrs": cidrs}});
        lab.runtime.block_on(lab.client.create(SERVICECIDRS, None, &range))?;
    }
    any.expect("an unused address of a range", &[(CLIENT_POD, (FAR_PEER, TARGET_PORT), Silence)])?;
    any.expect("the node's own network", &[(NODE_ADDRESS, (PEER, 80), Refused)])?;
    machines_answer(lab, "ServiceCIDRs")
}

fn machines_answer(lab: &Lab, despite: &str) -> Result<()> {
    let inbound = [OUTSIDER, CLIENT_POD].into_iter().flat_map(|client| [(client, NODE_ADDRESS), (client, FURTHER)]);
    for (client, machine) in inbound.chain(MACHINES.map(|machine| (NODE_ADDRESS, machine))) {
        for caller in callers(lab, client) {
            caller.expect(despite, (machine, KUBELET), Served(machine, client))?;
            caller.flow((machine, DISCOVERY))?.expect(despite, Served(machine, client))?;
        }
    }
    Ok(())
}
