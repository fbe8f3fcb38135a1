//! The RPC Fleet, which summarizes each Machine object of the cluster in one row for `cortenctl`.
//!
//! machined reads the objects with its own identity, so that roles without rights in Kubernetes can see the summary.

use apimachinery::tree::{items, str_at};
use machine_api::v1::{FleetMachine, FleetResponse};
use serde_json::Value;
use tonic::Status;

use super::{Running, api_client, api_status};
use crate::identity::lifecycle::Lifecycle;
use crate::machine::Machine;

const MACHINES: &str = "/apis/metal.corten.dev/v1/machines";
/// A condition that is false for one of these reasons is not a problem. It merely reflects how the owner has configured
/// the Machine.
const EXPECTED_REASONS: [&str; 2] = ["NoBMC", "WakeOnLAN"];
/// With these reasons, provisioning or the autoscaler reports a failure that the owner must fix. The step `Failed`
/// counts as a failure with any reason.
const FAILURE_REASONS: [&str; 3] = ["EraseRefused", "ScaleDownFailed", "WakeTimedOut"];

pub(super) async fn call(machine: &Machine, running: &Running) -> Result<FleetResponse, Status> {
    // Machine objects that remain from before the feature was switched off would be out of date.
    if !running.config.cluster.machines_enabled {
        return Err(Status::failed_precondition("the cluster keeps no Machines: set cluster.machines.enabled"));
    }
    let client = api_client(machine, running)?;
    let mut machines = Vec::new();
    let mut token = String::new();
    loop {
        let query = client::query_string(&[("limit", "200"), ("continue", &token)]);
        let page = client.get_raw(&format!("{MACHINES}{query}")).await.map_err(api_status)?;
        machines.extend(items(&page, &["items"]).iter().map(summary));
        token = str_at(&page, &["metadata", "continue"]).to_owned();
        if token.is_empty() {
            return Ok(FleetResponse { machines });
        }
    }
}

fn summary(machine: &Value) -> FleetMachine {
    let text = |path: &[&str]| str_at(machine, path).to_owned();
    let activities = activities(&machine["status"]);
    let operations: Vec<&str> = activities.iter().map(|activity| activity.description.as_str()).collect();
    let url = text(&["spec", "bmc", "url"]);
    // In these phases the machine is not expected to be ready, so its Ready condition is ignored.
    let should_run =
        !matches!(text(&["status", "phase"]).as_str(), "Asleep" | "Available" | "Discovered" | "Installing");
    let conditions =
        items(machine, &["status", "conditions"]).iter().filter(|condition| should_run || condition["type"] != "Ready");
    let mut problems: Vec<String> = conditions.filter_map(problem).collect();
    let mut failures: Vec<String> = activities.iter().filter_map(|activity| activity.failure.clone()).collect();
    failures.retain(|failure| !problems.contains(failure));
    problems.extend(failures);
    if machine["spec"]["accepted"] == true && is_unattended(&machine["status"]) {
        problems.push("no control plane serves network boot; see cluster.machines.netboot and their health".to_owned());
    }
    FleetMachine {
        name: text(&["metadata", "name"]),
        phase: text(&["status", "phase"]),
        power: text(&["status", "power", "state"]),
        pool: text(&["status", "pool"]),
        // A URL with credentials or a query is never used, but may contain a real password.
        bmc: if url.contains(['@', '?']) { "(invalid)".to_owned() } else { url },
        last_operation: operations.join("; "),
        problems,
        is_sleeping: Lifecycle::of(machine) == Lifecycle::Sleeping,
    }
}

/// Returns true for a Machine that has never had a Node, and that provisioning has not looked at. The CPU count comes
/// from the Node, so it is empty if there never was one.
fn is_unattended(status: &Value) -> bool {
    status["phase"] == "Available"
        && status["provisioning"].is_null()
        && str_at(status, &["hardware", "cpu"]).is_empty()
}

