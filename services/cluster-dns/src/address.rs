//! Brings the queries for a cluster DNS address to our sockets, and leaves port 53 to pods in the host's network.
//!
//! Linux refuses a socket on port 53 of all addresses while another has that port on one. So ours are on another port,
//! and nftables rewrites it, last on the way in and first on the way out. Unlike with DNAT, connection tracking and all
//! policies see port 53 only.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use daemon::Outcome;
use netlink::Protocol;
use netlink::nftables::{
    BaseChain, Batch, Chain, Connection, Family, Field, Hook, Key, Selector, Set, SetKind, Statement, TableMonitor,
    Type, Verdict,
};

/// The port of our sockets, the same as kube-dns uses.
pub const SOCKET_PORT: u16 = 10053;
/// machined deletes the tables of this name when cluster DNS is switched off.
const TABLE: &str = "cluster-dns";
/// Priorities in front of `raw` and behind `srcnat`.
const FIRST_PRIORITY: i32 = -350;
const LAST_PRIORITY: i32 = 200;
/// The least time between two repairs, in case another program keeps removing the table.
const REPAIR_PERIOD: Duration = Duration::from_secs(1);

/// Makes the address local. Pods reach it through their default route.
pub async fn add_to_loopback(address: SocketAddr) -> Outcome {
    let handle = netlink::Handle::new()?;
    let loopback = handle.link_by_name("lo").await?.ok_or("this network namespace has no loopback interface")?;
    Ok(handle.add_anycast_address(loopback.index, address.ip()).await?)
}

/// Translates between the port of `address` and [`SOCKET_PORT`], and repairs the table when somebody changes it.
///
/// # Errors
/// The kernel refuses the table.
pub async fn translate_port(address: SocketAddr) -> Outcome {
    let kernel = Connection::new()?;
    let mut monitor = TableMonitor::new(&kernel, Family::of(address.ip()), TABLE)?;
    loop {
        kernel.commit(table(address)).await?;
        tokio::join!(monitor.changed(), tokio::time::sleep(REPAIR_PERIOD));
    }
}

fn table(address: SocketAddr) -> Batch {
    let family = Family::of(address.ip());
    let mut batch = Batch::new(family, TABLE);
    batch.delete_table();
    batch.add_table();
    let destination = vec![Selector::Destination, Selector::Protocol, Selector::DestinationPort];
    let source = vec![Selector::Source, Selector::Protocol, Selector::SourcePort];
    for (name, hook, priority, key, port, rewrite) in [
        (
            "queries",
            Hook::Input,
            LAST_PRIORITY,
            destination,
            address.port(),
            Statement::SetDestinationPort(SOCKET_PORT),
        ),
        ("responses", Hook::Output, FIRST_PRIORITY, source, SOCKET_PORT, Statement::SetSourcePort(address.port())),
    ] {
        let types = vec![Type::Address(family), Type::Protocol, Type::Port];
        batch.add_set(&Set { name: name.to_owned(), key: types, kind: SetKind::Plain });
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            batch.add_element(name, &Key::new().address(address.ip()).protocol(protocol).port(port), None);
        }
        let rules = vec![vec![Statement::In(key, name.to_owned()), rewrite]];
        let chain = Chain { name: name.to_owned(), base: Some(BaseChain { hook, priority, is_nat: false }), rules };
        batch.add_chain(&chain);
        batch.add_rules(&chain);
    }
    let chain = sctp_chain(address.ip());
    batch.add_chain(&chain);
    batch.add_rules(&chain);
    batch
}

/// An unbound SCTP socket of the host announces this address as a path. A peer on another node would probe it, reach
/// its own node, and get an ABORT that ends the association. A path that never answers is just not used.
fn sctp_chain(address: IpAddr) -> Chain {
    let rule = vec![
        Statement::HasProtocol(Protocol::Sctp),
        Statement::Matches(Selector::Destination, Field::Address(address)),
        Statement::Verdict(Verdict::Drop),
    ];
    let base = BaseChain { hook: Hook::Input, priority: LAST_PRIORITY, is_nat: false };
    Chain { name: "sctp".to_owned(), base: Some(base), rules: vec![rule] }
}
