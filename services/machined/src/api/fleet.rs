//! The RPC Fleet, which summarizes each Machine object of the cluster in one row for `cortenctl`.
//!
//! machined reads the objects with its own identity, so that roles without rights in Kubernetes can see the summary.

use api_types::Condition;
use client::{ListParams, nulls};
use machine_api::v1::{FleetMachine, FleetResponse};
use metal_api::{MACHINES, MachineStatus, ProvisioningStep};
use tonic::Status;

use super::{Running, api_client, api_status};
use crate::identity::lifecycle::Lifecycle;
use crate::machine::Machine;

const PAGE_SIZE: u32 = 200;
/// A condition that is false for one of these reasons is not a problem. It merely reflects how the owner has configured
/// the Machine.
const EXPECTED_REASONS: [&str; 2] = ["NoBMC", "WakeOnLAN"];
/// With these reasons, provisioning or the autoscaler reports a failure that the owner must fix. The step `Failed`
/// counts as a failure with any reason.
const FAILURE_REASONS: [&str; 3] = ["EraseRefused", "ScaleDownFailed", "WakeTimedOut"];

pub(super) async fn call(machine: &Machine, running: &Running) -> Result<FleetResponse, Status> {
    // Machine objects that remain from before the feature was switched off would be out of date.
    if !running.config.cluster.machines_enabled {
        return Err(Status::failed_precondition("Machine objects are switched off: set cluster.machines.enabled"));
    }
    let client = api_client(machine, running)?;
    let mut machines = Vec::new();
    let mut params = ListParams { limit: PAGE_SIZE, ..ListParams::default() };
    loop {
        let page = client.list(MACHINES, None, &params).await.map_err(api_status)?;
        for item in &page.items {
            let object = nulls::from_value(item)
                .map_err(|error| Status::internal(format!("cannot decode a Machine: {error}")))?;
            machines.push(summary(&object));
        }
        if page.continue_token.is_empty() {
            return Ok(FleetResponse { machines });
        }
        params.continue_token = page.continue_token;
    }
}

fn summary(machine: &metal_api::Machine) -> FleetMachine {
    let fleet = &machine.status.fleet;
    let activities = activities(&machine.status);
    let operations: Vec<&str> = activities.iter().map(|activity| activity.description.as_str()).collect();
    let url = machine.spec.bmc.as_ref().map_or("", |bmc| &bmc.url);
    // In these phases the machine is not expected to be ready, so its Ready condition is ignored.
    let should_run = !matches!(fleet.phase.as_str(), "Asleep" | "Available" | "Discovered" | "Installing");
    let conditions = fleet.conditions.iter().filter(|condition| should_run || condition.kind != "Ready");
    let mut problems: Vec<String> = conditions.filter_map(problem).collect();
    let mut failures: Vec<String> = activities.iter().filter_map(|activity| activity.failure.clone()).collect();
    // A condition may already report the same failure.
    failures.retain(|failure| !problems.contains(failure));
    problems.extend(failures);
    if machine.spec.accepted && lacks_boot_server(&machine.status) {
        problems.push(
            "no control plane serves network boot; check cluster.machines.netboot and cortenctl health".to_owned(),
        );
    }
    if let Some(error) = &machine.decode_error {
        problems.push(format!("this release cannot read the Machine: {error}"));
    }
    FleetMachine {
        name: machine.metadata.name.clone(),
        phase: fleet.phase.clone(),
        power: fleet.power.as_ref().map(|power| power.state.clone()).unwrap_or_default(),
        pool: fleet.pool.clone().unwrap_or_default(),
        // A BMC URL with credentials or a query is invalid. The summary hides it, since it may contain a real password.
        bmc: if url.contains(['@', '?']) { "(invalid)" } else { url }.to_owned(),
        last_operation: operations.join("; "),
        problems,
        is_sleeping: Lifecycle::of(machine) == Lifecycle::Sleeping,
    }
}

/// Returns true for an Available Machine that has never had a Node and has no provisioning status, which suggests that
/// no network boot server is running. The CPU count comes from the Node, so it is empty if there never was one.
fn lacks_boot_server(status: &MachineStatus) -> bool {
    status.fleet.phase == "Available" && status.provisioning.is_none() && status.fleet.hardware.cpu.is_empty()
}

/// Something that a controller is doing with a Machine.
struct Activity {
    description: String,
    /// The controller's message, if it reports a failure.
    failure: Option<String>,
}

impl Activity {
    /// Describes the reason and the message that a controller has reported. Returns `None` if it is doing nothing.
    fn reported(controller: &str, reason: &str, message: &str, has_failed_step: bool) -> Option<Activity> {
        // `Joined` means that provisioning has finished.
        if matches!(reason, "" | "Joined") {
            return None;
        }
        let has_failed = has_failed_step || FAILURE_REASONS.contains(&reason);
        // The message of a failure is shown among the problems, so the description does not repeat it.
        let detail = if has_failed || message.is_empty() { String::new() } else { format!(" ({message})") };
        let failure = if has_failed { Some(message.to_owned()) } else { None };
        Some(Activity { description: format!("{controller}: {reason}{detail}"), failure })
    }
}

