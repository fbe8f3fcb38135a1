//! The limits on power-offs that depend on more than one Machine: the quorum of the control plane, the number of
//! unhealthy Machines in a pool, and the health of the whole cluster.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::intstr::{self, Round};
use metal_api::Machine;
use serde_json::json;

use super::Snapshot;
use crate::fleet::kinds::{Health, Node, Pool, TaintOwner};
use crate::fleet::reason::{Reason, reason};

/// The numbers of Machines in a pool, or in the whole cluster.
#[derive(Clone, Copy, Default)]
pub struct HealthCount {
    pub machines: i64,
    /// The number of Machines whose Node should be Ready. They have a Node, and are not in a planned outage or being
    /// installed.
    expected: i64,
    /// The number of expected Machines whose Node is not Ready.
    pub unhealthy: i64,
}

impl HealthCount {
    fn add(&mut self, machine: &Machine, node: Option<&Node>) {
        self.machines += 1;
        let Some(node) = node else { return };
        if machine.is_planned_outage() || machine.is_provisioning() {
            return;
        }
        self.expected += 1;
        if node.health != Health::Ready {
            self.unhealthy += 1;
        }
    }
}

/// The condition for powering off a control-plane machine: at least `needed` of the `peers` must answer. For a worker,
/// it is empty.
#[derive(Clone, Debug, Default)]
pub struct Quorum {
    pub peers: Vec<IpAddr>,
    pub needed: usize,
}

pub struct Limits<'a> {
    snapshot: &'a Snapshot,
    /// All Nodes, by name.
    pub nodes: HashMap<&'a str, &'a Arc<Node>>,
    /// Maps the name of each control-plane machine to its address. The address is `None` for a machine that cannot be
    /// relied on to stay up.
    control_plane: BTreeMap<&'a str, Option<IpAddr>>,
    pools: BTreeMap<&'a str, HealthCount>,
    cluster: HealthCount,
}

impl<'a> Limits<'a> {
    pub fn new(snapshot: &'a Snapshot) -> Self {
        let nodes: HashMap<&str, &Arc<Node>> =
            snapshot.nodes.iter().map(|node| (node.metadata.name.as_str(), node)).collect();
        let mut control_plane = BTreeMap::new();
        for node in snapshot.nodes.iter().filter(|node| node.is_control_plane) {
            let address = if node.health == Health::Ready { node.address } else { None };
            control_plane.insert(node.metadata.name.as_str(), address);
        }
        let mut pools: BTreeMap<&str, HealthCount> = BTreeMap::new();
        let mut cluster = HealthCount::default();
        for machine in &snapshot.machines {
            let name = machine.metadata.name.as_str();
            // A control-plane Machine counts towards the size of the control plane even if it has no Node, because
            // deleting a Node does not remove the machine from the members of the store (the replicated database).
            if machine.status.fleet.control_plane || control_plane.contains_key(name) {
                let address = control_plane.entry(name).or_default();
                // A Machine in an operation, such as a repair, may go down at any time.
                // A Machine that cannot be decoded may be in an operation that this release does not know.
                if machine.active_operation().is_some() || machine.decode_error.is_some() {
                    *address = None;
                }
            }
            let node = nodes.get(name).copied().map(Arc::as_ref);
            cluster.add(machine, node);
            for pool in snapshot.pools_of(machine) {
                pools.entry(pool.metadata.name.as_str()).or_default().add(machine, node);
            }
        }
        Self { snapshot, nodes, control_plane, pools, cluster }
    }

    /// Stops relying on a control-plane machine whose operation begins in this pass.
    pub fn exclude_from_quorum(&mut self, name: &str) {
        if let Some(address) = self.control_plane.get_mut(name) {
            *address = None;
        }
    }

    /// Checks that a majority of the control plane remains without the named machine.
    ///
    /// Even the repair of an unready Node needs this check, because the store member of a machine whose Node is unready
    /// may still be voting.
    pub fn quorum_without(&self, name: &str) -> Result<Quorum, Reason> {
        if !self.control_plane.contains_key(name) {
            return Ok(Quorum::default());
        }
        let others = self.control_plane.iter().filter(|(other, _)| **other != name);
        let peers: Vec<IpAddr> = others.filter_map(|(_, address)| *address).collect();
        // The majority is that of the whole control plane, since the machine stays a member while it is off.
        let needed = self.control_plane.len() / 2 + 1;
        if peers.len() < needed {
            let message = format!("the control plane needs {needed} of its machines, and {} would remain", peers.len());
            return Err(reason("Quorum", message));
        }
        Ok(Quorum { peers, needed })
    }

    pub fn count(&self, pool: &Pool) -> HealthCount {
        self.pools.get(pool.metadata.name.as_str()).copied().unwrap_or_default()
    }

    /// Computes a pool's condition RepairAllowed.
    ///
    /// If many Nodes fail at once, they probably share a cause, such as the network, that no power cycle can fix.
    pub fn check_pool(&self, pool: &Pool) -> Result<(), Reason> {
        // `pool.repair` is an error, with the reason, if the pool has no usable repair policy.
        let policy = pool.repair.as_ref().map_err(Reason::clone)?;
        let own_node = self.snapshot.own_node.as_str();
        // In the next two cases, the controller may be cut off from Nodes that are in fact healthy.
        if self.nodes.get(own_node).is_none_or(|node| node.health != Health::Ready) {
            return Err(reason("CutOff", format!("the controller's own Node, {own_node}, is not Ready")));
        }
        if 2 * self.cluster.unhealthy > self.cluster.expected {
            return Err(reason("CutOff", "most Nodes are not Ready, so the fault may be the control plane's"));
        }
        let count = self.count(pool);
        // `max_unhealthy` is a number, or a percentage of the expected Machines.
        let limit = intstr::scaled_value(&json!(policy.max_unhealthy), count.expected, Round::Up).unwrap_or(0);
        if count.unhealthy > limit {
            return Err(reason("TooManyUnhealthy", format!("more than {limit} of the pool's Machines are unhealthy")));
        }
        Ok(())
    }

    /// Returns the policy or limit that forbids the repair (a power cycle) of an unready Node. The state of the
    /// machine's baseboard management controller (BMC) is not considered.
    pub fn repair_blocker(&self, machine: &Machine, node: &Node) -> Option<Reason> {
        let mut pools = self.snapshot.pools_of(machine);
        let Some(pool) = pools.next() else { return Some(reason("NoPolicy", "no MachinePool selects it")) };
        if let Some(other) = pools.next() {
            let message = format!("both {} and {} select it", pool.metadata.name, other.metadata.name);
            return Some(reason("SeveralPools", message));
        }
        if machine.spec.paused {
            return Some(reason("Paused", "spec.paused is set"));
        }
        if machine.is_provisioning() {
            return Some(reason("Provisioning", "its installation has not ended"));
        }
        if node.is_cordoned {
            return Some(reason("Cordoned", "the Node is cordoned, as for an upgrade or maintenance"));
        }
        if node.out_of_service == Some(TaintOwner::Foreign) {
            return Some(reason(
                "OutOfService",
                "the Node has an out-of-service taint that this controller did not set",
            ));
        }
        self.check_pool(pool).err()
    }
}
