//! Tests against the kernel, each in a network namespace of its own.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};

use super::*;
use crate::Handle;

const DEADLINE: Duration = Duration::from_secs(30);

fn in_namespace(test: impl AsyncFnOnce(Connection) + Send + 'static) {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            Handle::new().unwrap().set_up(1).await.unwrap();
            test(Connection::new().unwrap()).await;
        });
    });
    thread.join().unwrap();
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn numbered(number: u32) -> Key {
    Key::new().address(Ipv4Addr::from(number).into())
}

/// Starts a batch that adds a table with the set `addresses`.
fn table(name: &str) -> Batch {
    let mut batch = Batch::new(Family::Ip, name);
    batch.add_table();
    batch.add_set(&Set { name: "addresses".to_owned(), key: vec![Type::Address(Family::Ip)], kind: SetKind::Plain });
    batch
}

/// Tells whether the output hook lets a datagram pass.
fn passes(to: &str) -> bool {
    let socket = UdpSocket::bind(if to.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" }).unwrap();
    socket.send_to(b"x", to).is_ok()
}

#[test]
#[ignore = "needs root and nft"]
fn elements_match_packets_in_a_table_that_nft_has_loaded() {
    const TABLE: &str = "table inet t {
        set ports { type inet_service; }
        set networks { type ipv4_addr; flags interval; }
        set last-ports { type inet_service; flags interval; }
        set ranges { type ipv6_addr . inet_service; flags interval; }
        set indexes { type iface_index . inet_service; }
        set index-ranges { type iface_index . inet_service; flags interval; }
        map links { type ifname . inet_service : verdict; }
        chain denied { drop; }
        chain output {
            type filter hook output priority 0;
            udp dport @ports drop
            ip daddr @networks drop
            udp dport @last-ports drop
            ip6 daddr . udp dport @ranges drop
            oif . udp dport @indexes drop
            oif . udp dport @index-ranges drop
            oifname . udp dport vmap @links
        }
    }";
    in_namespace(async |connection| {
        crate::nft(TABLE).await.expect("nft, of the package nftables, loads the table");
        let key = Key::new;
        let denied = Some(Verdict::Jump("denied".to_owned()).into());
        let ranges = key().address(address("::1")).ports(20..=29);
        let network = key().network("127.1.0.0/16".parse().unwrap());
        for (set, key, value, inside, outside) in [
            ("ports", key().port(7), None, "127.0.0.1:7", "127.0.0.1:8"),
            ("networks", network, None, "127.1.255.255:1", "127.2.0.0:1"),
            ("last-ports", key().ports(65_000..=65_535), None, "127.0.0.1:65535", "127.0.0.1:64999"),
            ("ranges", ranges, None, "[::1]:29", "[::1]:30"),
            ("indexes", key().integer(1).port(40), None, "127.0.0.1:40", "127.0.0.1:41"),
            ("index-ranges", key().integer(1).ports(50..=51), None, "127.0.0.1:51", "127.0.0.1:52"),
            ("links", key().interface("lo").port(60), denied, "127.0.0.1:60", "127.0.0.1:61"),
        ] {
            let change = async |change: &dyn Fn(&mut Batch)| {
                let mut batch = Batch::new(Family::Inet, "t");
                change(&mut batch);
                connection.commit(batch).await.unwrap();
                (passes(inside), passes(outside))
            };
            assert_eq!(change(&|batch| batch.add_element(set, &key, value.as_ref())).await, (false, true), "{set}");
            assert_eq!(change(&|batch| batch.delete_element(set, &key)).await, (true, true), "{set}");
            assert_eq!(change(&|batch| batch.add_element(set, &key, value.as_ref())).await, (false, true), "{set}");
            assert_eq!(change(&|batch| batch.flush_set(set)).await, (true, true), "{set}");
        }
    });
}

#[test]
#[ignore = "needs root and nft"]
fn a_large_batch_applies_wholly_or_not_at_all() {
    const COUNT: u32 = 60_000;
    in_namespace(async |connection| {
        let mut batch = table("t");
        (0..COUNT).for_each(|number| batch.add_element("addresses", &numbered(number), None));
        connection.commit(batch).await.unwrap();

        let delete = |count| {
            let mut batch = Batch::new(Family::Ip, "t");
            (0..count).for_each(|number| batch.delete_element("addresses", &numbered(number)));
            batch
        };
        let error = connection.commit(delete(COUNT + 1)).await.unwrap_err().to_string();
        assert!(error.starts_with("nftables: delete elements of addresses in table t: No such"), "{error}");
        connection.commit(delete(COUNT)).await.unwrap();
    });
}

#[test]
#[ignore = "needs root and nft"]
fn the_first_of_more_errors_than_the_socket_holds_is_reported() {
    in_namespace(async |connection| {
        let mut batch = table("t");
        (0..5000).for_each(|number| batch.delete_chain(&format!("absent-{number}")));
        let error = connection.commit(batch).await.unwrap_err().to_string();
        assert!(error.contains("delete chain absent-0 in table t"), "{error}");
        assert_eq!(connection.contents(Family::Ip, "t").await.unwrap(), Contents::default());
        connection.commit(table("t")).await.unwrap();
    });
}

#[test]
#[ignore = "needs root and nft"]
fn contents_are_those_of_one_table() {
    in_namespace(async |connection| {
        let names: Vec<String> = (0..2000).map(|number| format!("chain-{number}")).collect();
        for name in ["t", "other"] {
            let mut batch = table(name);
            for name in &names {
                batch.add_chain(&Chain { name: name.clone(), base: None, rules: Vec::new() });
            }
            connection.commit(batch).await.unwrap();
        }
        let contents = connection.contents(Family::Ip, "t").await.unwrap();
        assert_eq!(contents, Contents { chains: names, sets: vec!["addresses".to_owned()] });
        assert_eq!(connection.contents(Family::Ip6, "t").await.unwrap(), Contents::default());
    });
}

#[test]
#[ignore = "needs root and nft"]
fn only_changes_of_others_to_the_table_are_reported() {
    in_namespace(async |owner| {
        let mut monitor = TableMonitor::new(&owner, Family::Ip, "ours").unwrap();
        let other = Connection::new().unwrap();
        for (connection, name) in [(&owner, "ours"), (&other, "theirs")] {
            connection.commit(table(name)).await.unwrap();
            let mut batch = Batch::new(Family::Ip, name);
            (0..20_000).for_each(|number| batch.add_element("addresses", &numbered(number), None));
            let chain = Chain { name: "long".to_owned(), base: None, rules: vec![vec![Statement::Counter]; 10_000] };
            batch.add_chain(&chain);
            batch.add_rules(&chain);
            connection.commit(batch).await.unwrap();
        }
        // Notifications are queued before a commit returns.
        assert!(tokio::time::timeout(Duration::from_millis(50), monitor.changed()).await.is_err());
        let changes: [fn(&mut Batch); 2] =
            [|batch| batch.delete_element("addresses", &numbered(1)), Batch::delete_table];
        for change in changes {
            let mut batch = Batch::new(Family::Ip, "ours");
            change(&mut batch);
            other.commit(batch).await.unwrap();
            assert_eq!(tokio::time::timeout(DEADLINE, monitor.changed()).await, Ok(Interference::Changed));
        }
    });
}
