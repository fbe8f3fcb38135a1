//! The cached forms of Machines, MachinePools and Nodes for provisioning, which installs servers that boot from the
//! network. [`MachineView`] and [`Pool`] are computed from the types of [`metal_api`], and keep only the fields that
//! provisioning reads. This file also has the [`Reason`] that provisioning records on a Machine.

use std::net::Ipv4Addr;

use api_types::{ObjectMeta, impl_object};
use apimachinery::selector::LabelSelector;
use client::resource::NODES;
use metal_api::{MACHINE_POOLS, MACHINES, Machine, MachinePool, MachinePoolSpec, MachineSpec, ProvisioningStatus};
use serde::Deserialize;

use crate::subsystems::services::macs;

/// The most NICs that are read from one Node or one server.
pub(super) const MAX_NICS: usize = 64;
/// The length of a MAC address in the form `02:00:00:00:00:01`.
pub(super) const MAC_LENGTH: usize = 17;
const MAX_MESSAGE_CHARS: usize = 1000;

/// The parts of a Machine on which provisioning bases its decisions.
///
/// A Machine that this release cannot decode reads as paused and not accepted, so its server is left alone. The Machine
/// keeps its MAC addresses, which prevents the server from being discovered again.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(from = "Machine")]
pub(super) struct MachineView {
    /// The metadata without the annotations.
    pub(super) metadata: ObjectMeta,
    pub(super) spec: MachineSpec,
    /// The Machine's `status.provisioning`.
    pub(super) status: ProvisioningStatus,
    /// The MAC addresses of all NICs in `status.inventory`. An administrator may have listed only one in the spec.
    pub(super) inventory_macs: Vec<String>,
    pub(super) is_control_plane: bool,
    /// True if the server has had a Node, according to the status fields that the fleet controller and the autoscaler
    /// write. Unlike `status.had_node`, which provisioning writes, this also covers the time before network boot was
    /// enabled.
    pub(super) others_saw_node: bool,
}

impl_object!(MachineView, MACHINES);

impl From<Machine> for MachineView {
    fn from(Machine { mut metadata, spec, status, .. }: Machine) -> Self {
        metadata.annotations.clear();
        Self {
            metadata,
            spec,
            status: status.provisioning.unwrap_or_default(),
            inventory_macs: status.inventory.unwrap_or_default().nics.into_iter().map(|nic| nic.mac).collect(),
            is_control_plane: status.fleet.control_plane,
            // The fleet controller copies `hardware` from the Node, so it is empty if there has never been a Node.
            others_saw_node: !status.fleet.hardware.architecture.is_empty() || status.last_node.is_some(),
        }
    }
}

impl MachineView {
    /// Returns true if `self` and `other` are the same Machine, and agree in every field that provisioning reads to
    /// make a decision.
    pub(super) fn is_equivalent_to(&self, other: &Self) -> bool {
        let Self { metadata, spec, status, inventory_macs, is_control_plane, others_saw_node } = other;
        self.metadata.uid == metadata.uid
            && self.metadata.labels == metadata.labels
            && self.spec == *spec
            && self.status == *status
            && self.inventory_macs == *inventory_macs
            && self.is_control_plane == *is_control_plane
            && self.others_saw_node == *others_saw_node
    }

    /// Returns `spec.erase`, the request to erase the server and install it again. Each value is valid only once, so
    /// the result is `None` if the status lists the value as used.
    pub(super) fn pending_erase_request(&self) -> Option<&String> {
        self.status.pending_erase_request(&self.spec)
    }

    pub(super) fn has_had_node(&self) -> bool {
        self.others_saw_node || self.status.had_node
    }

    /// Returns true if the Machine's join token must stay valid. The token is needed even after a failed attempt to
    /// send the configuration, because the server may have stored the token anyway.
    pub(super) fn needs_token(&self) -> bool {
        self.spec.accepted && self.status.awaits_node
    }

    /// Returns true if the server should boot the regular image, which mounts any Corten data on its disks. Otherwise
    /// it gets the maintenance image, which mounts nothing.
    ///
    /// A server that is to be erased gets the maintenance image only while its erase request (`spec.erase`) is pending.
    /// The request is marked as used just before the disk is written, so the next network boot gets the regular image.
    /// Only the regular image accepts a configuration.
    pub(super) fn boots_regular_image(&self) -> bool {
        // `awaits_node` means that the server is installed and may have received its configuration.
        let may_hold_configuration = self.has_had_node() || self.status.awaits_node;
        if may_hold_configuration {
            let is_to_be_erased = self.spec.accepted && self.pending_erase_request().is_some();
            !is_to_be_erased
        } else {
            // A new server gets the regular image once its Machine is accepted. `spec.erase` is ignored here: a Machine
            // that was deleted and created again has lost its list of used requests, and an old request must not keep
            // the server from starting its installed system.
            self.spec.accepted
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(from = "MachinePool")]
pub(super) struct Pool {
    pub(super) metadata: ObjectMeta,
    selector: LabelSelector,
    pub(super) spec: MachinePoolSpec,
    /// Set if this release cannot decode the spec. No Machine of the pool is installed then.
    pub(super) decode_error: Option<String>,
}

impl_object!(Pool, MACHINE_POOLS);

impl From<MachinePool> for Pool {
    fn from(MachinePool { metadata, spec, decode_error, .. }: MachinePool) -> Self {
        let selector = spec.selector.compile().unwrap_or_else(|_| LabelSelector::nothing());
        Self { metadata, selector, spec, decode_error }
    }
}

impl Pool {
    pub(super) fn selects(&self, machine: &MachineView) -> bool {
        self.selector.matches_by(|key| machine.metadata.label(key))
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(from = "NodeObject")]
pub(super) struct Node {
    /// Has only the name, the UID and the resource version.
    pub(super) metadata: ObjectMeta,
    /// The first IPv4 address in the Node's status.
    pub(super) address: Option<Ipv4Addr>,
    pub(super) macs: Vec<String>,
}

impl_object!(Node, NODES);

/// The fields of a Node from which [`Node`] is computed.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeObject {
    metadata: ObjectMeta,
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    addresses: Vec<NodeAddress>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeAddress {
    address: String,
}

impl From<NodeObject> for Node {
    fn from(NodeObject { metadata, status }: NodeObject) -> Self {
        let macs = metadata.annotation(macs::ANNOTATION).unwrap_or_default().split(',').take(MAX_NICS);
        Self {
            address: status.addresses.iter().find_map(|entry| entry.address.parse().ok()),
            macs: macs.filter(|mac| mac.len() == MAC_LENGTH).map(str::to_owned).collect(),
            metadata: ObjectMeta {
                uid: metadata.uid,
                resource_version: metadata.resource_version,
                ..ObjectMeta::named(metadata.name)
            },
        }
    }
}

/// The reason and the message for `status.provisioning` and its Event. It also serves as the error of a failed step.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Reason {
    /// One word in CamelCase.
    pub(super) name: &'static str,
    pub(super) message: String,
}

/// Builds a [`Reason`]. The message is sanitized, because it may quote a server that nobody has authenticated.
pub(super) fn reason(name: &'static str, message: impl AsRef<str>) -> Reason {
    Reason { name, message: sanitize(message.as_ref(), MAX_MESSAGE_CHARS) }
}

/// Truncates a text, and replaces its control characters with spaces.
pub(super) fn sanitize(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_fields_that_are_read_exist() {
        controller_testing::schemas::assert_fields_exist::<super::Node>();
    }
}
