//! What matters of a Node. It writes much of this itself, so texts are checked or cut, and its times are not used.

use std::net::IpAddr;

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use super::Hardware;
use crate::nodes::role;

/// machined lists the permanent addresses of the network cards here.
const MACS: &str = "corten.dev/macs";
/// machined shuts a worker down when this annotation is its boot ID.
pub const SHUTDOWN: &str = "metal.corten.dev/shutdown";
/// The autoscaler's taint.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Tells our taint from an administrator's.
const FENCED: &str = "fenced";

/// Only NoExecute makes pods terminate, and only terminating pods are deleted by force.
pub fn out_of_service() -> Value {
    json!({"key": OUT_OF_SERVICE, "value": FENCED, "effect": "NoExecute"})
}

#[derive(Clone, Debug)]
pub struct Node {
    pub name: String,
    pub version: String,
    pub health: Health,
    pub taint: Option<TaintOwner>,
    pub is_cordoned: bool,
    pub is_to_be_deleted: bool,
    pub boot_id: String,
    pub is_shutdown_requested: bool,
    /// The kubelet's last word before the power goes.
    pub is_shutting_down: bool,
    pub is_control_plane: bool,
    pub address: Option<IpAddr>,
    pub macs: Vec<String>,
    pub uuid: Option<String>,
    pub hardware: Hardware,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Health {
    Ready,
    /// The kubelet says so itself, so the server has power.
    NotReady,
    Unknown,
}

/// Whose out-of-service taint it is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TaintOwner {
    Ours,
    Foreign,
}

impl TaintOwner {
    pub fn read(taint: &Value) -> Option<Self> {
        (taint["key"] == OUT_OF_SERVICE).then(|| if taint["value"] == FENCED { Self::Ours } else { Self::Foreign })
    }
}

impl From<&Value> for Node {
    fn from(node: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().chars().take(40).collect::<String>();
        let status = &node["status"];
        let capacity = |resource: &str| text(&status["capacity"][resource]);
        let macs = meta::annotation(node, MACS).unwrap_or_default().split(',').take(64);
        let internal = tree::items(node, &["status", "addresses"]).iter().find(|it| it["type"] == "InternalIP");
        let uuid = text(&status["nodeInfo"]["systemUUID"]).to_lowercase();
        let boot_id = text(&status["nodeInfo"]["bootID"]);
        let ready = meta::condition(node, "Ready");
        let taints = tree::items(node, &["spec", "taints"]);
        Self {
            name: meta::name(node).to_owned(),
            version: meta::resource_version(node).to_owned(),
            health: match ready.and_then(|ready| ready["status"].as_str()) {
                Some("True") => Health::Ready,
                Some("Unknown") => Health::Unknown,
                _ => Health::NotReady,
            },
            taint: taints.iter().find_map(TaintOwner::read),
            is_to_be_deleted: taints.iter().any(|taint| taint["key"] == TO_BE_DELETED),
            is_shutdown_requested: meta::annotation(node, SHUTDOWN) == Some(boot_id.as_str()),
            boot_id,
            is_shutting_down: ready.is_some_and(|it| tree::str_at(it, &["message"]).contains("node is shutting down")),
            is_cordoned: tree::bool_at(node, &["spec", "unschedulable"]),
            is_control_plane: meta::label(node, role::LABEL).is_some(),
            address: internal.and_then(|it| it["address"].as_str()?.parse().ok()),
            macs: macs.filter(|mac| is_hex(mac, ':', &[2; 6])).map(str::to_owned).collect(),
            // Without SMBIOS the kubelet reports the machine ID, which has no dashes and names only an installation.
            uuid: is_hex(&uuid, '-', &[8, 4, 4, 4, 12]).then_some(uuid),
            hardware: Hardware {
                architecture: text(&status["nodeInfo"]["architecture"]),
                cpu: capacity("cpu"),
                memory: capacity("memory"),
            },
        }
    }
}

fn is_hex(text: &str, separator: char, lengths: &[usize]) -> bool {
    text.split(separator).map(str::len).eq(lengths.iter().copied())
        && text.chars().all(|c| c == separator || matches!(c, '0'..='9' | 'a'..='f'))
}
