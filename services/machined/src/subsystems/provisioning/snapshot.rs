//! The decisions that take all Machines: whom `netboot` answers, and which stranger gets a Machine. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;

use netboot_api::{Client, Clients};
use serde_json::{Value, json};

use super::kinds::{MACHINES, Machine, Node, Pool, Reason, reason};
use super::plan::{MacOwners, MachineContext};
use super::server::Server;

/// Anybody on the segment can make up servers.
pub(super) const MAX_WAITING: usize = 100;

pub(super) struct Snapshot {
    pub(super) contexts: Vec<MachineContext>,
    /// The MAC addresses that have tried a network boot and belong to no Machine or Node.
    pub(super) unknown_clients: Vec<(String, Ipv4Addr, Client)>,
    known: BTreeSet<String>,
}

impl Snapshot {
    pub(super) fn new(
        machines: Vec<Arc<Machine>>,
        pools: &[Arc<Pool>],
        nodes: &[Arc<Node>],
        heard: &BTreeMap<String, Client>,
    ) -> Self {
        let mut claims = MacOwners::new();
        let mut known: BTreeSet<String> = nodes.iter().flat_map(|node| &node.macs).cloned().collect();
        for machine in &machines {
            known.extend(machine.spec.macs.iter().chain(&machine.inventory_macs).cloned());
            for mac in &machine.spec.macs {
                claims.entry(mac.clone()).or_default().push(machine.name.clone());
            }
        }
        let claims = Arc::new(claims);
        let nodes: HashMap<&str, &Arc<Node>> = nodes.iter().map(|node| (node.name.as_str(), node)).collect();
        let context = |machine: Arc<Machine>| MachineContext {
            node: nodes.get(machine.name.as_str()).copied().cloned(),
            pools: pools.iter().filter(|pool| pool.selector.matches(machine.labels.as_ref())).cloned().collect(),
            heard: machine.spec.macs.iter().filter_map(|mac| heard.get(mac)).cloned().collect(),
            claims: claims.clone(),
            machine,
        };
        let unknown = heard.iter().filter(|(mac, _)| !known.contains(*mac));
        let unknown_clients = unknown.filter_map(|(mac, it)| Some((mac.clone(), it.address?, it.clone()))).collect();
        Self { contexts: machines.into_iter().map(context).collect(), unknown_clients, known }
    }

    pub(super) fn is_full(&self) -> bool {
        let waits =
            |context: &&MachineContext| context.machine.name.starts_with("m-") && !context.machine.spec.accepted;
        self.contexts.iter().filter(waits).count() >= MAX_WAITING
    }

    /// Names the Machines that may have a token.
    pub(super) fn joining(&self) -> BTreeSet<String> {
        self.contexts
            .iter()
            .filter(|context| context.machine.needs_token())
            .map(|context| context.machine.name.clone())
            .collect()
    }

    /// Lists the MAC addresses that get the ordinary image. All others get the one that mounts no disk.
    ///
    /// A signed one also goes to those that are to be erased, since their firmware may refuse any other.
    pub(super) fn with_disks(&self, is_signed: bool) -> impl Iterator<Item = &String> {
        let is_ordinary = move |machine: &Machine| machine.boots_with_disks() || (is_signed && machine.spec.accepted);
        let contexts = self.contexts.iter().filter(move |context| context.may_boot() && is_ordinary(&context.machine));
        contexts.flat_map(|context| &context.machine.spec.macs)
    }

    /// Returns the clients file without the image.
    pub(super) fn clients(&self, discovery: bool) -> Clients {
        let boot =
            self.contexts.iter().filter(|context| context.may_boot()).flat_map(|context| &context.machine.spec.macs);
        Clients {
            discovery: discovery && !self.is_full(),
            boot: boot.cloned().collect(),
            known: self.known.clone(),
            ..Clients::default()
        }
    }

    /// Makes the Machine of a stranger. It gets nothing that another has, since a clash would prevent that one's
    /// repair.
    pub(super) fn discover(&self, mac: &str, server: &Server) -> Result<Value, Reason> {
        let macs = server.macs();
        if self.is_full() {
            return Err(reason("TooMany", "too many Machines wait already"));
        }
        if !macs.iter().any(|own| own == mac) {
            return Err(reason("NotFound", format!("another server is at {}", server.address)));
        }
        if let Some(taken) = macs.iter().find(|mac| self.known.contains(*mac)) {
            return Err(reason("MACClash", format!("its card {taken} belongs to a Machine or a Node")));
        }
        let mut spec = json!({"macs": macs});
        if server.uuid.is_some() && self.contexts.iter().all(|context| context.machine.spec.uuid != server.uuid) {
            spec["uuid"] = json!(server.uuid);
        }
        let metadata = json!({"name": format!("m-{}", mac.replace(':', ""))});
        Ok(json!({"apiVersion": MACHINES.api_version(), "kind": MACHINES.kind, "metadata": metadata, "spec": spec}))
    }
}
