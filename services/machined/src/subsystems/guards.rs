//! Loads nftables rules that keep pods from impersonating the machine in BGP, BFD and network boot.
//!
//! The ports of `bgp-speaker` and `netboot` are protected only while these optional services are enabled, since a
//! cluster that does not use them may run its own DHCP, TFTP or BFD in pods. The services cannot load the rules
//! themselves, because that needs CAP_NET_ADMIN, which would also let them install routes. Each table is named after
//! its service, and `services/switches.rs` removes the table when the service is switched off.

use daemon::backoff::Backoff;
use machine_config::Role;
use netboot_api::{DHCP_PORT, HTTP_PORT, PXE_PORT, TFTP_PORT};

use crate::config::Subscription;

/// A chain that drops BGP connections from pods. A router identifies its peer by address, and a pod's packets are
/// masqueraded with the node's address, so a pod could pass for the node. The router answers at all of its addresses,
/// so the rule matches any destination. The priority is just after that of source NAT (100), and 179 is BGP's port.
const BGP: &str = "chain guard { type filter hook postrouting priority 110; tcp dport 179 ct status snat drop; }";

pub(super) async fn run(mut updates: Subscription) {
    let mut retry = Backoff::default();
    loop {
        let config = updates.begin();
        let has_netboot = config.cluster.netboot.is_some() && config.role != Role::Worker;
        let tables = render(config.machine.network.bgp.is_some(), has_netboot);
        let problem = if tables.is_empty() { None } else { netlink::nft(&tables).await.err() };
        updates.report(problem.iter().map(|error| format!("pods can disturb BGP or network boot: {error}")).collect());
        tokio::select! {
            () = updates.published() => {}
            () = retry.wait_after(problem.is_none()) => {}
        }
    }
}

fn render(has_bgp: bool, has_netboot: bool) -> String {
    let mut tables = Vec::new();
    if has_bgp {
        // UDP port 3784 is BFD.
        tables.extend(["ip", "ip6"].map(|family| table(family, "bgp-speaker", "udp . 3784", BGP)));
    }
    if has_netboot {
        let ports = format!("udp . {DHCP_PORT}, udp . {TFTP_PORT}, udp . {PXE_PORT}, tcp . {HTTP_PORT}");
        tables.push(table("ip", "netboot", &ports, ""));
    }
    tables.concat()
}

/// Renders a table that protects `ports`, with `chains` as additional chains. A no-op DNAT, which rewrites the
/// destination to itself, is applied to these ports before any other NAT rule runs. The kernel translates a
/// connection's destination only once, so no host port or Service can redirect the packets afterwards. The table is
/// added before it is deleted, because deleting a missing table fails.
fn table(family: &str, service: &str, ports: &str, chains: &str) -> String {
    let table = format!("table {family} {service}");
    format!(
        "add {table}\ndelete {table}\n{table} {{
            chain ports {{
                type nat hook prerouting priority -150;
                meta l4proto . th dport {{ {ports} }} fib daddr type {{ local, broadcast }} dnat to {family} daddr
            }}
            {chains}
        }}\n"
    )
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;
    use std::time::Duration;

    use nix::sched::{CloneFlags, unshare};

    #[tokio::test]
    #[ignore = "needs root"]
    #[expect(clippy::disallowed_methods, reason = "a test may block")]
    async fn a_host_port_takes_only_ports_that_are_not_guarded() {
        let sh = |line: &str| assert!(Command::new("sh").args(["-ec", line]).status().unwrap().success(), "{line}");
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let node = nix::unistd::gettid();
        let outside = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            sh(&format!("ip link add v0 up type veth peer v1 netns {node}; ip address add 10.9.0.2/24 dev v0"));
            UdpSocket::bind("10.9.0.2:0").unwrap()
        });
        let client = outside.join().unwrap();
        sh("ip address add 10.9.0.1/24 dev v1; ip link set v1 up");
        // This table acts like a pod's host ports: it redirects all higher UDP ports to port 9.
        let pod = "table ip t { chain c { type nat hook prerouting priority -100; udp dport > 9 redirect to 9; }; }";
        let (has_bgp, has_netboot) = (true, true);
        netlink::nft(&format!("{}{pod}\n", super::render(has_bgp, has_netboot))).await.unwrap();
        // The ports of DHCP, TFTP, BFD and PXE are protected. Port 70 is not, so its packet is redirected.
        for (port, arrives_at) in [(67, 67), (69, 69), (3784, 3784), (4011, 4011), (70, 9)] {
            let server = UdpSocket::bind(("10.9.0.1", arrives_at)).unwrap();
            server.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            client.send_to(&[0], ("10.9.0.1", port)).unwrap();
            assert!(server.recv(&mut [0]).is_ok(), "{port}");
        }
    }
}
