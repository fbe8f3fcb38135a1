//! The kind Machine, which represents one physical server.
//!
//! Three controllers write its status, each with a merge patch that contains only its own fields:
//!
//! | writer | fields | module |
//! |---|---|---|
//! | the fleet controller of metal-controller-manager | phase, power, conditions and others | [`fleet`] |
//! | the autoscaler of metal-controller-manager | `autoscaler`, `lastNode` | [`autoscaler`] |
//! | the provisioning controller of machined | `provisioning`, `inventory` | [`provisioning`] |
//!
//! [`MachineStatus`] is not `Serialize` on purpose, so that no controller can send the fields of another one.

pub(crate) mod autoscaler;
pub(crate) mod fleet;
pub(crate) mod provisioning;
pub(crate) mod spec;

use api_types::{CustomResource, ObjectMeta, PrinterColumn, impl_object};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use self::autoscaler::{AutoscalerStatus, LastNode};
use self::fleet::{Cause, FleetStatus, Operation, OperationStep};
use self::provisioning::{Inventory, ProvisioningStatus, ProvisioningStep};
use self::spec::{MachineSpec, PowerPolicy};
use crate::{MACHINES, RawObject, decode_part};

/// A Machine represents one physical server. It has the same name as the server's Node, and continues to exist when
/// that Node is deleted.
#[derive(Clone, Debug, Default, PartialEq, JsonSchema)]
pub struct Machine {
    pub metadata: ObjectMeta,
    /// Identifies the server, and configures how it is installed and how its power is controlled.
    #[serde(default)]
    #[schemars(extend("x-default" = {}))]
    pub spec: MachineSpec,
    /// The state that the controllers have observed, and the progress of their work.
    #[serde(default)]
    pub status: MachineStatus,
    /// Set if the object has a value that this release does not understand, such as a step that a later release added.
    ///
    /// Such a Machine reads as paused, not accepted, without a BMC and without a request to erase a disk. It keeps its
    /// MAC addresses, its UUID and its `controlPlane` flag, because the checks for duplicate identities and for quorum
    /// need them when they decide about other Machines.
    #[schemars(skip)]
    pub decode_error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct MachineStatus {
    #[serde(flatten)]
    pub fleet: FleetStatus,
    /// The progress of provisioning, from the first network boot until the Node registers. Each step is recorded here
    /// before it is carried out.
    pub provisioning: Option<ProvisioningStatus>,
    /// The hardware that the server last reported while it was in maintenance mode.
    pub inventory: Option<Inventory>,
    /// The autoscaler's decision and its reason. This field is set only if the Machine's MachinePool has sleepAfter.
    pub autoscaler: Option<AutoscalerStatus>,
    /// A record of the Node from before the autoscaler powered the server off. The autoscaler uses it to decide which
    /// pods would fit on the server, until the next Node offers the same resources.
    pub last_node: Option<LastNode>,
}

impl_object!(Machine, MACHINES);

impl CustomResource for Machine {
    const PRINTER_COLUMNS: &[PrinterColumn] = &[
        PrinterColumn::string("Phase", ".status.phase"),
        PrinterColumn::boolean("Accepted", ".spec.accepted"),
        PrinterColumn::string("Ready", r#".status.conditions[?(@.type=="Ready")].status"#),
        PrinterColumn::string("Power", ".status.power.state"),
        PrinterColumn::string("Pool", ".status.pool"),
        PrinterColumn::string("Identity", r#".status.conditions[?(@.type=="Identified")].reason"#),
        PrinterColumn::string("BMC", r#".status.conditions[?(@.type=="PowerControl")].reason"#),
        PrinterColumn::string("Blocked", r#".status.conditions[?(@.type=="Blocked")].reason"#),
        PrinterColumn::string("Autoscaler", ".status.autoscaler.reason"),
        PrinterColumn::AGE,
        PrinterColumn::string("Reason", r#".status.conditions[?(@.type=="Ready")].reason"#).wide(),
        PrinterColumn::string("Cause", ".status.lastOperation.cause").wide(),
        PrinterColumn::string("Step", ".status.lastOperation.step").wide(),
        PrinterColumn::string("URL", ".spec.bmc.url").wide(),
    ];
}

impl<'de> Deserialize<'de> for Machine {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let RawObject { metadata, spec, status } = RawObject::deserialize(deserializer)?;
        let error = match (decode_part(&spec), decode_part(&status)) {
            (Ok(spec), Ok(status)) => return Ok(Machine { metadata, spec, status, decode_error: None }),
            (Err(error), _) => format!("spec: {error}"),
            (_, Err(error)) => format!("status: {error}"),
        };
        Ok(Machine { metadata, spec: paused_spec(&spec), status: partial_status(&status), decode_error: Some(error) })
    }
}

/// Builds the fallback spec for a Machine that cannot be decoded. The fallback identifies the server, but allows no
/// action.
fn paused_spec(spec: &Value) -> MachineSpec {
    MachineSpec {
        paused: true,
        macs: decode_part(&spec["macs"]).unwrap_or_default(),
        uuid: decode_part(&spec["uuid"]).unwrap_or_default(),
        ..MachineSpec::default()
    }
}

/// Returns the parts of a status that can be decoded. `controlPlane` is kept even if the fleet controller's other
/// fields cannot be decoded.
fn partial_status(status: &Value) -> MachineStatus {
    let only_control_plane_flag =
        || FleetStatus { control_plane: status["controlPlane"] == true, ..FleetStatus::default() };
    MachineStatus {
        fleet: decode_part(status).unwrap_or_else(|_| only_control_plane_flag()),
        provisioning: decode_part(&status["provisioning"]).unwrap_or_default(),
        inventory: decode_part(&status["inventory"]).unwrap_or_default(),
        autoscaler: decode_part(&status["autoscaler"]).unwrap_or_default(),
        last_node: decode_part(&status["lastNode"]).unwrap_or_default(),
    }
}

impl Machine {
    /// Returns the power operation that is in progress.
    pub fn active_operation(&self) -> Option<&Operation> {
        self.status.fleet.last_operation.as_ref().filter(|operation| !operation.step.is_final())
    }

    /// Returns the step of the last power operation, even if that operation has ended.
    pub fn operation_step(&self) -> Option<OperationStep> {
        self.status.fleet.last_operation.as_ref().map(|operation| operation.step)
    }

    /// Returns the cause of the last power operation, even if that operation has ended.
    pub fn operation_cause(&self) -> Option<Cause> {
        self.status.fleet.last_operation.as_ref().map(|operation| operation.cause)
    }

    /// Returns true during an operation that takes the server down on purpose, rather than to repair it. A repair also
    /// counts as planned once `spec.power` is Off, because the server is then meant to stay off.
    pub fn is_planned_outage(&self) -> bool {
        let wants_off = self.spec.power == PowerPolicy::Off;
        self.active_operation().is_some_and(|operation| operation.cause != Cause::Repair || wants_off)
    }

    pub fn is_being_repaired(&self) -> bool {
        self.active_operation().is_some() && !self.is_planned_outage()
    }

    /// Returns true while the server is being powered on at the end of its sleep.
    pub fn is_waking(&self) -> bool {
        self.operation_cause() == Some(Cause::Sleep) && self.operation_step() == Some(OperationStep::PoweringOn)
    }

    /// Returns true if the autoscaler has drained the Node and wants the server to be off.
    pub fn should_sleep(&self) -> bool {
        self.status.autoscaler.as_ref().is_some_and(|autoscaler| autoscaler.sleep)
    }

    /// Returns true if the autoscaler has ended the server's sleep and is waiting for its Node. `status.lastNode` is
    /// the sign that the server has slept.
    pub fn should_wake(&self) -> bool {
        !self.should_sleep() && self.status.last_node.is_some()
    }

    pub fn provisioning_step(&self) -> Option<ProvisioningStep> {
        self.status.provisioning.as_ref().map(|provisioning| provisioning.step)
    }

    /// Returns true from the time that the server is expected to boot from the network until its Node has joined.
    pub fn is_provisioning(&self) -> bool {
        use ProvisioningStep::{Booting, Installing, Joining};
        matches!(self.provisioning_step(), Some(Booting | Installing | Joining))
    }

    /// Returns true if `spec.erase` has a value that has not been used yet. Each value is valid only once. The result
    /// is false while `status.provisioning` is absent, because the used values are listed there.
    pub fn has_pending_erase_request(&self) -> bool {
        self.status.provisioning.as_ref().is_some_and(|status| status.pending_erase_request(&self.spec).is_some())
    }

    /// Returns true if the server has no real BMC. Wake-on-LAN can power it on, but can neither power it off nor report
    /// its power state.
    pub fn uses_wake_on_lan(&self) -> bool {
        self.spec.bmc.as_ref().is_some_and(|bmc| bmc.url.starts_with("wol:"))
    }
}
