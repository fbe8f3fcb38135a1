//! The kind Machine; see `machine.yaml`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Condition, Metadata};

#[derive(Clone, Debug)]
pub struct Machine {
    pub metadata: Metadata,
    pub spec: Spec,
    /// The fields that this controller writes.
    pub status: Status,
    /// `status.autoscaler.sleep`.
    pub should_sleep: bool,
    /// The autoscaler has ended its sleep, and waits for its Node.
    pub should_wake: bool,
    pub provisioning: Option<Provisioning>,
}

impl From<&Value> for Machine {
    fn from(object: &Value) -> Self {
        let spec = Spec::deserialize(&object["spec"]).ok();
        let status = object.get("status").map_or(Some(Status::default()), |status| Status::deserialize(status).ok());
        // Only another release's schema admits what fails here. Without a BMC, nothing is done to the server.
        let (spec, status) = spec.zip(status).unwrap_or_default();
        let should_sleep = object["status"]["autoscaler"]["sleep"] == true;
        let should_wake = !should_sleep && object["status"]["lastNode"].is_object();
        let provisioning = Provisioning::deserialize(&object["status"]["provisioning"]).ok();
        Self { metadata: object.into(), spec, status, should_sleep, should_wake, provisioning }
    }
}

impl Machine {
    pub fn step(&self) -> Option<OperationStep> {
        self.status.last_operation.as_ref().map(|operation| operation.step)
    }

    /// The operation that has not ended.
    pub fn operation(&self) -> Option<&Operation> {
        self.status.last_operation.as_ref().filter(|it| {
            !matches!(it.step, OperationStep::Succeeded | OperationStep::Cancelled | OperationStep::Failed)
        })
    }

    /// Of the last operation, even if that has ended.
    pub fn cause(&self) -> Option<Cause> {
        self.status.last_operation.as_ref().map(|operation| operation.cause)
    }

    pub fn stage(&self) -> Option<ProvisioningStep> {
        self.provisioning.as_ref().map(|provisioning| provisioning.step)
    }

    pub fn is_provisioning(&self) -> bool {
        matches!(
            self.stage(),
            Some(ProvisioningStep::Booting | ProvisioningStep::Installing | ProvisioningStep::Joining)
        )
    }

    /// An order that is used up may stay in the spec.
    pub fn is_to_be_erased(&self) -> bool {
        self.spec
            .erase
            .as_ref()
            .zip(self.provisioning.as_ref())
            .is_some_and(|(order, it)| !it.used_erase_requests.contains(order))
    }

    pub fn is_waking(&self) -> bool {
        (self.cause(), self.step()) == (Some(Cause::Sleep), Some(OperationStep::PoweringOn))
    }

    /// Tells whether it may be down on purpose.
    pub fn is_planned_outage(&self) -> bool {
        self.operation().is_some_and(|it| it.cause != Cause::Repair || self.spec.power == PowerPolicy::Off)
    }

    pub fn wakes_on_lan(&self) -> bool {
        self.spec.bmc.as_ref().is_some_and(|bmc| bmc.url.starts_with("wol:"))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Spec {
    pub accepted: bool,
    pub erase: Option<String>,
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

/// It is written as a merge patch, in which null removes a field.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub phase: String,
    pub node_name: Option<String>,
    pub pool: Option<String>,
    pub control_plane: bool,
    pub hardware: Hardware,
    pub power: Option<PowerStatus>,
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
    pub step: OperationStep,
    pub since: String,
    pub attempts: u32,
    pub erase: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub enum Cause {
    Repair,
    Request,
    Sleep,
    Install,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub enum OperationStep {
    ShuttingDown,
    PoweringOff,
    Fenced,
    Asleep,
    PoweringOn,
    Succeeded,
    Cancelled,
    Failed,
}

/// `status.provisioning`, which machined writes.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Provisioning {
    pub step: ProvisioningStep,
    pub message: String,
    #[serde(rename = "spentOrders")]
    pub used_erase_requests: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub enum ProvisioningStep {
    #[default]
    Discovered,
    Booting,
    Installing,
    Joining,
    Provisioned,
    Failed,
}
