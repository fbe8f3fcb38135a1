//! A Node as the fleet controller caches it.
//!
//! A node writes most of these fields itself, and may be compromised. Its strings are therefore validated or truncated,
//! and its timestamps are never used.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_types::{Condition, ObjectMeta, impl_object};
use client::resource::NODES;
use component_helpers::taints::Taint;
use metal_api::Hardware;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::nodes::role;

/// machined lists the permanent MAC addresses of the server's NICs in this annotation, separated by commas.
const MACS_ANNOTATION: &str = "corten.dev/macs";
/// machined shuts a worker down when this annotation equals the ID of the current boot.
pub const SHUTDOWN_ANNOTATION: &str = "metal.corten.dev/shutdown";
/// The key of the taint that the autoscaler adds to a Node which it drains.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// The value that distinguishes this controller's out-of-service taint from an administrator's.
const FENCED: &str = "fenced";
/// The number of digits in each group of a MAC address.
const MAC_GROUPS: [usize; 6] = [2; 6];
/// The number of digits in each group of a UUID.
const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];
const MAX_MACS: usize = 64;
/// The length at which strings are truncated. A UUID, which has 36 characters, must fit.
const MAX_STRING_CHARS: usize = 40;

/// Returns the taint for the Node of a server that is confirmed to be off.
///
/// The effect must be NoExecute, which makes the pods terminate. Kubernetes force-deletes the pods of an out-of-service
/// Node only once they are terminating.
pub fn out_of_service_taint() -> Value {
    json!({"key": OUT_OF_SERVICE, "value": FENCED, "effect": "NoExecute"})
}

#[derive(Clone, Debug, Deserialize)]
#[serde(from = "NodeObject")]
pub struct Node {
    /// Has only the name, the UID and the resource version.
    pub metadata: ObjectMeta,
    pub health: Health,
    /// All taints as JSON, so that a patch of the list keeps the fields that this release does not know.
    pub taints: Vec<Value>,
    /// Set if the Node has an out-of-service taint.
    pub out_of_service: Option<TaintOwner>,
    pub is_cordoned: bool,
    /// True if the autoscaler has tainted the Node in order to drain it.
    pub is_to_be_deleted: bool,
    pub boot_id: String,
    /// True if [`SHUTDOWN_ANNOTATION`] names the current boot.
    pub is_shutdown_requested: bool,
    /// True if the kubelet has reported a graceful shutdown, which is its last report before the power goes off.
    pub is_shutting_down: bool,
    pub is_control_plane: bool,
    /// The first InternalIP address.
    pub address: Option<IpAddr>,
    pub macs: Vec<String>,
    /// The SMBIOS UUID, in lower case.
    pub uuid: Option<String>,
    pub hardware: Hardware,
}

impl_object!(Node, NODES);

/// The status of a Node's Ready condition.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Health {
    Ready,
    /// The kubelet itself has reported that it is not ready, so the server had power at that time. A Node without a
    /// valid Ready condition also gets this value.
    NotReady,
    /// The kubelet has stopped reporting.
    Unknown,
}

/// Tells who added an out-of-service taint.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TaintOwner {
    Ours,
    Foreign,
}

impl TaintOwner {
    /// Returns `None` for a taint other than out-of-service.
    pub fn of(taint: &Value) -> Option<Self> {
        let taint = Taint::read(taint);
        if taint.key != OUT_OF_SERVICE {
            return None;
        }
        Some(if taint.value == FENCED { Self::Ours } else { Self::Foreign })
    }
}

/// The fields of a Node from which [`Node`] is computed.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeObject {
    metadata: ObjectMeta,
    spec: NodeSpec,
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    taints: Vec<Value>,
    unschedulable: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeStatus {
    addresses: Vec<NodeAddress>,
    capacity: BTreeMap<String, String>,
    conditions: Vec<Condition>,
    node_info: NodeSystemInfo,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeAddress {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSystemInfo {
    architecture: String,
    #[serde(rename = "bootID")]
    boot_id: String,
    #[serde(rename = "systemUUID")]
    system_uuid: String,
}

impl From<NodeObject> for Node {
    fn from(NodeObject { metadata, spec, status }: NodeObject) -> Self {
        let capacity = |resource: &str| truncate(status.capacity.get(resource).map_or("", String::as_str));
        let macs = metadata.annotation(MACS_ANNOTATION).unwrap_or_default().split(',').take(MAX_MACS);
        let internal_ip = status.addresses.iter().find(|address| address.kind == "InternalIP");
        let uuid = truncate(&status.node_info.system_uuid).to_lowercase();
        let boot_id = truncate(&status.node_info.boot_id);
        let ready = Condition::find(&status.conditions, "Ready");
        Self {
            health: match ready.map(|ready| ready.status.as_str()) {
                Some("True") => Health::Ready,
                Some("Unknown") => Health::Unknown,
                _ => Health::NotReady,
            },
            out_of_service: spec.taints.iter().find_map(TaintOwner::of),
            is_to_be_deleted: spec.taints.iter().any(|taint| Taint::read(taint).key == TO_BE_DELETED),
            taints: spec.taints,
            is_cordoned: spec.unschedulable,
            is_shutdown_requested: metadata.annotation(SHUTDOWN_ANNOTATION) == Some(boot_id.as_str()),
            boot_id,
            is_shutting_down: ready.is_some_and(|ready| ready.message.contains("node is shutting down")),
            is_control_plane: metadata.label(role::LABEL).is_some(),
            address: internal_ip.and_then(|internal| internal.address.parse().ok()),
            macs: macs.filter(|mac| is_hex_groups(mac, ':', &MAC_GROUPS)).map(str::to_owned).collect(),
            // Without SMBIOS, the kubelet reports the machine ID instead. A machine ID identifies an installation
            // rather than the hardware, and is rejected here because it has no dashes.
            uuid: if is_hex_groups(&uuid, '-', &UUID_GROUPS) { Some(uuid) } else { None },
            hardware: Hardware {
                architecture: truncate(&status.node_info.architecture),
                cpu: capacity("cpu"),
                memory: capacity("memory"),
            },
            metadata: ObjectMeta {
                uid: metadata.uid,
                resource_version: metadata.resource_version,
                ..ObjectMeta::named(metadata.name)
            },
        }
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_STRING_CHARS).collect()
}

/// Tests whether `text` consists of groups of lower-case hexadecimal digits that have the given lengths.
fn is_hex_groups(text: &str, separator: char, lengths: &[usize]) -> bool {
    text.split(separator).map(str::len).eq(lengths.iter().copied())
        && text.chars().all(|c| c == separator || matches!(c, '0'..='9' | 'a'..='f'))
}
