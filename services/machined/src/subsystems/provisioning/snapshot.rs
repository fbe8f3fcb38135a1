//! A snapshot of all Machines and Nodes, and the decisions that need the whole snapshot: which servers the `netboot`
//! service answers, and which unknown servers get a Machine (*discovery*). This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;

use metal_api::MACHINES;
use netboot_api::{Client, Clients};
use serde_json::{Value, json};

use super::kinds::{MachineView, Node, Pool, Reason, reason};
use super::plan::{MacOwners, MachineContext};
use super::server::Server;

/// Discovery pauses while this many discovered Machines are waiting to be accepted. The limit is needed because anyone
/// on the network segment can pretend to be any number of servers.
pub(super) const MAX_WAITING: usize = 100;
/// The name of a discovered Machine consists of this prefix and a MAC address without its colons.
const DISCOVERED_PREFIX: &str = "m-";

pub(super) struct Snapshot {
    /// Each Machine, with the objects that relate to it.
    pub(super) contexts: Vec<MachineContext>,
    pub(super) unknown_clients: Vec<UnknownClient>,
    /// The MAC addresses of all Machines and Nodes.
    known_macs: BTreeSet<String>,
}

/// A NIC that has tried to boot from the network, and that belongs to no Machine or Node.
pub(super) struct UnknownClient {
    pub(super) mac: String,
    /// The address that the NIC last requested by DHCP.
    pub(super) address: Ipv4Addr,
    /// The time of its last request, in seconds since 1970.
    pub(super) last_seen: u64,
}

impl Snapshot {
    /// `netboot_clients` are the clients that `netboot` has seen, by MAC address.
    pub(super) fn new(
        machines: Vec<Arc<MachineView>>,
        pools: &[Arc<Pool>],
        nodes: &[Arc<Node>],
        netboot_clients: &BTreeMap<String, Client>,
    ) -> Self {
        let mut mac_owners = MacOwners::new();
        let mut known_macs: BTreeSet<String> = nodes.iter().flat_map(|node| &node.macs).cloned().collect();
        for machine in &machines {
            known_macs.extend(machine.spec.macs.iter().chain(&machine.inventory_macs).cloned());
            for mac in &machine.spec.macs {
                mac_owners.entry(mac.clone()).or_default().push(machine.metadata.name.clone());
            }
        }
        let mac_owners = Arc::new(mac_owners);
        let nodes: HashMap<&str, &Arc<Node>> = nodes.iter().map(|node| (node.metadata.name.as_str(), node)).collect();
        let context = |machine: Arc<MachineView>| MachineContext {
            node: nodes.get(machine.metadata.name.as_str()).copied().cloned(),
            pools: pools.iter().filter(|pool| pool.selects(&machine)).cloned().collect(),
            netboot_clients: machine.spec.macs.iter().filter_map(|mac| netboot_clients.get(mac)).cloned().collect(),
            mac_owners: Arc::clone(&mac_owners),
            machine,
        };
        let mut unknown_clients = Vec::new();
        for (mac, client) in netboot_clients {
            if let Some(address) = client.address
                && !known_macs.contains(mac)
            {
                unknown_clients.push(UnknownClient { mac: mac.clone(), address, last_seen: client.time });
            }
        }
        Self { contexts: machines.into_iter().map(context).collect(), unknown_clients, known_macs }
    }

    fn machines(&self) -> impl Iterator<Item = &MachineView> {
        self.contexts.iter().map(|context| context.machine.as_ref())
    }

    /// Returns true if [`MAX_WAITING`] has been reached.
    pub(super) fn has_too_many_waiting(&self) -> bool {
        let discovered = self.machines().filter(|machine| machine.metadata.name.starts_with(DISCOVERED_PREFIX));
        discovered.filter(|machine| !machine.spec.accepted).count() >= MAX_WAITING
    }

    /// Returns the names of the Machines whose join tokens must stay valid.
    pub(super) fn token_holders(&self) -> BTreeSet<String> {
        self.machines().filter(|machine| machine.needs_token()).map(|machine| machine.metadata.name.clone()).collect()
    }

    /// Returns the MAC addresses that get the regular image. All others get the maintenance image, which mounts no
    /// disk.
    ///
    /// The maintenance image is never signed. If the regular image is signed (`is_signed`), all accepted Machines get
    /// the regular image, even those to be erased, because Secure Boot would refuse the maintenance image.
    pub(super) fn macs_for_regular_image(&self, is_signed: bool) -> impl Iterator<Item = &String> {
        self.contexts
            .iter()
            .filter(|context| context.may_boot_from_network())
            .map(|context| &context.machine)
            .filter(move |machine| machine.boots_regular_image() || (is_signed && machine.spec.accepted))
            .flat_map(|machine| &machine.spec.macs)
    }

    /// Returns the content of `netboot`'s clients file, without the fields about images.
    pub(super) fn clients(&self, is_discovery_enabled: bool) -> Clients {
        let booting = self.contexts.iter().filter(|context| context.may_boot_from_network());
        Clients {
            discovery: is_discovery_enabled && !self.has_too_many_waiting(),
            boot: booting.flat_map(|context| &context.machine.spec.macs).cloned().collect(),
            known: self.known_macs.clone(),
            ..Clients::default()
        }
    }

    /// Builds the Machine for an unknown server, which was found at the address that the NIC `mac` has requested.
    ///
    /// The Machine gets no MAC address or UUID that another Machine has. If duplicates were allowed, an unauthenticated
    /// server could claim an existing Machine's identity, and so keep that Machine from being reinstalled.
    pub(super) fn new_machine(&self, mac: &str, server: &Server) -> Result<Value, Reason> {
        let macs = server.macs();
        if self.has_too_many_waiting() {
            return Err(reason("TooMany", "too many Machines are waiting to be accepted"));
        }
        if !macs.iter().any(|own| own == mac) {
            return Err(reason("NotFound", format!("another server is at {}", server.address)));
        }
        if let Some(taken) = macs.iter().find(|mac| self.known_macs.contains(*mac)) {
            return Err(reason("MACClash", format!("its MAC address {taken} belongs to a Machine or a Node")));
        }
        let mut spec = json!({"macs": macs});
        if server.uuid.is_some() && self.machines().all(|machine| machine.spec.uuid != server.uuid) {
            spec["uuid"] = json!(server.uuid);
        }
        let metadata = json!({"name": format!("{DISCOVERED_PREFIX}{}", mac.replace(':', ""))});
        Ok(json!({"apiVersion": MACHINES.api_version(), "kind": MACHINES.kind, "metadata": metadata, "spec": spec}))
    }
}
