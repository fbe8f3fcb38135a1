//! Whether a Node, a Machine and a BMC are the same server.
//!
//! A Node belongs to the Machine of its name, which is all that its certificate proves. The addresses and the UUID that
//! it reports can only cast doubt on that: they never lead to another Machine.

use std::collections::HashMap;
use std::sync::Arc;

use bmc::Identity;
use serde_json::{Value, json};

use crate::fleet::kinds::{Machine, Node, Reason, reason};

pub const WRONG_SERVER: &str = "WrongServer";
pub const SHARED_UUID: &str = "SharedUUID";

/// The names of the Machines that have each MAC address and UUID.
pub struct IdentityIndex<'a>(HashMap<&'a str, Vec<&'a str>>);

impl<'a> IdentityIndex<'a> {
    pub fn new(machines: &'a [Arc<Machine>]) -> Self {
        let mut claims: HashMap<&str, Vec<&str>> = HashMap::with_capacity(2 * machines.len());
        for machine in machines {
            for key in machine.spec.macs.iter().chain(&machine.spec.uuid) {
                claims.entry(key).or_default().push(&machine.metadata.name);
            }
        }
        Self(claims)
    }

    /// Describes the first of `keys` that another Machine has.
    fn clash(&self, machine: &Machine, keys: &[String]) -> Option<String> {
        keys.iter().find_map(|key| {
            let other = self.0.get(key.as_str())?.iter().find(|name| **name != machine.metadata.name)?;
            Some(format!("the Machine {other} has {key}"))
        })
    }

    /// The condition Identified.
    pub fn check_node(&self, machine: &Machine, node: Option<&Node>) -> Result<Reason, Reason> {
        if let Some(field) = node.and_then(|node| mismatch(machine, node)) {
            let message = format!("the Node does not match {field}; if the hardware was changed, remove that field");
            return Err(reason("NodeMismatch", message));
        }
        if machine.spec.macs.is_empty() || node.is_some_and(|node| node.macs.is_empty()) {
            let message = match node {
                Some(_) => "its Node reports no MAC addresses; that takes cluster.machines.enabled on that machine",
                None => "spec.macs is empty, and no Node has this Machine's name",
            };
            return Err(reason("NoMACs", message));
        }
        if let Some(clash) = self.clash(machine, &machine.spec.macs) {
            return Err(reason("MACClash", format!("{clash} too")));
        }
        Ok(match self.clash(machine, machine.spec.uuid.as_slice()) {
            Some(clash) => reason(SHARED_UUID, format!("{clash} too, so only MAC addresses tell them apart")),
            None => reason("Unique", ""),
        })
    }

    pub fn check_bmc(&self, machine: &Machine, seen: &Identity) -> Result<(), Reason> {
        let wrong = |why: &str| Err(reason(WRONG_SERVER, format!("spec.bmc.url leads to another server: {why}")));
        if let Some(clash) = self.clash(machine, &seen.macs) {
            return wrong(&clash);
        }
        // UUIDs are neither unique nor stable, so addresses count for more.
        if seen.macs.iter().any(|mac| machine.spec.macs.contains(mac)) {
            return Ok(());
        }
        if let Some(mac) = seen.macs.first().filter(|_| !machine.spec.macs.is_empty()) {
            return wrong(&format!("spec.macs lacks its addresses, such as {mac}"));
        }
        match machine.spec.uuid.as_ref().zip(seen.uuids.first()) {
            Some((own, other)) if !seen.uuids.contains(own) => wrong(&format!("its UUID is {other}")),
            Some(_) if self.clash(machine, &seen.uuids).is_none() => Ok(()),
            _ => Err(reason("Unverified", "the BMC reports no MAC address or UUID that only this Machine has")),
        }
    }
}

/// Names the field that the Node contradicts. One common address is enough, since cards come and go.
pub fn mismatch(machine: &Machine, node: &Node) -> Option<&'static str> {
    let spec = &machine.spec;
    if !spec.macs.is_empty() && !node.macs.is_empty() && !node.macs.iter().any(|mac| spec.macs.contains(mac)) {
        return Some("spec.macs");
    }
    spec.uuid.as_ref().zip(node.uuid.as_ref()).filter(|(own, reported)| own != reported).map(|_| "spec.uuid")
}

/// Returns the fields that the spec lacks and the Node has. What is set once, the Node cannot change.
pub fn learn(machine: &Machine, node: &Node) -> Option<Value> {
    let macs = (machine.spec.macs.is_empty() && !node.macs.is_empty()).then(|| ("macs", json!(node.macs)));
    let uuid = (machine.spec.uuid.is_none() && node.uuid.is_some()).then(|| ("uuid", json!(node.uuid)));
    let is_news = (macs.is_some() || uuid.is_some()) && mismatch(machine, node).is_none();
    is_news.then(|| macs.into_iter().chain(uuid).collect())
}
