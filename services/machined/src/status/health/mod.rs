//! The machine's health checks, with one file for each area. A check gives a verdict: a status with its reason. A check
//! that covers several things, such as services, gives a separate verdict for each. The thing that such a verdict is
//! about is called its subject.
//!
//! A check only observes, and must work while the things that it looks at are down.

mod bgp;
mod capacity;
mod certificates;
pub(crate) mod clock;
mod destinations;
mod disk;
mod drill;
mod encryption;
mod fallback;
mod firewall;
mod images;
mod kubernetes;
mod last_error;
mod layers;
mod manifests;
mod membership;
mod mirror;
mod netboot;
mod rules;
mod services;
mod settings;
mod snapshots;
mod store;
mod subnets;
pub(crate) mod trial;
mod trust;
mod upgrade;
mod virtual_ip;
mod volumes;

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use machine_api::v1::HealthCheck;
pub(crate) use machine_api::v1::HealthStatus as Status;

use crate::config::Running;
use crate::machine::Machine;

/// Kept short, because a user is waiting at a terminal.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The name of the check of the machine's services.
pub(crate) const SERVICES: &str = "services";
/// The name of the check of the driver layers, which add drivers to the system image.
pub(crate) const LAYERS: &str = "layers";
/// The subject that the check `node` reports if the Node's only problem is that the administrator has not installed a
/// CNI plugin yet.
pub(crate) const CNI: &str = "cni";

/// One verdict of a check. A check with several subjects yields one `Check` for each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Check {
    pub(crate) name: &'static str,
    /// The service or other item that the verdict is about; `None` if the verdict applies to the whole check.
    pub(crate) subject: Option<String>,
    pub(crate) status: Status,
    pub(crate) reason: String,
}

impl Check {
    /// Identifies the check and its subject across boots and versions.
    pub(crate) fn key(&self) -> String {
        self.subject.as_ref().map_or_else(|| self.name.to_owned(), |subject| format!("{}/{subject}", self.name))
    }
}

/// A status with its reason.
type Verdict = (Status, String);
/// The verdicts of one check, each with its subject.
type Findings = Vec<(Option<String>, Verdict)>;

/// Runs all checks that apply to the machine, concurrently.
pub(crate) async fn check(machine: &Machine, running: &Running) -> Vec<Check> {
    let checks: Vec<(&'static str, BoxFuture<Findings>)> = vec![
        (SERVICES, Box::pin(services::check(machine, running))),
        ("drill", without_subjects(drill::check(running))),
        ("subnets", without_subjects(subnets::check(machine, running))),
        ("trust", without_subjects(trust::check(machine))),
        ("clock", without_subjects(clock::check(machine))),
        ("certificates", without_subjects(certificates::leaves(running))),
        ("authorities", without_subjects(certificates::authorities(running))),
        ("disk-space", without_subjects(disk::space(machine))),
        ("disk-latency", without_subjects(disk::latency(machine))),
        ("mirror", without_subjects(mirror::check(machine))),
        ("membership", without_subjects(membership::check(machine, running))),
        ("store", without_subjects(store::check(machine, running))),
        ("capacity", without_subjects(capacity::check(machine, running))),
        ("encryption", without_subjects(encryption::check(machine, running))),
        ("kube-apiserver", without_subjects(kubernetes::api_server(machine, running))),
        ("fallback", without_subjects(fallback::check(machine))),
        ("upgrade", without_subjects(upgrade::check(machine))),
        ("node", Box::pin(kubernetes::node(machine, running))),
        ("rules", without_subjects(rules::check(machine))),
        ("firewall", without_subjects(firewall::check(machine, running))),
        ("machine-settings", without_subjects(settings::check(machine))),
        (LAYERS, Box::pin(layers::check(machine, running))),
        ("images", without_subjects(images::check(machine))),
        ("virtual-ip", without_subjects(virtual_ip::check(machine))),
        ("bgp", without_subjects(bgp::check(machine, running))),
        ("netboot", without_subjects(netboot::check(machine, running))),
        ("snapshots", without_subjects(snapshots::check(machine))),
        ("volumes", without_subjects(volumes::check(machine, running))),
        ("destinations", without_subjects(destinations::check(machine))),
        ("manifests", without_subjects(manifests::check(machine))),
    ];
    let with_timeout = checks.into_iter().map(|(name, check)| async move {
        let timed_out = |_| vec![(None, (Status::Failed, format!("no answer within {} s", TIMEOUT.as_secs())))];
        let findings = tokio::time::timeout(TIMEOUT, check).await.unwrap_or_else(timed_out);
        findings.into_iter().map(move |(subject, (status, reason))| Check { name, subject, status, reason })
    });
    join_all(with_timeout).await.into_iter().flatten().collect()
}

/// Adapts a check that has no subjects.
fn without_subjects<'a>(check: impl Future<Output = Option<Verdict>> + Send + 'a) -> BoxFuture<'a, Findings> {
    Box::pin(check.map(|verdict| verdict.into_iter().map(|verdict| (None, verdict)).collect()))
}

/// Merges the verdicts of each check into one line. The verdicts of a check must be adjacent in `checks`.
pub(crate) fn report(checks: &[Check]) -> Vec<HealthCheck> {
    let line = |same: &[Check]| {
        let (status, reason) = worst(same.iter().map(|check| (check.status, check.reason.clone())), "");
        HealthCheck { name: same[0].name.to_owned(), status: status.into(), reason }
    };
    checks.chunk_by(|one, next| one.name == next.name).map(line).collect()
}

/// Combines problems into one verdict with the worst status and all reasons. If there are no problems, the verdict is
/// OK with `ok_reason`.
fn worst(problems: impl IntoIterator<Item = Verdict>, ok_reason: impl Into<String>) -> Verdict {
    let (statuses, reasons): (Vec<Status>, Vec<String>) = problems.into_iter().unzip();
    match statuses.into_iter().max() {
        Some(status) => (status, reasons.join("; ")),
        None => (Status::Ok, ok_reason.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdicts_of_a_check_share_a_line() {
        let checks = [(SERVICES, Status::Failed, "a"), (SERVICES, Status::Warning, "b"), ("node", Status::Ok, "c")];
        let checks = checks.map(|(name, status, text)| Check { name, subject: None, status, reason: text.into() });
        let lines: Vec<_> = report(&checks).into_iter().map(|line| (line.status(), line.reason)).collect();
        assert_eq!(lines, [(Status::Failed, "a; b".to_owned()), (Status::Ok, "c".to_owned())]);
    }
}
