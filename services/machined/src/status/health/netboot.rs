//! The health check `netboot`, which reads the status file of the network boot server on a control-plane machine. It
//! only ever warns, since the cluster runs without that server.

use machine_config::Role;
use netboot_api::{CLIENTS_FILE, STATUS_FILE};

use super::{Status, Verdict};
use crate::config::Running;
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    if running.config.cluster.netboot.is_none() || running.config.role == Role::Worker {
        return None;
    }
    let json = tokio::fs::read(machine.paths.at(STATUS_FILE)).await.unwrap_or_default();
    Some(evaluate(&json, machine.paths.at(CLIENTS_FILE).exists()))
}

/// `has_clients` is true if the file that lists the machines to boot exists.
fn evaluate(json: &[u8], has_clients: bool) -> Verdict {
    match serde_json::from_slice(json).map(|status: netboot_api::Status| status.error) {
        Err(_) => (Status::Warning, "netboot has not started".to_owned()),
        Ok(Some(error)) => (Status::Warning, format!("cannot serve: {error}")),
        Ok(None) => (Status::Ok, if has_clients { "serving" } else { "standing by" }.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_servers_own_problems_warn() {
        for (json, has_clients, status, reason) in [
            ("", true, Status::Warning, "netboot has not started"),
            (r#"{"error": "no link"}"#, false, Status::Warning, "cannot serve: no link"),
            (r#"{"clients": {"unknown": {"error": "BIOS"}}}"#, true, Status::Ok, "serving"),
            ("{}", false, Status::Ok, "standing by"),
        ] {
            assert_eq!(evaluate(json.as_bytes(), has_clients), (status, reason.to_owned()));
        }
    }
}
