//! Keeps pods from speaking BGP in the machine's name.
//!
//! A router knows its peer by the address, and pods reach it masqueraded as their node. It answers at each of its own
//! addresses, so the rule names none. `bgp-speaker` cannot write it: the capability would let it install routes too.
//! The tables are removed with that service, in `services/switches.rs`.

use daemon::backoff::Backoff;

use crate::config::Subscription;

/// The priority is just after that of source NAT.
const CHAIN: &str = "chain guard { type filter hook postrouting priority 110; tcp dport 179 ct status snat drop; }";

pub(super) async fn run(mut updates: Subscription) {
    let mut retry = Backoff::default();
    loop {
        let mut problem = None;
        if updates.begin().machine.network.bgp.is_some() {
            let tables = ["ip", "ip6"].map(|family| format!("table {family} bgp-speaker"));
            let commands = tables.map(|table| format!("add {table}\ndelete {table}\n{table} {{\n{CHAIN}\n}}\n"));
            problem = netlink::nft(&commands.concat()).await.err();
        }
        updates.report(problem.iter().map(|error| format!("pods can reach BGP peers: {error}")).collect());
        tokio::select! {
            () = updates.published() => {}
            () = retry.wait_after(problem.is_none()) => {}
        }
    }
}
