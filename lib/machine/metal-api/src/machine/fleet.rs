//! The fields of a Machine's status that the fleet controller writes: its Node, its power state and its power cycles.
//!
//! [`FleetStatus`] is sent whole as a merge patch. A field that is `None` must therefore be serialized as null, which
//! removes the stored value.

use api_types::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct FleetStatus {
    /// A summary of the state: Discovered, Available (without a Node), Installing, Running, Asleep (powered off by the
    /// autoscaler), Fenced or Failed.
    pub phase: String,
    /// The name of the Machine's Node, if that Node exists and runs on this hardware.
    pub node_name: Option<String>,
    /// The name of the MachinePool that selects the Machine.
    pub pool: Option<String>,
    /// True if the server counts toward the quorum of the control plane, even while it has no Node.
    pub control_plane: bool,
    /// The hardware that the Node last reported.
    pub hardware: Hardware,
    /// The power state that the BMC reports.
    pub power: Option<PowerStatus>,
    /// The current or most recent power cycle. Each step is recorded here before it is carried out.
    pub last_operation: Option<Operation>,
    /// The conditions Ready, Identified, PowerControl and Blocked. Blocked explains why a step is not carried out.
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default)]
pub struct Hardware {
    /// The CPU architecture, such as amd64.
    pub architecture: String,
    /// The number of logical CPUs.
    pub cpu: String,
    /// The amount of memory, as a Kubernetes quantity.
    pub memory: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct PowerStatus {
    /// The power state: On, Off, Changing or Unknown.
    pub state: String,
    /// The time at which the state was read. This field is updated when the state changes, and every ten minutes.
    #[schemars(extend("format" = "date-time"))]
    pub read_time: String,
    /// True if the BMC reported Off while the Node stayed Ready. The BMC is then not trusted until it reports On.
    pub contradicted: bool,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
pub struct Operation {
    /// The reason for the power cycle. Request means that spec.power was set to Off.
    pub cause: Cause,
    /// The step that the power cycle has reached.
    pub step: OperationStep,
    /// The time at which the step began.
    #[schemars(extend("format" = "date-time"))]
    pub since: String,
    /// The number of consecutive repairs.
    #[schemars(extend("format" = "int32"))]
    pub attempts: u32,
    /// For the cause Install, the value of spec.erase when the power cycle began. It is recorded so that each erase
    /// request powers the server off only once.
    pub erase: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub enum Cause {
    /// The Node has stayed unready for too long.
    Repair,
    /// An administrator has set `spec.power` to Off.
    Request,
    /// The autoscaler does not need the server.
    Sleep,
    /// The server must boot from the network to be installed.
    Install,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub enum OperationStep {
    /// The operating system is asked to shut down.
    ShuttingDown,
    /// The BMC is told to cut the power.
    PoweringOff,
    /// The server is confirmed to be off, so its pods and volumes may move to other nodes.
    Fenced,
    /// The server is off for the autoscaler, and its Node has been deleted.
    Asleep,
    /// The server is being started.
    PoweringOn,
    /// The server is running again.
    Succeeded,
    /// The power cycle was no longer needed.
    Cancelled,
    /// The server has not come back.
    Failed,
}

impl OperationStep {
    /// Returns true for the steps that end an operation.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Cancelled | Self::Failed)
    }
}
