//! NetworkPolicy, enforced in the nftables table `inet corten-policy` for the pods of this node.
//!
//! [`sources`] feeds [`objects`] into a [`cluster`], which [`compile`] turns into a [`ruleset`]; the [`enforcer`] sends
//! the difference to the kernel. The plugin reports pods' addresses as [`attachments`] and waits at the [`gate`].

mod attachments;
mod blocks;
mod budget;
mod bypass;
mod cluster;
mod compile;
mod enforcer;
mod gate;
mod objects;
mod ruleset;
mod selector;
mod sources;
#[cfg(test)]
mod tests;

pub use bypass::share_kubeconfig;
use client::Client;
use daemon::{Outcome, task};
pub use gate::{admit, unregister};
use ipnet::IpNet;
use netlink::nftables::{Batch, Connection, Family, TableMonitor};
use tokio::sync::mpsc;

/// Cluster DNS has the tenth address of each Service range.
const DNS_OFFSET: i8 = 10;

/// Starts enforcing in the background. Pods start unchecked until then, so call it before the CNI configuration is
/// written.
///
/// # Errors
/// A socket cannot be opened.
pub fn start(client: &Client, node: &str, service_ranges: &[IpNet]) -> Outcome {
    let (waiters, plugins) = mpsc::channel(sources::QUEUE_CAPACITY);
    tokio::spawn(task::lasting("policy gate", gate::serve(gate::bind()?, client.clone(), waiters)));
    let dns = service_ranges.iter().filter_map(|range| blocks::step(range.network(), DNS_OFFSET)).collect();
    let cluster = cluster::Cluster::new(node.to_owned(), dns);
    let kernel = Connection::new()?;
    let table = TableMonitor::new(&kernel, Family::Inet, ruleset::TABLE)?;
    tokio::spawn(task::lasting(
        "policy enforcer",
        enforcer::Enforcer::new(client.clone(), kernel, cluster).run(plugins, table),
    ));
    Ok(())
}

/// Removes what [`start`] has left behind, so that all traffic passes.
///
/// # Errors
/// The socket's file or the table cannot be deleted.
pub async fn disable() -> Outcome {
    gate::remove()?;
    daemon::pending::end(enforcer::SERVICE);
    let mut batch = Batch::new(Family::Inet, ruleset::TABLE);
    batch.delete_table();
    Ok(Connection::new()?.commit(batch).await?)
}
