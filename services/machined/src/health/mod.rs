//! The machine's health: one file per subject, whose checks each give a verdict with its reason.
//!
//! A check only observes, and must work while the things that it looks at are down.

mod certificates;
pub(crate) mod clock;
mod disk;
mod encryption;
mod kubernetes;
mod membership;
mod services;
mod snapshots;
mod store;
mod trust;
mod upgrade;
mod virtual_ip;

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
pub(crate) use machine_api::v1::HealthStatus as Status;

use crate::converge::Running;
use crate::machine::Machine;

/// Kept short, because a user is waiting at a terminal.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Check {
    pub(crate) name: &'static str,
    pub(crate) status: Status,
    pub(crate) reason: String,
}

/// A status with its reason.
type Verdict = (Status, String);

/// Runs all checks that apply to the machine, at once.
pub(crate) async fn check(machine: &Machine, running: &Running) -> Vec<Check> {
    let checks: Vec<(&'static str, BoxFuture<Option<Verdict>>)> = vec![
        ("services", Box::pin(services::check(machine, running))),
        ("trust", Box::pin(trust::check(machine))),
        ("clock", Box::pin(clock::check(machine))),
        ("certificates", Box::pin(certificates::own(running))),
        ("authorities", Box::pin(certificates::authorities(running))),
        ("disk-space", Box::pin(disk::space(machine))),
        ("disk-latency", Box::pin(disk::latency(machine))),
        ("membership", Box::pin(membership::check(machine, running))),
        ("store", Box::pin(store::check(machine, running))),
        ("encryption", Box::pin(encryption::check(machine, running))),
        ("kube-apiserver", Box::pin(kubernetes::api_server(machine, running))),
        ("upgrade", Box::pin(upgrade::check(machine))),
        ("node", Box::pin(kubernetes::node(machine, running))),
        ("virtual-ip", Box::pin(virtual_ip::check(machine))),
        ("snapshots", Box::pin(snapshots::check(machine))),
    ];
    let in_time = checks.into_iter().map(|(name, check)| async move {
        let late = |_| Some((Status::Failed, format!("no answer within {} s", TIMEOUT.as_secs())));
        let (status, reason) = tokio::time::timeout(TIMEOUT, check).await.unwrap_or_else(late)?;
        Some(Check { name, status, reason })
    });
    join_all(in_time).await.into_iter().flatten().collect()
}

/// Combines problems into the worst status with all reasons. Without any, the verdict is OK for the reason `fine`.
fn worst(problems: impl IntoIterator<Item = Verdict>, fine: impl Into<String>) -> Verdict {
    let (statuses, reasons): (Vec<Status>, Vec<String>) = problems.into_iter().unzip();
    statuses.into_iter().max().map_or_else(|| (Status::Ok, fine.into()), |status| (status, reasons.join("; ")))
}
