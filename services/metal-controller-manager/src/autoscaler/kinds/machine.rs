//! Machines and pools with the autoscaler's fields; the schemas are in [`crate::fleet::kinds`].

use std::time::Duration;

use apimachinery::duration;
use apimachinery::selector::LabelSelector;
use serde::Deserialize;
use serde_json::Value;

use super::LastNode;
use crate::fleet::kinds::{Cause, Machine, Metadata, PowerPolicy, ProvisioningStep, Reason, reason};

pub struct CachedMachine {
    pub machine: Machine,
    pub status: Option<Status>,
    /// Present from the order to sleep until the Node is whole again.
    pub last_node: Option<LastNode>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Status {
    pub reason: String,
    pub message: String,
}

impl From<&Value> for CachedMachine {
    fn from(object: &Value) -> Self {
        let machine = Machine::from(object);
        let last_node = LastNode::read(&machine.metadata.name, &object["status"]["lastNode"]);
        Self { machine, status: Status::deserialize(&object["status"]["autoscaler"]).ok(), last_node }
    }
}

impl CachedMachine {
    pub fn name(&self) -> &str {
        &self.machine.metadata.name
    }

    pub fn is(&self, condition: &str) -> bool {
        self.machine.status.conditions.iter().any(|it| it.kind == condition && it.status == "True")
    }

    pub fn says(&self, reason: &str) -> bool {
        self.status.as_ref().is_some_and(|status| status.reason == reason)
    }

    /// Tells why an order to wake would not be followed.
    pub fn can_wake(&self) -> Result<(), Reason> {
        let machine = &self.machine;
        if machine.spec.paused {
            return Err(reason("Paused", "spec.paused is set"));
        }
        if machine.spec.power == PowerPolicy::Off {
            return Err(reason("PowerPolicy", "spec.power is Off"));
        }
        if machine.operation().is_some_and(|it| it.cause != Cause::Sleep) {
            return Err(reason("NotReady", "it is in the middle of a power cycle"));
        }
        if machine.stage() == Some(ProvisioningStep::Failed) {
            return Err(reason("CannotWake", "its provisioning has failed"));
        }
        let needed = if machine.wakes_on_lan() { &["Identified"][..] } else { &["Identified", "PowerControl"] };
        match needed.iter().find(|condition| !self.is(condition)) {
            Some(condition) => Err(reason("CannotWake", format!("its condition {condition} is not true"))),
            None => Ok(()),
        }
    }
}

pub struct Pool {
    pub metadata: Metadata,
    pub selector: LabelSelector,
    pub sleep_after: Option<Duration>,
    pub min_on: usize,
    pub max_on: usize,
}

impl From<&Value> for Pool {
    fn from(object: &Value) -> Self {
        let spec = &object["spec"];
        Self {
            metadata: object.into(),
            selector: LabelSelector::from_object(&spec["selector"]).unwrap_or_else(|_| LabelSelector::nothing()),
            sleep_after: spec["sleepAfter"].as_str().and_then(|text| duration::parse(text).ok()),
            min_on: usize::deserialize(&spec["minOn"]).unwrap_or(0),
            max_on: usize::deserialize(&spec["maxOn"]).unwrap_or(usize::MAX),
        }
    }
}
