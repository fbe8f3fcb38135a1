//! Manages the firewall's nftables table in the kernel. The program nft loads the rules. Adding or removing a machine
//! only changes an element of a set, which is sent directly over netlink.

use std::collections::BTreeSet;
use std::net::IpAddr;

use daemon::{Failure, Outcome};
use netlink::nftables::{Batch, Connection, Family, Key, TableMonitor};

use super::rules::{TABLE, list, set_of};

/// The table as machined has loaded it.
pub(super) struct Table {
    pub(super) rules: String,
    machines: BTreeSet<IpAddr>,
    connection: Connection,
    monitor: TableMonitor,
}

impl Table {
    /// Replaces the table in one transaction.
    pub(super) async fn load(rules: String, machines: BTreeSet<IpAddr>) -> Result<Self, Failure> {
        // The table is declared first, so that deleting it also succeeds if it did not exist.
        let mut commands = format!("table inet {TABLE}\ndelete table inet {TABLE}\n{rules}");
        // IPv4 and IPv6 addresses go into separate sets.
        let (ipv4, ipv6): (Vec<IpAddr>, Vec<IpAddr>) = machines.iter().copied().partition(IpAddr::is_ipv4);
        for addresses in [ipv4, ipv6] {
            let Some(&first) = addresses.first() else { continue };
            commands += &format!("add element inet {TABLE} {} {}\n", set_of(first), list(&addresses));
        }
        netlink::nft(&commands).await?;
        // The monitor starts after nft has finished, because it would mistake nft's changes for tampering. The check
        // below catches a deletion that happened before the monitor started.
        let connection = Connection::new()?;
        let monitor = TableMonitor::new(&connection, Family::Inet, TABLE)?;
        if connection.contents(Family::Inet, TABLE).await?.chains.is_empty() {
            return Err("another program has deleted the rules".into());
        }
        Ok(Self { rules, machines, connection, monitor })
    }

    /// Changes the sets of machines. This consumes `self`, because the table's state is unknown after a failure.
    pub(super) async fn update(self, machines: BTreeSet<IpAddr>) -> Result<Self, Failure> {
        let mut batch = Batch::new(Family::Inet, TABLE);
        for gone in self.machines.difference(&machines) {
            batch.delete_element(set_of(*gone), &Key::new().address(*gone));
        }
        for new in machines.difference(&self.machines) {
            batch.add_element(set_of(*new), &Key::new().address(*new), None);
        }
        self.connection.commit(batch).await?;
        Ok(Self { machines, ..self })
    }

    /// Waits until another program may have changed the table. Cancel safe.
    pub(super) async fn tampered(&mut self) {
        self.monitor.changed().await;
    }
}

/// Deletes the table over netlink. This avoids nft, whose failure may be the reason why the firewall is being reverted.
pub(super) async fn delete() -> Outcome {
    let mut batch = Batch::new(Family::Inet, TABLE);
    batch.delete_table();
    Ok(Connection::new()?.commit(batch).await?)
}
