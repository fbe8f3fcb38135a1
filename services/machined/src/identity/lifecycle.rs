//! Reads from a Machine object why its name has no Node: the worker may have been powered off by the autoscaler, or
//! newly installed by provisioning. The Join RPC uses this to decide who may take the name.

use apimachinery::tree::{bool_at, str_at};
use client::Client;
use jiff::Timestamp;
use metal_api::MACHINES;
use serde_json::Value;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    /// There is no Machine, or it says nothing about who may use the name.
    #[default]
    Ordinary,
    /// The autoscaler has powered the worker off, or is doing so, and its Node is not back yet.
    Sleeping,
    /// Provisioning has configured a new installation at this time, so all earlier keys are gone.
    Installed(Timestamp),
}

impl Lifecycle {
    pub(crate) async fn get(api: &Client, name: &str) -> Result<Self, client::Error> {
        match api.get(MACHINES, None, name).await {
            Err(error) if error.is_not_found() => Ok(Self::Ordinary),
            found => Ok(Self::of(&found?)),
        }
    }

    pub(crate) fn of(machine: &Value) -> Self {
        let text = |path: &[&str]| str_at(&machine["status"], path);
        if apimachinery::meta::deletion_timestamp(machine).is_some() {
            return Self::Ordinary;
        }
        if text(&["provisioning", "step"]) == "Joining" {
            return text(&["provisioning", "since"]).parse().map_or(Self::Ordinary, Self::Installed);
        }
        // Two fields show that a waking worker is still expected back, and both are checked because either can be lost.
        // Setting `spec.power` replaces `lastOperation`, and leaving the pool clears `autoscaler`.
        let is_awaited = matches!(text(&["autoscaler", "reason"]), "Waking" | "WakeTimedOut")
            || (text(&["lastOperation", "cause"]) == "Sleep"
                && !matches!(text(&["lastOperation", "step"]), "Succeeded" | "Cancelled"));
        if bool_at(machine, &["status", "autoscaler", "sleep"]) || (is_awaited && text(&["nodeName"]).is_empty()) {
            Self::Sleeping
        } else {
            Self::Ordinary
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Lifecycle::{Installed, Ordinary, Sleeping};
    use super::*;

    #[test]
    fn only_a_worker_that_the_autoscaler_powered_off_is_sleeping() {
        let operation = |cause: &str, step: &str| json!({"lastOperation": {"cause": cause, "step": step}});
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
            let mut machine = json!({"status": status});
            assert_eq!(Lifecycle::of(&machine), expected, "{status}");
            machine["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
            assert_eq!(Lifecycle::of(&machine), Ordinary, "deleted: {status}");
        }
    }
}
