//! Checks changes on a control-plane machine that affect the rest of the cluster. A new virtual IP is rejected if it is
//! another machine's own address, and a new host name if another machine uses it. There is a warning if the store
//! (Corten's etcd) would lose its quorum, or if renaming the cluster would hide its snapshots.

use std::net::IpAddr;

use machine_config::{Config, Role};

use super::{CheckResult, refuse};
use crate::config::apply::Proposal;
use crate::machine::Machine;
use crate::subsystems::membership::{data, roster};

const TWO_MEMBERS: &str = "warning: if one of only two members changes its address, the store has no quorum until it \
                           returns to its old address: add a third member first";

pub(crate) async fn check(machine: &Machine, proposal: &Proposal) -> CheckResult {
    let new = &proposal.new.config;
    let own_ip = machine.network.borrow().node_address.parse::<IpAddr>();
    // Only a control-plane machine that is already a member, and has an address, is checked.
    let (Some(old), Ok(own_ip)) = (proposal.old.as_ref(), own_ip) else { return Ok(Vec::new()) };
    if !proposal.is_member || old.role == Role::Worker {
        return Ok(Vec::new());
    }
    let virtual_ip = |config: &Config| config.cluster.virtual_ip.map(|shared| shared.address.to_string());
    let new_virtual_ip = if virtual_ip(new) == virtual_ip(old) { None } else { virtual_ip(new) };
    let new_name =
        new.machine.network.hostname.as_ref().filter(|name| old.machine.network.hostname.as_ref() != Some(name));
    // The virtual IP is compared with the known machines instead of being probed. A probe would also reach the
    // control-plane machines that were patched earlier and already hold the virtual IP.
    let known =
        if new_virtual_ip.is_some() || new_name.is_some() { roster::known(machine, own_ip).await } else { Vec::new() };
    if let Some(other) = known.iter().find(|other| Some(&other.address) == new_virtual_ip.as_ref()) {
        return Err(refuse(format!(
            "cluster.virtualIP.address: {} is the own address of {}",
            other.address, other.name
        )));
    }
    if let Some(other) = known.iter().find(|other| Some(&other.name) == new_name && other.address != own_ip.to_string())
    {
        return Err(refuse(format!("machine.network.hostname: {} is the machine at {}", other.name, other.address)));
    }
    let mut notes = Vec::new();
    let new_ip = fixed_node_ip(new, own_ip);
    // The machine moves if its configured address changes to something other than the address that it has now.
    let moves = new_ip != Some(own_ip) && new_ip != fixed_node_ip(old, own_ip);
    // The membership record lists the other members of the store, so one peer means two members.
    if moves && data::QUEUE.run_with(&machine.paths, data::record).await.is_some_and(|record| record.peers.len() == 1) {
        notes.push(TWO_MEMBERS.to_owned());
    }
    if old.cluster.name != new.cluster.name {
        let name = &old.cluster.name;
        notes.push(format!("warning: the snapshots named after {name} stay, but can no longer be listed or fetched"));
    }
    Ok(notes)
}

/// Returns the configured node IP of the same address family as `like`, or `None` if it is left to DHCP or SLAAC.
fn fixed_node_ip(config: &Config, like: IpAddr) -> Option<IpAddr> {
    let is_same_family = |ip: &IpAddr| ip.is_ipv4() == like.is_ipv4();
    let explicit = config.machine.kubelet.node_ips.iter().copied().find(is_same_family);
    explicit.or_else(|| config.machine.network.static_addresses().find(is_same_family))
}
