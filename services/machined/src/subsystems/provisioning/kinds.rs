//! What provisioning reads and writes of the objects. metal-controller-manager has their schemas.

use std::net::Ipv4Addr;

use apimachinery::selector::LabelSelector;
use apimachinery::{Map, meta, tree};
use client::Resource;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) use crate::identity::lifecycle::MACHINES;
use crate::subsystems::services::macs;

pub(super) const POOLS: Resource = Resource::new("metal.corten.dev", "v1", "machinepools", "MachinePool", false);

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) labels: Option<Map>,
    pub(super) spec: Spec,
    pub(super) record: ProvisioningStatus,
    /// All cards of its inventory, of which an administrator may have listed only one.
    pub(super) inventory_macs: Vec<String>,
    pub(super) is_control_plane: bool,
    /// By the other controllers' account, which reaches back to before network boot was on.
    pub(super) had_node: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Spec {
    pub(super) accepted: bool,
    pub(super) paused: bool,
    pub(super) macs: Vec<String>,
    pub(super) uuid: Option<String>,
    pub(super) patch: Value,
    pub(super) erase: Option<String>,
}

/// `status.provisioning`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ProvisioningStatus {
    pub(super) step: ProvisioningStep,
    pub(super) since: String,
    pub(super) reason: String,
    pub(super) message: String,
    pub(super) address: Option<Ipv4Addr>,
    pub(super) fingerprint: Option<String>,
    pub(super) awaits_node: bool,
    pub(super) had_node: bool,
    pub(super) erasing: Option<String>,
    pub(super) erasing_on: Option<String>,
    #[serde(rename = "spentOrders")]
    pub(super) used_erase_requests: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize, Serialize)]
pub(super) enum ProvisioningStep {
    #[default]
    Discovered,
    Booting,
    Installing,
    Joining,
    Provisioned,
    Failed,
}

impl From<&Value> for Machine {
    fn from(object: &Value) -> Self {
        let status = &object["status"];
        let record = status
            .get("provisioning")
            .map_or(Some(ProvisioningStatus::default()), |it| ProvisioningStatus::deserialize(it).ok());
        // Only a later release writes what cannot be read here. Such a Machine is left alone.
        let unreadable = || (Spec { paused: true, ..Spec::default() }, ProvisioningStatus::default());
        let (spec, record) = Spec::deserialize(&object["spec"]).ok().zip(record).unwrap_or_else(unreadable);
        let cards = tree::items(status, &["inventory", "cards"]);
        Self {
            name: meta::name(object).to_owned(),
            uid: meta::uid(object).to_owned(),
            labels: meta::labels(object).cloned(),
            spec,
            record,
            inventory_macs: cards.iter().map(|card| tree::str_at(card, &["mac"]).to_owned()).collect(),
            is_control_plane: status["controlPlane"] == true,
            had_node: !tree::str_at(status, &["hardware", "architecture"]).is_empty() || status["lastNode"].is_object(),
        }
    }
}

impl Machine {
    /// Returns `spec.erase` unless it is spent.
    pub(super) fn pending_erase_request(&self) -> Option<&String> {
        self.spec.erase.as_ref().filter(|order| !self.record.used_erase_requests.contains(order))
    }

    /// Also after a failure: the server may have stored the token all the same.
    pub(super) fn needs_token(&self) -> bool {
        self.spec.accepted && self.record.awaits_node
    }

    /// Tells whether its server may start with Corten's data, if a disk has any. An order counts only until the first
    /// write, so that a server that prefers the network then gets an image that can be configured.
    pub(super) fn boots_with_disks(&self) -> bool {
        let was_configured = self.had_node || self.record.had_node || self.record.awaits_node;
        // A Machine that was deleted and made again has lost its spent orders, so its server keeps its system.
        if was_configured { !self.spec.accepted || self.pending_erase_request().is_none() } else { self.spec.accepted }
    }
}

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) name: String,
    pub(super) selector: LabelSelector,
    pub(super) spec: Value,
}

impl From<&Value> for Pool {
    fn from(object: &Value) -> Self {
        let spec = object["spec"].clone();
        let selector = LabelSelector::from_object(&spec["selector"]).unwrap_or_else(|_| LabelSelector::nothing());
        Self { name: meta::name(object).to_owned(), selector, spec }
    }
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) address: Option<Ipv4Addr>,
    pub(super) macs: Vec<String>,
}

impl From<&Value> for Node {
    fn from(node: &Value) -> Self {
        let macs = meta::annotation(node, macs::ANNOTATION).unwrap_or_default().split(',');
        let addresses = tree::items(node, &["status", "addresses"]);
        Self {
            name: meta::name(node).to_owned(),
            address: addresses.iter().find_map(|it| it["address"].as_str()?.parse().ok()),
            macs: macs.take(64).filter(|mac| mac.len() == 17).map(str::to_owned).collect(),
        }
    }
}

/// The words of a step and of its Event.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Reason {
    pub(super) name: &'static str,
    pub(super) message: String,
}

/// Cuts the message, which may quote a stranger.
pub(super) fn reason(name: &'static str, message: impl AsRef<str>) -> Reason {
    Reason { name, message: printable(message.as_ref(), 1000) }
}

pub(super) fn printable(text: &str, length: usize) -> String {
    text.chars().take(length).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
