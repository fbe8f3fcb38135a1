//! The health check `bgp`, which looks at the sessions of `bgp-speaker`. It only ever warns, because a failed check
//! would roll back an upgrade just because a router is down.

use bgp_api::Session;

use super::{Status, Verdict, worst};
use crate::config::Running;
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    // The check is skipped if BGP is not configured.
    running.config.machine.network.bgp.as_ref()?;
    let with_routes = false;
    let json = crate::host::bgp::status(&machine.paths, with_routes).await;
    Some(match json.and_then(|json| Ok(serde_json::from_slice(&json)?)) {
        Ok(status) => evaluate(&status),
        Err(error) => (Status::Warning, error.to_string()),
    })
}

fn evaluate(status: &bgp_api::Status) -> Verdict {
    let waiting = status.waiting_for.iter().map(|what| format!("bgp-speaker waits for {what}"));
    let problems = waiting.chain(status.sessions.iter().filter_map(problem));
    worst(problems.map(|problem| (Status::Warning, problem)), "all sessions are established")
}

fn problem(session: &Session) -> Option<String> {
    let peer = &session.peer;
    if session.state != "Established" {
        return Some(format!("no session with {peer}: {}", session.last_error.as_deref().unwrap_or("connecting")));
    }
    // Some routers keep a BGP session up although its BFD session never came up.
    if let Some(state) = &session.bfd
        && state != "Up"
    {
        return Some(format!("BFD with {peer} is {state}"));
    }
    let reason = session.withheld.as_ref()?;
    Some(format!("{peer} does not get all routes: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_current_problems_cause_a_warning() {
        for (fields, expected) in [
            (r#""state": "Established", "bfd": "Up", "last_error": "old""#, None),
            (r#""state": "Idle", "last_error": "refused""#, Some("no session with r: refused")),
            (r#""state": "Established", "bfd": "Down""#, Some("BFD with r is Down")),
            (r#""state": "Established", "withheld": "no IPv6""#, Some("r does not get all routes: no IPv6")),
        ] {
            let session = serde_json::from_str(&format!(r#"{{"peer": "r", {fields}}}"#)).unwrap();
            assert_eq!(problem(&session).as_deref(), expected);
        }
    }
}
