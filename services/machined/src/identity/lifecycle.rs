//! Tells from a Machine object whether the autoscaler has powered the worker off, or provisioning has just installed
//! it. In both cases the worker has no Node, and the Join RPC must decide who may take the node name.

use client::Client;
use controller::Api;
use jiff::Timestamp;
use metal_api::{Cause, Machine, OperationStep, ProvisioningStep};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    /// There is no Machine, or it says nothing about who may use the name.
    #[default]
    Ordinary,
    /// The autoscaler has powered the worker off, or is doing so, and its Node is not back yet.
    Sleeping,
    /// Provisioning has configured a new installation at this time, so the keys of earlier installations are gone.
    Installed(Timestamp),
}

impl Lifecycle {
    pub(crate) async fn get(api: &Client, name: &str) -> Result<Self, client::Error> {
        let machine = Api::<Machine>::new(api).get("", name).await?;
        Ok(machine.as_ref().map_or(Self::Ordinary, Self::of))
    }

    pub(crate) fn of(machine: &Machine) -> Self {
        let status = &machine.status;
        if machine.metadata.is_terminating() {
            return Self::Ordinary;
        }
        if let Some(provisioning) = &status.provisioning
            && provisioning.step == ProvisioningStep::Joining
        {
            return provisioning.since.parse().map_or(Self::Ordinary, Self::Installed);
        }
        // Two fields show that a waking worker is still expected back, and both are checked because either can be lost.
        // Setting `spec.power` replaces `lastOperation`, and leaving the pool clears `autoscaler`.
        let autoscaler_reason = status.autoscaler.as_ref().map(|autoscaler| autoscaler.reason.as_str());
        let is_awaited = matches!(autoscaler_reason, Some("Waking" | "WakeTimedOut"))
            || (machine.operation_cause() == Some(Cause::Sleep)
                && !matches!(machine.operation_step(), Some(OperationStep::Succeeded | OperationStep::Cancelled)));
        let has_node = status.fleet.node_name.as_ref().is_some_and(|name| !name.is_empty());
        if machine.should_sleep() || (is_awaited && !has_node) { Self::Sleeping } else { Self::Ordinary }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Lifecycle::{Installed, Ordinary, Sleeping};
    use super::*;

    #[test]
    fn only_a_worker_that_the_autoscaler_powered_off_is_sleeping() {
        let operation = |cause: &str, step: &str| json!({"lastOperation": {"cause": cause, "step": step, "since": "", "attempts": 0}});
        let joining = json!({"step": "Joining", "since": "1970-01-01T00:00:00Z"});
        for (status, expected) in [
            (json!(null), Ordinary),
            (json!({"autoscaler": {"sleep": true}, "nodeName": "a"}), Sleeping),
            (json!({"autoscaler": {"reason": "WakeTimedOut"}}), Sleeping),
            (json!({"autoscaler": {"reason": "Waking"}, "nodeName": "a"}), Ordinary),
            (operation("Sleep", "PoweringOn"), Sleeping),
            (operation("Sleep", "Failed"), Sleeping),
            (operation("Sleep", "Succeeded"), Ordinary),
            (operation("Request", "Fenced"), Ordinary),
            (json!({"autoscaler": {"sleep": true}, "provisioning": joining}), Installed(Timestamp::UNIX_EPOCH)),
        ] {
            let mut machine: Machine = serde_json::from_value(json!({"status": status})).unwrap();
            assert_eq!(Lifecycle::of(&machine), expected, "{status}");
            // A Machine that is being deleted is ordinary, whatever its status says.
            machine.metadata.deletion_timestamp = Some(Timestamp::UNIX_EPOCH);
            assert_eq!(Lifecycle::of(&machine), Ordinary, "deleted: {status}");
        }
    }
}
