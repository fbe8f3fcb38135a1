//! The limits that look beyond one Machine: the quorum, the health of its pool, and that of the whole cluster.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use apimachinery::intstr::{self, Round};

use super::Snapshot;
use crate::fleet::kinds::{Health, Machine, Node, Pool, Reason, TaintOwner, reason};

#[derive(Clone, Copy, Default)]
pub struct Count {
    pub machines: i64,
    pub unhealthy: i64,
    /// Those that should be running.
    expected: i64,
}

/// The other control-plane machines, and how many of them must answer before one is powered off.
#[derive(Clone, Debug, Default)]
pub struct Quorum {
    pub peers: Vec<IpAddr>,
    pub needed: usize,
}

pub struct Limits<'a> {
    fleet: &'a Snapshot,
    pub nodes: HashMap<&'a str, &'a Node>,
    /// The control plane, with an address for each machine that can be relied on.
    members: BTreeMap<&'a str, Option<IpAddr>>,
    pools: BTreeMap<&'a str, Count>,
    cluster: Count,
}

impl<'a> Limits<'a> {
    pub fn new(fleet: &'a Snapshot) -> Self {
        let nodes: HashMap<&str, &Node> = fleet.nodes.iter().map(|node| (node.name.as_str(), &**node)).collect();
        let mut members = BTreeMap::new();
        for node in fleet.nodes.iter().filter(|node| node.is_control_plane) {
            members.insert(node.name.as_str(), node.address.filter(|_| node.health == Health::Ready));
        }
        let mut pools = BTreeMap::new();
        let mut cluster = Count::default();
        for machine in &fleet.machines {
            let name = machine.metadata.name.as_str();
            // Deleting a Node does not remove its member from the store.
            if machine.status.control_plane || members.contains_key(name) {
                members.entry(name).or_default().take_if(|_| machine.operation().is_some());
            }
            let node = nodes.get(name).filter(|_| !machine.is_planned_outage() && !machine.is_provisioning());
            let add = |count: &mut Count| {
                count.machines += 1;
                count.expected += i64::from(node.is_some());
                count.unhealthy += i64::from(node.is_some_and(|node| node.health != Health::Ready));
            };
            add(&mut cluster);
            fleet.pools_of(machine).for_each(|pool| add(pools.entry(pool.metadata.name.as_str()).or_default()));
        }
        Self { fleet, nodes, members, pools, cluster }
    }

    /// Stops relying on a machine whose operation begins in this pass.
    pub fn withdraw(&mut self, name: &str) {
        if let Some(address) = self.members.get_mut(name) {
            *address = None;
        }
    }

    /// A machine whose Node is unready may still vote, so this holds for repairs too.
    pub fn quorum_without(&self, name: &str) -> Result<Quorum, Reason> {
        if !self.members.contains_key(name) {
            return Ok(Quorum::default());
        }
        let peers: Vec<IpAddr> = self.members.iter().filter_map(|(other, at)| at.filter(|_| *other != name)).collect();
        let needed = self.members.len() / 2 + 1;
        if peers.len() < needed {
            let message = format!("the control plane needs {needed} of its machines, and {} would remain", peers.len());
            return Err(reason("Quorum", message));
        }
        Ok(Quorum { peers, needed })
    }

    pub fn count(&self, pool: &Pool) -> Count {
        self.pools.get(pool.metadata.name.as_str()).copied().unwrap_or_default()
    }

    /// The condition RepairAllowed. Many failures at once have a common cause, which no power cycle mends.
    pub fn check_pool(&self, pool: &Pool) -> Result<(), Reason> {
        let repair = pool.repair.as_ref().map_err(Reason::clone)?;
        let leader = self.fleet.leader.as_str();
        if self.nodes.get(leader).is_none_or(|node| node.health != Health::Ready) {
            return Err(reason("CutOff", format!("the controller's own Node, {leader}, is not Ready")));
        }
        if 2 * self.cluster.unhealthy > self.cluster.expected {
            return Err(reason("CutOff", "most Nodes are not Ready, so the fault may be the control plane's"));
        }
        let count = self.count(pool);
        let limit = intstr::scaled_value(&repair.max_unhealthy, count.expected, Round::Up).unwrap_or(0);
        if count.unhealthy > limit {
            return Err(reason("TooManyUnhealthy", format!("more than {limit} of the pool's Machines are unhealthy")));
        }
        Ok(())
    }

    /// Says why an unready Node must be left alone, whatever its BMC could do.
    pub fn repair_blocker(&self, machine: &Machine, node: &Node) -> Option<Reason> {
        let mut pools = self.fleet.pools_of(machine);
        let Some(pool) = pools.next() else { return Some(reason("NoPolicy", "no MachinePool selects it")) };
        if let Some(other) = pools.next() {
            let message = format!("both {} and {} select it", pool.metadata.name, other.metadata.name);
            return Some(reason("SeveralPools", message));
        }
        let table = [
            (machine.spec.paused, "Paused", "spec.paused is set"),
            (machine.is_provisioning(), "Provisioning", "its installation has not ended"),
            (node.is_cordoned, "Cordoned", "the Node is cordoned, as for an upgrade or maintenance"),
            (
                node.taint == Some(TaintOwner::Foreign),
                "OutOfService",
                "somebody else has taken the Node out of service",
            ),
        ];
        let own = table.into_iter().find(|(applies, ..)| *applies).map(|(_, name, message)| reason(name, message));
        own.or_else(|| self.check_pool(pool).err())
    }
}
