//! Machines and MachinePools as the autoscaler caches them. Both are computed from the types of [`metal_api`] once per
//! change, so that the planner does not have to parse anything.

use std::time::Duration;

use api_types::{Condition, Object, ObjectMeta, Resource, impl_object};
use apimachinery::duration;
use apimachinery::selector::LabelSelector;
use metal_api::{AutoscalerStatus, Cause, MACHINE_POOLS, Machine, MachinePool, PowerPolicy, ProvisioningStep};
use serde::Deserialize;

use super::RecordedNode;
use crate::fleet::reason::{Reason, reason};

#[derive(Deserialize)]
#[serde(from = "Machine")]
pub struct CachedMachine {
    /// The Machine without `status.lastNode`, its inventory and its annotations.
    pub object: Machine,
    /// The parsed `status.lastNode`, which records the Node of a Machine that the autoscaler powers off (puts to
    /// sleep). The record is kept until the Machine has a new Node that offers the same resources.
    pub last_node: Option<RecordedNode>,
}

impl Object for CachedMachine {
    const RESOURCE: Resource<'static> = Machine::RESOURCE;

    fn metadata(&self) -> &ObjectMeta {
        &self.object.metadata
    }
}

impl From<Machine> for CachedMachine {
    fn from(mut object: Machine) -> Self {
        object.metadata.annotations.clear();
        object.status.inventory = None;
        let last_node = object.status.last_node.take();
        let last_node = last_node.and_then(|record| RecordedNode::parse(&object.metadata.name, record));
        Self { object, last_node }
    }
}

impl CachedMachine {
    pub fn name(&self) -> &str {
        &self.object.metadata.name
    }

    /// Returns true if the condition of this type is True.
    pub fn has_condition(&self, kind: &str) -> bool {
        Condition::find(&self.object.status.fleet.conditions, kind).is_some_and(Condition::is_true)
    }

    /// Returns `status.autoscaler`.
    pub fn status(&self) -> Option<&AutoscalerStatus> {
        self.object.status.autoscaler.as_ref()
    }

    /// Returns true if `status.autoscaler.reason` has this value.
    pub fn has_reason(&self, reason: &str) -> bool {
        self.status().is_some_and(|status| status.reason == reason)
    }

    /// Checks that the fleet controller would power the server on if the autoscaler requested it.
    pub fn check_can_wake(&self) -> Result<(), Reason> {
        let machine = &self.object;
        if machine.spec.paused {
            return Err(reason("Paused", "spec.paused is set"));
        }
        if machine.spec.power == PowerPolicy::Off {
            return Err(reason("PowerPolicy", "spec.power is Off"));
        }
        if machine.active_operation().is_some_and(|operation| operation.cause != Cause::Sleep) {
            return Err(reason("NotReady", "it is in the middle of a power cycle"));
        }
        if machine.provisioning_step() == Some(ProvisioningStep::Failed) {
            return Err(reason("CannotWake", "its provisioning has failed"));
        }
        // The condition PowerControl confirms that the BMC works. A server that is woken by Wake-on-LAN does not need
        // that condition.
        let required: &[&str] =
            if machine.uses_wake_on_lan() { &["Identified"] } else { &["Identified", "PowerControl"] };
        match required.iter().find(|condition| !self.has_condition(condition)) {
            Some(condition) => Err(reason("CannotWake", format!("its condition {condition} is not true"))),
            None => Ok(()),
        }
    }
}

#[derive(Deserialize)]
#[serde(from = "MachinePool")]
pub struct Pool {
    pub metadata: ObjectMeta,
    selector: LabelSelector,
    /// How long a Machine must be unneeded before it is put to sleep. `None` if the pool does not autoscale.
    pub sleep_after: Option<Duration>,
    pub min_on: usize,
    pub max_on: usize,
}

impl_object!(Pool, MACHINE_POOLS);

impl Pool {
    pub fn selects(&self, machine: &Machine) -> bool {
        self.selector.matches_by(|key| machine.metadata.label(key))
    }
}

impl From<MachinePool> for Pool {
    fn from(MachinePool { metadata, spec, .. }: MachinePool) -> Self {
        Self {
            metadata,
            selector: spec.selector.compile().unwrap_or_else(|_| LabelSelector::nothing()),
            sleep_after: spec.sleep_after.and_then(|text| duration::parse(&text).ok()),
            min_on: spec.min_on.unwrap_or(0),
            max_on: spec.max_on.unwrap_or(usize::MAX),
        }
    }
}
