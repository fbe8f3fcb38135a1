//! Fleet: the cluster's Machine objects in brief, also for roles that have no rights in Kubernetes.

use apimachinery::tree::{items, str_at};
use machine_api::v1::{FleetMachine, FleetResponse};
use serde_json::Value;
use tonic::Status;

use super::{Running, api_client, api_status};
use crate::machine::Machine;

const MACHINES: &str = "/apis/metal.corten.dev/v1/machines";
/// Reasons of conditions that only repeat the owner's choice.
const CHOSEN: [&str; 2] = ["NoBMC", "WakeOnLAN"];

pub(super) async fn call(machine: &Machine, running: &Running) -> Result<FleetResponse, Status> {
    let client = api_client(machine, running)?;
    // Objects that remain from earlier would tell of the past.
    if !running.config.cluster.machines_enabled {
        return Err(Status::failed_precondition("the cluster keeps no Machines: set cluster.machines.enabled"));
    }
    let (mut machines, mut token) = (Vec::new(), String::new());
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
    let operation = ["cause", "step"].map(|field| str_at(machine, &["status", "lastOperation", field]));
    let url = text(&["spec", "bmc", "url"]);
    let should_run = !matches!(str_at(machine, &["status", "phase"]), "Asleep" | "Available");
    let conditions = items(machine, &["status", "conditions"]).iter().filter(|it| should_run || it["type"] != "Ready");
    FleetMachine {
        name: text(&["metadata", "name"]),
        phase: text(&["status", "phase"]),
        power: text(&["status", "power", "state"]),
        pool: text(&["status", "pool"]),
        // Such a URL is never used, but it may hold a real password.
        bmc: if url.contains(['@', '?']) { "(invalid)".to_owned() } else { url },
        last_operation: if operation[0].is_empty() { String::new() } else { operation.join(": ") },
        problems: conditions.filter_map(problem).collect(),
    }
}

fn problem(condition: &Value) -> Option<String> {
    let [kind, status, reason, message] =
        ["type", "status", "reason", "message"].map(|field| str_at(condition, &[field]));
    let is_bad = if kind == "Blocked" { status == "True" } else { status == "False" && !CHOSEN.contains(&reason) };
    is_bad.then(|| if message.is_empty() { reason } else { message }.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_faults_are_problems() {
        for (kind, status, reason, is_fault) in [
            ("Ready", "True", "Ready", false),
            ("PowerControl", "False", "NoBMC", false),
            ("PowerControl", "False", "Unauthorized", true),
            ("Blocked", "False", "NothingDue", false),
            ("Blocked", "True", "Quorum", true),
            ("Blocked", "True", "NoBMC", true),
        ] {
            let found = problem(&json!({"type": kind, "status": status, "reason": reason}));
            assert_eq!(found.as_deref(), is_fault.then_some(reason), "{kind} {reason}");
        }
    }

    #[test]
    fn a_sleeping_machine_need_not_be_ready() {
        for (phase, problems) in [("Asleep", 0), ("Fenced", 1)] {
            let status = json!({"phase": phase, "conditions": [{"type": "Ready", "status": "False"}]});
            assert_eq!(summary(&json!({"status": status})).problems.len(), problems);
        }
    }

    #[test]
    fn a_new_machine_is_blank_and_shows_no_password() {
        let found = summary(&json!({"spec": {"bmc": {"url": "ipmi://admin:secret@bmc"}}}));
        assert_eq!(found, FleetMachine { bmc: "(invalid)".into(), ..FleetMachine::default() });
    }
}
