//! A pool of load balancer addresses that covers the whole segment takes nothing from the machines.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use qemu::drivers::namespace::gateway;
use serde_json::json;

use super::{ADDRESS, LIMIT, contains};
use crate::context::Context;

const FREE: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 200);

pub fn spares_the_machines(context: &Context) -> Result<()> {
    let nodes = &context.cluster.nodes;
    let taken = [gateway(&nodes[0]), nodes[0].address];
    for (name, addresses, port) in [
        ("shared", ADDRESS.to_string(), 80),
        ("api", nodes[1].address.to_string(), 6443),
        ("mixed", format!("{},{},{FREE}", taken[0], taken[1]), 80),
    ] {
        let service = json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name, "annotations": {"corten.dev/load-balancer-ips": addresses}},
            "spec": {"type": "LoadBalancer", "ports": [{"port": port}]}});
        context.within(LIMIT, "a load balancer", || context.apply(&service.to_string()).map(drop))?;
    }
    let announced = || -> Result<String> {
        let logs = nodes.iter().map(|node| context.cortenctl_on(node, &["logs", "metal-controller-manager"]));
        let logs = logs.collect::<Result<String>>()?;
        Ok(logs.lines().filter(|line| line.contains("announced addresses changed")).collect())
    };
    context.within(LIMIT, "an announcer of the free address", || contains(&announced()?, &FREE.to_string()))?;
    context.within(LIMIT, "the reasons of the refusals", || {
        let events = context.kubectl("get events --field-selector reason=SyncLoadBalancerFailed")?;
        contains(&events, &format!("{ADDRESS} is in none of the address pools"))?;
        contains(&events, "machines reserve port 6443/tcp")
    })?;
    let lines = announced()?;
    let mut named = lines.split(|c: char| c != '.' && !c.is_ascii_digit()).filter_map(|word| word.parse().ok());
    ensure!(!named.any(|address: Ipv4Addr| taken.contains(&address)), "{lines}");
    context.kubectl("delete service shared api mixed --timeout=60s").map(drop)
}
