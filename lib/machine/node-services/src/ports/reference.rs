//! Generates the reference of ports. The scenario `hardening` compares that page with the sockets of a running node.

use generated_docs::Page;

use super::MACHINE_PORTS;

/// The port with its protocol, the service that listens, the address on which it listens, and the port's purpose.
type Listener = (&'static str, &'static str, &'static str, &'static str);

const ALL_NODES: &[Listener] = &[
    (
        "50000/tcp",
        "machined",
        "all",
        "The machine API, for `cortenctl` and the cluster's machines. Without credentials, it tells only its version.",
    ),
    (
        "10250/tcp",
        "kubelet",
        "all",
        "The kubelet API, for clients with access to `nodes/proxy` or related subresources, such as the API server.",
    ),
    (
        "10261/tcp",
        "telemetry",
        "all",
        "Metrics, for clients with access to `nodes/metrics`. History, alerts and logs need `nodes/proxy`.",
    ),
    (
        "10256/tcp",
        "kube-proxy",
        "all",
        "Tells load balancers whether the node accepts traffic. It needs no credentials.",
    ),
    ("10053/udp", "cluster-dns", "cluster DNS", "Cluster DNS, which pods and the machine reach as port 53."),
    ("10053/tcp", "cluster-dns", "cluster DNS", "Cluster DNS, which pods and the machine reach as port 53."),
    ("7445/tcp", "machined", "loopback", "A local load balancer for the API servers, which require credentials."),
    ("10248/tcp", "kubelet", "loopback", "Health checks."),
    ("10249/tcp", "kube-proxy", "loopback", "Metrics."),
    ("10262/tcp", "machined", "loopback", "Metrics."),
    ("9153/tcp", "cluster-dns", "loopback", "Metrics."),
    ("9400/tcp", "device-manager", "loopback", "Metrics."),
    (
        "any/tcp",
        "containerd",
        "loopback",
        "Streams of `exec` and `attach`, for which the kubelet gets a single-use URL.",
    ),
];

const CONTROL_PLANE: &[Listener] = &[
    ("6443/tcp", "kube-apiserver", "all", "The Kubernetes API. Anonymous clients get only its health and version."),
    (
        "10443/tcp",
        "dashboard",
        "all",
        "The web dashboard. Before signing in, a client gets only static files and the cluster's name.",
    ),
    ("2379/tcp", "store", "node address", "The etcd API, for clients with a certificate from the store's CA."),
    ("2379/tcp", "store", "loopback", "The etcd API, for clients with a certificate from the store's CA."),
    ("2380/tcp", "store", "node address", "Raft, for control plane nodes with a certificate from the store's CA."),
    ("2381/tcp", "store", "loopback", "Metrics and health checks."),
    ("7446/udp", "machined", "all", "Tells the machine's address to anyone who knows the cluster's name and endpoint."),
    ("10257/tcp", "kube-controller-manager", "loopback", "Metrics, for clients with credentials."),
    ("10259/tcp", "kube-scheduler", "loopback", "Metrics, for clients with credentials."),
    ("10276/tcp", "local-storage", "loopback", "Metrics."),
    ("10277/tcp", "metal-controller-manager", "loopback", "Metrics."),
];

const OPTIONAL: &[Listener] = &[
    ("68/udp", "machined", "all", "The DHCP client, if the machine uses DHCP."),
    ("546/udp", "machined", "all", "The DHCPv6 client, if the machine uses DHCPv6."),
    (
        "4789/udp",
        "kernel",
        "all",
        "VXLAN, while the [pod network](../networking/pod-network.md) has tunnels to other nodes.",
    ),
    ("51873/udp", "kernel", "all", "WireGuard, if the [pod network](../networking/pod-network.md) is encrypted."),
    ("3784/udp", "bgp-speaker", "all", "BFD, if a [BGP](../networking/bgp.md) peer uses it."),
    (
        "61000-64999/tcp",
        "gateway",
        "all",
        "The [gateway](../networking/ingress.md), if enabled. Its metrics are on port 61001 of loopback.",
    ),
    (
        "67/udp",
        "netboot",
        "one link",
        "ProxyDHCP, on control plane nodes with [network boot](../install/network-boot.md).",
    ),
    ("4011/udp", "netboot", "one link", "ProxyDHCP, on control plane nodes with network boot."),
    (
        "69/udp",
        "netboot",
        "one link",
        "TFTP, on control plane nodes with network boot. Each transfer uses a further port.",
    ),
    ("10269/tcp", "netboot", "one link", "HTTP boot, on control plane nodes with network boot."),
    (
        "10263/tcp",
        "victoria-metrics",
        "loopback",
        "[VictoriaMetrics](../observability/prometheus.md), if enabled. It requires a password.",
    ),
    (
        "10264/tcp",
        "machined",
        "loopback",
        "The registry for [peer-to-peer images](../containers/peer-to-peer-images.md), with a secret, and for CRI-O.",
    ),
];

const SECTIONS: [(&str, &[Listener]); 3] = [
    ("Ports of all nodes", ALL_NODES),
    ("Ports of control plane nodes", CONTROL_PLANE),
    ("Ports of optional features", OPTIONAL),
];

fn page() -> Page {
    let mut page = Page::new("ports", "Ports and protocols", "lib/machine/node-services/src/ports/");
    page.paragraph(
        "This page lists the ports on which a machine listens, so that you can open them in a network firewall. Ports on
loopback are reachable only from the machine itself, which includes pods with `hostNetwork`. Corten's own
[host firewall](../networking/firewall.md) is off by default.",
    );
    for (title, listeners) in SECTIONS {
        page.heading(2, title);
        let rows = listeners.iter().map(|&listener| <[&str; 4]>::from(listener).map(str::to_owned));
        page.table(["Port", "Service", "Listens on", "Purpose"], rows);
    }
    page.paragraph(
        "With a [virtual IP](../cluster/virtual-ip.md), control plane nodes also exchange VRRP (IP protocol 112).
Services open node ports, by default from 30000 to 32767, and pods can open ports with `hostPort` or `hostNetwork`.",
    );

    page.heading(2, "Reserved ports");
    page.paragraph(
        "No Service, `hostPort` or NetworkPolicy can redirect or close these ports of a machine. See
[Hardening](../security/hardening.md) for what happens to an object that names one.",
    );
    let rows = MACHINE_PORTS.iter().map(|port| [format!("{}/{}", port.number, port.protocol), port.purpose.to_owned()]);
    page.table(["Port", "Reserved for"], rows);
    page
}

#[test]
fn every_reserved_port_has_a_listener() {
    let listed: Vec<&str> = SECTIONS.iter().flat_map(|(_, listeners)| *listeners).map(|(port, ..)| *port).collect();
    for port in MACHINE_PORTS {
        assert!(listed.contains(&format!("{}/{}", port.number, port.protocol).as_str()), "{port}");
    }
}

#[test]
fn the_reference_is_current() {
    page().assert_current();
}

#[test]
#[ignore = "rewrites docs/reference/ports.md"]
fn bless_reference() {
    page().write().unwrap();
}