/// Describes what power control, provisioning and the autoscaler are doing with a Machine.
fn activities(status: &MachineStatus) -> Vec<Activity> {
    let power = status.fleet.last_operation.as_ref().map(|operation| Activity {
        description: format!("{:?}: {:?}", operation.cause, operation.step),
        failure: None,
    });
    let provisioning = status.provisioning.as_ref().and_then(|provisioning| {
        let has_failed_step = provisioning.step == ProvisioningStep::Failed;
        Activity::reported("Provisioning", &provisioning.reason, &provisioning.message, has_failed_step)
    });
    let autoscaler = status.autoscaler.as_ref().and_then(|autoscaler| {
        // The autoscaler has no steps.
        let has_failed_step = false;
        Activity::reported("Autoscaler", &autoscaler.reason, &autoscaler.message, has_failed_step)
    });
    [power, provisioning, autoscaler].into_iter().flatten().collect()
}

/// Returns the message of a condition that reports a problem, or its reason if it has no message.
fn problem(condition: &Condition) -> Option<String> {
    let Condition { kind, status, reason, message, .. } = condition;
    // Blocked is the only condition for which True is the bad status.
    let is_bad = if kind == "Blocked" {
        status == "True"
    } else {
        status == "False" && !EXPECTED_REASONS.contains(&reason.as_str())
    };
    if !is_bad {
        return None;
    }
    let text = if message.is_empty() { reason } else { message };
    Some(text.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn summary_of(machine: &serde_json::Value) -> FleetMachine {
        summary(&nulls::from_value(machine).unwrap())
    }

    #[test]
    fn a_machine_from_a_later_release_is_a_problem() {
        let found = summary_of(&json!({"spec": {"power": "Hibernate"}}));
        assert!(found.problems.concat().contains("Hibernate"), "{found:?}");
    }

    #[test]
    fn only_unexpected_conditions_are_problems() {
        for (kind, status, reason, is_problem) in [
            ("Ready", "True", "Ready", false),
            ("PowerControl", "False", "NoBMC", false),
            ("PowerControl", "False", "Unauthorized", true),
            ("Blocked", "False", "NothingDue", false),
            ("Blocked", "True", "Quorum", true),
            ("Blocked", "True", "NoBMC", true),
        ] {
            let found =
                problem(&serde_json::from_value(json!({"type": kind, "status": status, "reason": reason})).unwrap());
            assert_eq!(found.as_deref(), is_problem.then_some(reason), "{kind} {reason}");
        }
    }

    #[test]
    fn a_sleeping_machine_need_not_be_ready() {
        // `Fenced` stands for any phase in which a false Ready condition is reported.
        for (phase, problem_count) in [("Asleep", 0), ("Fenced", 1)] {
            let status = json!({"phase": phase, "conditions": [{"type": "Ready", "status": "False"}]});
            assert_eq!(summary_of(&json!({"status": status})).problems.len(), problem_count);
        }
    }

    #[test]
    fn provisioning_and_the_autoscaler_give_their_reasons() {
        // Each row has a section of the status with its step and reason, then the expected `last_operation` and
        // `problems`. The message is always "why". `NotFound` and `MinOn` stand for any reason that is not a failure.
        for (section, step, reason, operation, problems) in [
            ("provisioning", "Booting", "NotFound", "Provisioning: NotFound (why)", ""),
            ("provisioning", "Failed", "NoDisk", "Provisioning: NoDisk", "why"),
            ("provisioning", "Provisioned", "Joined", "", ""),
            ("autoscaler", "", "MinOn", "Autoscaler: MinOn (why)", ""),
            ("autoscaler", "", "WakeTimedOut", "Autoscaler: WakeTimedOut", "why"),
        ] {
            let found = summary_of(&json!({"status": {section: {"step": step, "reason": reason, "message": "why"}}}));
            assert_eq!((found.last_operation.as_str(), found.problems.concat().as_str()), (operation, problems));
        }
    }

    #[test]
    fn an_accepted_machine_needs_network_boot_unless_it_had_a_node() {
        // Only a Machine that has had a Node has a CPU count.
        for (accepted, cpu, problem_count) in [(true, "", 1), (false, "", 0), (true, "8", 0)] {
            let status = json!({"phase": "Available", "hardware": {"cpu": cpu}});
            assert_eq!(
                summary_of(&json!({"spec": {"accepted": accepted}, "status": status})).problems.len(),
                problem_count
            );
        }
    }

    #[test]
    fn a_new_machine_is_blank_and_shows_no_password() {
        let found = summary_of(&json!({"spec": {"bmc": {"url": "ipmi://admin:secret@bmc"}}}));
        assert_eq!(found, FleetMachine { bmc: "(invalid)".into(), ..FleetMachine::default() });
    }
}
