//! The host firewall. It keeps one nftables table in line with `machine.network.firewall`, and admits all traffic from
//! the cluster's own machines.
//!
//! These machines are the Nodes, the members of the store (Corten's etcd), and the recent [`crate::machine::callers`]
//! of the machine API. The last two sources need no API server, so a cluster can start and grow behind its firewalls.
//! The table stays in the kernel when machined stops.

mod kernel;
pub(super) mod nodes;
mod rules;
#[cfg(test)]
mod tests;
pub(crate) mod trial;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::Outcome;
use daemon::backoff::{Backoff, cooldown_after};
use daemon::fs::WriteOptions;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::kernel::Table;
use self::nodes::Nodes;
use super::membership::data;
use crate::config::Subscription;
use crate::host::blocking::STATE_READS;
use crate::host::files;
use crate::machine::callers::LINGER;
use crate::machine::reports::FirewallStatus;
use crate::machine::{Machine, Paths, Phase};

pub(crate) const NAME: &str = "firewall";
/// The file that saves the Nodes' addresses, in case machined restarts while the API server is down. The file exists
/// whenever the nftables table does, so its presence tells [`remove`] that there may be a table to delete.
const RECORD: &str = "/run/corten/firewall-nodes";
/// The time to wait for the list of Nodes before a running machine gets its first rules. Without the Nodes' addresses,
/// the rules would interrupt the pod network's tunnels.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Installs or removes the firewall whenever the configuration changes. `updates.begin()` returns the current
/// configuration, and `updates.published()` waits for the next configuration.
///
/// The boot waits for this task's first report before it brings up the network.
pub(super) async fn run(machine: Arc<Machine>, mut updates: Subscription) {
    loop {
        if updates.begin().machine.network.firewall.is_some() {
            let (sender, nodes) = watch::channel(Nodes::default());
            tokio::select! {
                () = nodes::follow(&machine.paths, &sender) => {}
                () = enforce(&machine, &mut updates, nodes) => {}
            }
            continue;
        }
        let removed = remove(&machine.paths).await;
        machine.reports.firewall.send_replace(None);
        report(&machine, &updates, &removed);
        // The machine API records its callers even without a firewall. A record expires after `LINGER`, so wake up at
        // that interval to drop the expired records.
        let _ = timeout(LINGER, updates.published()).await;
        machine.callers.sweep();
    }
}

async fn remove(paths: &Paths) -> Outcome {
    if paths.at(RECORD).exists() {
        kernel::delete().await?;
        files::remove(&paths.at(RECORD))?;
    }
    Ok(())
}

/// Keeps the table current. Returns when the configuration no longer has a firewall.
async fn enforce(machine: &Machine, updates: &mut Subscription, mut nodes: watch::Receiver<Nodes>) {
    if *machine.phase.borrow() == Phase::Running {
        tokio::select! {
            _ = timeout(LIST_TIMEOUT, async { nodes.wait_for(|nodes| nodes.is_listed).await.is_ok() }) => {}
            () = updates.published() => {}
        }
    }
    let mut network = machine.network.subscribe();
    let mut table = None;
    let mut backoff = RETRY;
    loop {
        let began = Instant::now();
        let config = updates.begin();
        let Some(firewall) = &config.machine.network.firewall else { return };
        let subnets: Vec<_> =
            network.borrow_and_update().addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let listed = nodes.borrow_and_update().addresses();
        let knows_nodes = listed.is_some();
        let outcome = converge(machine, &mut table, rules::render(firewall, &config, &subnets), listed).await;
        machine.reports.firewall.send_modify(|status| {
            // `since` is the time at which these settings took effect, so it is kept while they stay the same.
            let since = match status.take() {
                Some(old) if old.in_force == *firewall => old.since,
                _ => Instant::now(),
            };
            *status = match &outcome {
                Ok(()) => Some(FirewallStatus { in_force: firewall.clone(), since, knows_nodes }),
                Err(_) => None,
            };
        });
        report(machine, updates, &outcome);
        // After a failure, retry with backoff, or at once if the configuration changes.
        let (Ok(()), Some(loaded)) = (outcome, &mut table) else {
            let _ = timeout(backoff.next_delay(), updates.published()).await;
            continue;
        };
        backoff.reset();
        // This pause batches frequent changes, as when a cluster grows or another program keeps deleting the table.
        // A new configuration ends the pause early.
        if timeout(cooldown_after(began.elapsed()), updates.published()).await.is_ok() {
            continue;
        }
        tokio::select! {
            // Another program may have changed the table, so the next round must load it from scratch.
            () = loaded.tampered() => table = None,
            () = updates.published() => {}
            _ = nodes.changed() => {}
            _ = network.changed() => {}
            () = machine.callers.added.notified() => {}
            () = machine.membership.members_saved.notified() => {}
            // The next round removes the callers that have expired.
            () = sleep(LINGER) => {}
        }
    }
}

/// Loads `rules` if they have changed, and updates the addresses of the admitted machines.
///
/// `nodes` is `None` until the Nodes are listed, in which case the addresses in [`RECORD`] are used.
async fn converge(machine: &Machine, table: &mut Option<Table>, rules: String, nodes: Option<Vec<IpAddr>>) -> Outcome {
    let path = machine.paths.at(RECORD);
    let recorded = || std::fs::read_to_string(&path).unwrap_or_default().lines().flat_map(str::parse).collect();
    let nodes: Vec<IpAddr> = nodes.unwrap_or_else(recorded);
    let lines: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    files::replace(&path, lines.join("\n").as_bytes(), WriteOptions::PUBLIC)?;
    let store_members =
        STATE_READS.run_with(&machine.paths, data::record).await.map(|record| record.peers).unwrap_or_default();
    let mut machines = BTreeSet::from_iter(nodes);
    // `sweep` forgets the callers that have expired, and returns the remaining ones.
    machines.extend(store_members.iter().filter_map(|host| host.parse::<IpAddr>().ok()).chain(machine.callers.sweep()));
    *table = Some(match table.take().filter(|table| table.rules == rules) {
        Some(table) => table.update(machines).await?,
        None => Table::load(rules, machines).await?,
    });
    Ok(())
}

fn report(machine: &Machine, updates: &Subscription, outcome: &Outcome) {
    // The rest of nft's message quotes the rule, which may have thousands of addresses.
    let first_line = |error: &daemon::Failure| error.to_string().lines().next().unwrap_or_default().to_owned();
    let new = outcome.as_ref().err().map(|error| format!("machine.network.firewall: {}", first_line(error)));
    if let Some(text) = &new
        && new != problem(machine)
    {
        machine.console_warn(text);
    }
    updates.report(Vec::from_iter(new));
}

/// Returns the reason why the kernel's rules may differ from the configuration.
pub(crate) fn problem(machine: &Machine) -> Option<String> {
    machine.reports.subsystems.borrow().get(NAME)?.problems.first().cloned()
}
