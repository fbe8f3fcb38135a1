//! Maintains the Node condition `CertificatesExpiring`, so that monitoring can see expiring certificates without access
//! to the machine API.

use std::sync::Arc;

use client::resource::NODES;
use client::{Client, Patch};
use daemon::backoff::Backoff;
use machine_api::v1::HealthStatus as Status;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{CHECK_INTERVAL, FIRST_CHECK, Running};
use crate::identity::certificates::{authorities, evaluate_authorities, evaluate_leaves};
use crate::machine::Machine;

const TYPE: &str = "CertificatesExpiring";
/// The kubelet's kubeconfig. Every machine has one, and it permits writing the status of the machine's own Node.
pub(super) const KUBECONFIG: &str = "/etc/kubernetes/kubelet.conf";

/// Keeps the condition up to date, writing only when it changes.
pub(crate) async fn run(machine: Arc<Machine>, mut running: watch::Receiver<Arc<Running>>) {
    let mut backoff = Backoff::new(FIRST_CHECK, CHECK_INTERVAL);
    let mut time = machine.time.subscribe();
    tokio::time::sleep(FIRST_CHECK).await;
    loop {
        let current = running.borrow_and_update().clone();
        // `steps` counts how often the clock has jumped. A jump can change whether a certificate is about to expire.
        let steps = time.borrow().steps;
        let reported = report(&machine, &current).await;
        let is_reported = reported.inspect_err(|error| tracing::info!("cannot report {TYPE} yet: {error}")).is_ok();
        tokio::select! {
            changed = running.changed() => if changed.is_err() { return },
            _ = async { time.wait_for(|time| time.steps != steps).await.map(drop) } => {}
            () = backoff.wait_after(is_reported) => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

async fn report(machine: &Machine, running: &Running) -> Result<(), client::Error> {
    let api = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG))?;
    let name = &running.node.hostname;
    let node = api.get(NODES, None, name).await?;
    let now = pki::now();
    let verdicts = [evaluate_leaves(&running.leaves(), now), evaluate_authorities(&authorities(&running.config), now)];
    if let Some(condition) = plan(&node, verdicts, &apimachinery::time::now_rfc3339()) {
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        api.patch(NODES, None, name, Some("status"), &patch).await?;
    }
    Ok(())
}

/// Builds the condition, or returns `None` if the Node already has it. `verdicts` holds the status and message for the
/// leaf certificates, followed by those for the CAs.
fn plan(node: &Value, verdicts: [(Status, String); 2], now: &str) -> Option<Value> {
    let (status, reason, message) = match verdicts {
        [(Status::Ok, message), (Status::Ok, _)] => ("False", "CertificatesValid", message),
        [(Status::Ok, _), (_, message)] => ("True", "AuthorityExpiring", message),
        [(_, message), _] => ("True", "RenewalFailing", message),
    };
    let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
    let old = conditions.find(|old| old["type"] == TYPE && old["status"] == status);
    if old.is_some_and(|old| old["message"] == message) {
        return None;
    }
    let since = old.and_then(|old| old["lastTransitionTime"].as_str()).unwrap_or(now);
    Some(json!({
        "type": TYPE, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": since,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_are_written() {
        let old = json!({"type": TYPE, "status": "False", "message": "a", "lastTransitionTime": "then"});
        let node = json!({"status": {"conditions": [old]}});
        // Columns: the status and the message for the leaf certificates, the status of the CAs, and `expected`.
        // `expected` has the new condition's status, reason, message and transition time, or is null for no write.
        for (leaves, message, authorities, expected) in [
            (Status::Ok, "a", Status::Ok, Value::Null),
            (Status::Ok, "b", Status::Ok, json!(["False", "CertificatesValid", "b", "then"])),
            (Status::Ok, "a", Status::Warning, json!(["True", "AuthorityExpiring", "ca", "now"])),
            (Status::Warning, "b", Status::Warning, json!(["True", "RenewalFailing", "b", "now"])),
        ] {
            let new = plan(&node, [(leaves, message.into()), (authorities, "ca".into())], "now");
            let new = new.map(|c| json!([c["status"], c["reason"], c["message"], c["lastTransitionTime"]]));
            assert_eq!(new.unwrap_or_default(), expected);
        }
    }
}
