//! The health check `destinations`, which lists the configured outside servers that keep failing. See
//! [`daemon::destination`] for the source of its data.
//!
//! A failure is only a warning, because somebody else's server must not roll back an upgrade. For the same reason the
//! check only reads files on tmpfs: a check that times out counts as failed.

use daemon::destination::{self, Failing};
use node_services::SERVICES;

use super::{Status, Verdict, worst};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let mut failures = Vec::new();
    for spec in SERVICES.iter().filter(|spec| !machine.is_switched_off(spec)) {
        let found = destination::read(&machine.paths.at(destination::path(spec.name)));
        failures.extend(found.into_iter().map(|failing| (spec.name, failing)));
    }
    Some(evaluate(&failures, linux::clock::since_boot().as_secs()))
}

/// Judges the failures, each with the name of its service. `now` is in seconds since boot.
fn evaluate(failures: &[(&str, Failing)], now: u64) -> Verdict {
    let warnings = failures.iter().filter(|(_, failing)| failing.is_persistent(now)).map(|(service, failing)| {
        let Failing { server, reason, first, .. } = failing;
        let minutes = now.saturating_sub(*first) / 60;
        (Status::Warning, format!("{server} has been failing for {minutes} min in {service}: {reason}"))
    });
    worst(warnings, "no external server keeps failing")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_persistent_failure_is_only_a_warning() {
        let failing =
            Failing { server: "http://l.a.svc".into(), reason: "503".into(), attempts: 9, first: 5, latest: 30 };
        let failures = [("telemetry", failing)];
        assert_eq!(evaluate(&failures, 30), (Status::Ok, "no external server keeps failing".to_owned()));
        let reason = "http://l.a.svc has been failing for 2 min in telemetry: 503".to_owned();
        assert_eq!(evaluate(&failures, 130), (Status::Warning, reason));
    }
}
