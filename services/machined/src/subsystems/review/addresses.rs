//! Rejects a configuration that gives this machine an address of another host, which would disconnect both. This
//! happens when another machine's file is applied by mistake.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use tokio::net::TcpStream;

use super::{CheckResult, refuse};
use crate::config::apply::Proposal;
use crate::machine::Machine;

/// Time for a host on the same segment to answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) async fn check(machine: &Machine, proposal: &Proposal) -> CheckResult {
    let network = machine.network.borrow().clone();
    let own: Vec<IpNet> = network.addresses.iter().filter_map(|net| net.parse().ok()).collect();
    let is_gateway = |ip: IpAddr| network.gateways.contains(&ip.to_string());
    let new = &proposal.new.config;
    let mut added: Vec<IpAddr> = new.machine.network.static_addresses().collect();
    // Only new addresses on the machine's own subnets are probed. A probe to another subnet proves nothing, because a
    // firewall on the way may answer for any address.
    added.retain(|ip| own.iter().any(|net| net.contains(ip)) && own.iter().all(|net| net.addr() != *ip));
    for ip in added {
        if is_gateway(ip) || answers(ip).await {
            return Err(refuse(format!("machine.network.interfaces: another host has the address {ip}")));
        }
    }
    // A new virtual IP is compared only with the gateways, and is not probed.
    let before = proposal.old.as_ref().and_then(|old| old.cluster.virtual_ip);
    if let Some(virtual_ip) = new.cluster.virtual_ip
        && Some(virtual_ip) != before
        && is_gateway(virtual_ip.address.into())
    {
        return Err(refuse(format!("cluster.virtualIP.address: {} is the machine's gateway", virtual_ip.address)));
    }
    Ok(Vec::new())
}

/// Returns true if some host has the address, that is, if a TCP connection is either accepted or actively refused.
async fn answers(ip: IpAddr) -> bool {
    let outcome = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect((ip, machine_api::PORT))).await;
    match outcome {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}
