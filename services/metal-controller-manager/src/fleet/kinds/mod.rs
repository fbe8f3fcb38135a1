//! The objects as the plan reads them. The schemas beside this file describe the fields.

pub mod definitions;
mod machine;
mod node;
mod pool;

use apimachinery::{Map, meta};
use client::Resource;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use machine::{
    Cause, Hardware, Machine, Operation, OperationStep, PowerPolicy, PowerStatus, ProvisioningStep, Status,
};
pub use node::{Health, Node, SHUTDOWN, TaintOwner, out_of_service};
pub use pool::{Pool, PoolStatus, Repair};

const GROUP: &str = "metal.corten.dev";
pub const MACHINES: Resource = Resource::new(GROUP, "v1", "machines", "Machine", false);
pub const POOLS: Resource = Resource::new(GROUP, "v1", "machinepools", "MachinePool", false);

#[derive(Clone, Debug, Default)]
pub struct Metadata {
    pub name: String,
    pub uid: String,
    pub version: String,
    pub labels: Option<Map>,
}

impl From<&Value> for Metadata {
    fn from(object: &Value) -> Self {
        Self {
            name: meta::name(object).to_owned(),
            uid: meta::uid(object).to_owned(),
            version: meta::resource_version(object).to_owned(),
            labels: meta::labels(object).cloned(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: String,
    pub message: String,
    pub last_transition_time: String,
}

/// The words of a condition or an Event.
#[derive(Clone, Debug, PartialEq)]
pub struct Reason {
    pub name: &'static str,
    pub message: String,
}

pub fn reason(name: &'static str, message: impl Into<String>) -> Reason {
    Reason { name, message: message.into() }
}