/// Something that a controller is doing with a Machine.
struct Activity {
    description: String,
    /// The controller's message, if it reports a failure.
    failure: Option<String>,
}

/// Describes what power control, provisioning and the autoscaler are doing with a Machine.
fn activities(status: &Value) -> Vec<Activity> {
    let mut activities = Vec::new();
    let cause = str_at(status, &["lastOperation", "cause"]);
    if !cause.is_empty() {
        let step = str_at(status, &["lastOperation", "step"]);
        activities.push(Activity { description: format!("{cause}: {step}"), failure: None });
    }
    for (title, field) in [("Provisioning", "provisioning"), ("Autoscaler", "autoscaler")] {
        let part = &status[field];
        let reason = str_at(part, &["reason"]);
        let message = str_at(part, &["message"]);
        if matches!(reason, "" | "Joined") {
            continue;
        }
        let has_failed = str_at(part, &["step"]) == "Failed" || FAILURE_REASONS.contains(&reason);
        let detail = if has_failed || message.is_empty() { String::new() } else { format!(" ({message})") };
        let failure = has_failed.then(|| message.to_owned());
        activities.push(Activity { description: format!("{title}: {reason}{detail}"), failure });
    }
    activities
}

/// Returns the message of a condition that reports a problem, or its reason if it has no message.
fn problem(condition: &Value) -> Option<String> {
    let kind = str_at(condition, &["type"]);
    let status = str_at(condition, &["status"]);
    let reason = str_at(condition, &["reason"]);
    let message = str_at(condition, &["message"]);
    // Blocked is the only condition for which True is the bad status.
    let is_bad =
        if kind == "Blocked" { status == "True" } else { status == "False" && !EXPECTED_REASONS.contains(&reason) };
    is_bad.then(|| if message.is_empty() { reason } else { message }.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
            let found = problem(&json!({"type": kind, "status": status, "reason": reason}));
            assert_eq!(found.as_deref(), is_problem.then_some(reason), "{kind} {reason}");
        }
    }

    #[test]
    fn a_sleeping_machine_need_not_be_ready() {
        for (phase, problem_count) in [("Asleep", 0), ("Fenced", 1)] {
            let status = json!({"phase": phase, "conditions": [{"type": "Ready", "status": "False"}]});
            assert_eq!(summary(&json!({"status": status})).problems.len(), problem_count);
        }
    }

    #[test]
    fn provisioning_and_the_autoscaler_give_their_reasons() {
        for (part, step, reason, operation, problems) in [
            ("provisioning", "Booting", "NotFound", "Provisioning: NotFound (why)", ""),
            ("provisioning", "Failed", "NoDisk", "Provisioning: NoDisk", "why"),
            ("provisioning", "Provisioned", "Joined", "", ""),
            ("autoscaler", "", "MinOn", "Autoscaler: MinOn (why)", ""),
            ("autoscaler", "", "WakeTimedOut", "Autoscaler: WakeTimedOut", "why"),
        ] {
            let found = summary(&json!({"status": {part: {"step": step, "reason": reason, "message": "why"}}}));
            assert_eq!((found.last_operation.as_str(), found.problems.concat().as_str()), (operation, problems));
        }
    }

    #[test]
    fn an_accepted_machine_needs_network_boot_unless_it_had_a_node() {
        for (accepted, cpu, problem_count) in [(true, "", 1), (false, "", 0), (true, "8", 0)] {
            let status = json!({"phase": "Available", "hardware": {"cpu": cpu}});
            assert_eq!(
                summary(&json!({"spec": {"accepted": accepted}, "status": status})).problems.len(),
                problem_count
            );
        }
    }

    #[test]
    fn a_new_machine_is_blank_and_shows_no_password() {
        let found = summary(&json!({"spec": {"bmc": {"url": "ipmi://admin:secret@bmc"}}}));
        assert_eq!(found, FleetMachine { bmc: "(invalid)".into(), ..FleetMachine::default() });
    }
}
