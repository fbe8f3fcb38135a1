//! Checks that a Machine, its Node and its BMC are the same physical server, by their MAC addresses and SMBIOS UUIDs.
//!
//! A Node belongs to the Machine that has its name, because the name is all that the node's certificate proves. The MAC
//! addresses and the UUID that a Node reports can make that match fail, but never link the Node to another Machine.

use std::collections::HashMap;
use std::sync::Arc;

use bmc::Identity;
use metal_api::Machine;
use serde_json::{Map, Value, json};

use crate::fleet::kinds::Node;
use crate::fleet::reason::{Reason, reason};

pub const WRONG_SERVER: &str = "WrongServer";
pub const SHARED_UUID: &str = "SharedUUID";

/// Maps each MAC address and UUID to the names of the Machines that have it in their spec.
pub struct IdentityIndex<'a>(HashMap<&'a str, Vec<&'a str>>);

impl<'a> IdentityIndex<'a> {
    pub fn new(machines: &'a [Arc<Machine>]) -> Self {
        let mut owners: HashMap<&str, Vec<&str>> = HashMap::with_capacity(2 * machines.len());
        for machine in machines {
            for identifier in machine.spec.macs.iter().chain(&machine.spec.uuid) {
                owners.entry(identifier).or_default().push(&machine.metadata.name);
            }
        }
        Self(owners)
    }

    /// Returns a message about the first of `identifiers` that a Machine other than `machine` has.
    fn find_conflict(&self, machine: &Machine, identifiers: &[String]) -> Option<String> {
        identifiers.iter().find_map(|identifier| {
            let other = self.0.get(identifier.as_str())?.iter().find(|name| **name != machine.metadata.name)?;
            Some(format!("the Machine {other} has {identifier}"))
        })
    }

    /// Computes the condition Identified. `Ok` holds the reason for the status True, and `Err` the reason for False.
    pub fn check_node(&self, machine: &Machine, node: Option<&Node>) -> Result<Reason, Reason> {
        if let Some(field) = node.and_then(|node| mismatched_field(machine, node)) {
            let message = format!("the Node does not match {field}; if the hardware was changed, remove that field");
            return Err(reason("NodeMismatch", message));
        }
        if machine.spec.macs.is_empty() || node.is_some_and(|node| node.macs.is_empty()) {
            let message = match node {
                Some(_) => "its Node reports no MAC addresses; set cluster.machines.enabled on that machine",
                None => "spec.macs is empty, and no Node has this Machine's name",
            };
            return Err(reason("NoMACs", message));
        }
        if let Some(conflict) = self.find_conflict(machine, &machine.spec.macs) {
            return Err(reason("MACClash", format!("{conflict} too")));
        }
        Ok(match self.find_conflict(machine, machine.spec.uuid.as_slice()) {
            Some(conflict) => reason(SHARED_UUID, format!("{conflict} too, so only MAC addresses tell them apart")),
            None => reason("Unique", ""),
        })
    }

    /// Checks that the identity which a BMC has reported is that of this Machine's server.
    pub fn check_bmc(&self, machine: &Machine, reported: &Identity) -> Result<(), Reason> {
        let wrong_server =
            |detail: &str| reason(WRONG_SERVER, format!("spec.bmc.url leads to another server: {detail}"));
        if let Some(conflict) = self.find_conflict(machine, &reported.macs) {
            return Err(wrong_server(&conflict));
        }
        // In practice UUIDs are neither unique nor stable, so MAC addresses decide whenever both the BMC and the spec
        // list some.
        if reported.macs.iter().any(|mac| machine.spec.macs.contains(mac)) {
            return Ok(());
        }
        if let Some(mac) = reported.macs.first()
            && !machine.spec.macs.is_empty()
        {
            return Err(wrong_server(&format!("spec.macs has none of that server's addresses, such as {mac}")));
        }
        // Without MAC addresses to compare, the UUID must match and belong to no other Machine. `reported.uuids` holds
        // a single UUID in its possible byte orders.
        if let (Some(expected_uuid), Some(reported_uuid)) = (&machine.spec.uuid, reported.uuids.first()) {
            if !reported.uuids.contains(expected_uuid) {
                return Err(wrong_server(&format!("its UUID is {reported_uuid}")));
            }
            if self.find_conflict(machine, &reported.uuids).is_none() {
                return Ok(());
            }
        }
        Err(reason("Unverified", "the BMC reports no MAC address or UUID that only this Machine has"))
    }
}

/// Returns the field of the Machine's spec that the Node contradicts, if any.
///
/// One MAC address in common is enough, because NICs are added and replaced over a server's life.
pub fn mismatched_field(machine: &Machine, node: &Node) -> Option<&'static str> {
    let spec = &machine.spec;
    if !spec.macs.is_empty() && !node.macs.is_empty() && !node.macs.iter().any(|mac| spec.macs.contains(mac)) {
        return Some("spec.macs");
    }
    if spec.uuid.is_some() && node.uuid.is_some() && spec.uuid != node.uuid {
        return Some("spec.uuid");
    }
    None
}

/// Returns a patch that copies the MAC addresses and the UUID from the Node to the spec, where the spec lacks them. A
/// Node can never change a field that is already set, and nothing is copied from a Node that contradicts the spec.
pub fn missing_spec_fields(machine: &Machine, node: &Node) -> Option<Value> {
    let mut fields = Map::new();
    if machine.spec.macs.is_empty() && !node.macs.is_empty() {
        fields.insert("macs".to_owned(), json!(node.macs));
    }
    if machine.spec.uuid.is_none() && node.uuid.is_some() {
        fields.insert("uuid".to_owned(), json!(node.uuid));
    }
    if fields.is_empty() || mismatched_field(machine, node).is_some() {
        return None;
    }
    Some(Value::Object(fields))
}
