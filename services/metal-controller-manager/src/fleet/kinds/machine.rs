//! The kind Machine; see `machine.yaml`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Condition, Metadata};

#[derive(Clone, Debug)]
pub struct Machine {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

impl From<&Value> for Machine {
    fn from(object: &Value) -> Self {
        let spec = Spec::deserialize(&object["spec"]).ok();
        let status = object.get("status").map_or(Some(Status::default()), |status| Status::deserialize(status).ok());
        // Only another release's schema admits what fails here. Without a BMC, nothing is done to the server.
        let (spec, status) = spec.zip(status).unwrap_or_default();
        Self { metadata: object.into(), spec, status }
    }
}

impl Machine {
    pub fn step(&self) -> Option<Step> {
        self.status.last_operation.as_ref().map(|operation| operation.step)
    }

    /// The operation that has not ended.
    pub fn operation(&self) -> Option<&Operation> {
        self.status
            .last_operation
            .as_ref()
            .filter(|it| !matches!(it.step, Step::Succeeded | Step::Cancelled | Step::Failed))
    }

    /// Tells whether `spec.power` is why it may be down.
    pub fn is_excused(&self) -> bool {
        self.operation().is_some_and(|it| it.cause == Cause::Request || self.spec.power == PowerPolicy::Off)
    }

    pub fn wakes_on_lan(&self) -> bool {
        self.spec.bmc.as_ref().is_some_and(|bmc| bmc.url.starts_with("wol:"))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Spec {
    pub macs: Vec<String>,
    pub uuid: Option<String>,
    pub bmc: Option<Bmc>,
    pub power: PowerPolicy,
    pub paused: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Bmc {
    pub url: String,
    pub secret_ref: Option<SecretRef>,
    pub fingerprint: String,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct SecretRef {
    pub name: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub enum PowerPolicy {
    #[default]
    Auto,
    On,
    Off,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub phase: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    pub control_plane: bool,
    pub hardware: Hardware,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub power: Option<PowerStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_operation: Option<Operation>,
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Hardware {
    pub architecture: String,
    pub cpu: String,
    pub memory: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PowerStatus {
    pub state: String,
    pub read_time: String,
    pub contradicted: bool,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub struct Operation {
    pub cause: Cause,
    pub step: Step,
    pub since: String,
    pub attempts: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub enum Cause {
    Repair,
    Request,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub enum Step {
    ShuttingDown,
    PoweringOff,
    Fenced,
    PoweringOn,
    Succeeded,
    Cancelled,
    Failed,
}
