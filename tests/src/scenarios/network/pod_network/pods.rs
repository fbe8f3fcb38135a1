//! Two pods on every node, and the probes between them: `pod-N` has a network of its own, and `host-N` the node's.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use qemu::Node;
use serde_json::{Value, json};

use crate::context::Context;

pub const PORT: u16 = 7000;
/// Leads to the TCP port of every `pod-N`.
pub const HOST_PORT: u16 = 17000;
/// Leads to the pod that [`Pods::reach_through_services`] has chosen.
pub const NODE_PORT: u16 = 30700;
pub const DIRECT: &str = "eth0";
pub const VXLAN: &str = "corten-vxlan";
pub const WIREGUARD: &str = "corten-wg";
/// Enough for many full segments or chunks.
const STREAM_BYTES: u32 = 100_000;

/// Allows for several probes that time out on an emulated machine.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);

/// A running pod that answers probes.
pub struct Pod {
    pub name: String,
    pub addresses: Vec<IpAddr>,
}

pub struct Pods<'a> {
    pub context: &'a Context,
    /// In the order of the nodes.
    pub all: Vec<Pod>,
    pub has_sctp: bool,
}

pub fn manifest(name: &str, node: &Node, arguments: &[String]) -> Value {
    let containers = json!([{"name": "c", "image": "corten.local/test-web:v1", "args": arguments}]);
    let spec = json!({"nodeName": node.name, "terminationGracePeriodSeconds": 0, "containers": containers});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
}

/// Creates pods and waits until they run.
pub fn start(context: &Context, pods: &[Value]) -> Result<Vec<Pod>> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string();
    // Pods are refused until their namespace has its service account.
    context.eventually("new pods", || context.apply(&list).map(drop))?;
    context.kubectl("wait --for=condition=Ready pod --all --timeout=300s")?;
    let read = |pod: &Value| {
        let name = pod["metadata"]["name"].as_str().context("a name")?.to_owned();
        let addresses = context.kubectl(&format!("get pod {name} -o jsonpath={{.status.podIPs[*].ip}}"))?;
        Ok(Pod { name, addresses: addresses.split_whitespace().map(str::parse).collect::<Result<_, _>>()? })
    };
    pods.iter().map(read).collect()
}

/// Finds the interface of a route in the text of /proc/net/route.
pub fn interface(table: &str, network: Ipv4Addr) -> Option<&str> {
    let destination = format!("{:08X}", u32::from_ne_bytes(network.octets()));
    table.lines().find(|line| line.split('\t').nth(1) == Some(&destination))?.split('\t').next()
}

pub fn target(protocol: &str, address: IpAddr, port: u16) -> String {
    format!("{protocol}:{}", SocketAddr::new(address, port))
}

/// Returns the largest payload of a datagram in one packet.
pub fn payload(mtu: u32, address: IpAddr) -> u32 {
    mtu - if address.is_ipv4() { 28 } else { 48 }
}

impl<'a> Pods<'a> {
    /// Starts the pods once the first node routes to the others' pods through these interfaces, which decide the MTU.
    pub fn start(context: &'a Context, interfaces: &[&str]) -> Result<Self> {
        context.prepare()?;
        let nodes = || context.cluster.nodes.iter().zip(1..);
        let host = |(node, number): (&Node, u8)| {
            let mut pod = manifest(&format!("host-{number}"), node, &["sleep".to_owned()]);
            pod["spec"]["hostNetwork"] = true.into();
            pod
        };
        start(context, &nodes().map(host).collect::<Vec<_>>())?;
        let mut pods = Pods { context, all: Vec::new(), has_sctp: false };
        pods.wait_for_paths(1, interfaces)?;
        pods.has_sctp = !pods.run("host-1", "probe sctp:127.0.0.1:1")?.contains(" error ");
        let protocols = ["tcp", "udp", "sctp"].into_iter().take(2 + usize::from(pods.has_sctp));
        let ports = protocols.map(|protocol| format!("{protocol}:{PORT}"));
        let arguments: Vec<String> = ["listen".to_owned()].into_iter().chain(ports).collect();
        let pod = |(node, number): (&Node, u8)| {
            let mut pod = manifest(&format!("pod-{number}"), node, &arguments);
            pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": PORT, "hostPort": HOST_PORT}]);
            pod
        };
        pods.all = start(context, &nodes().map(pod).collect::<Vec<_>>())?;
        Ok(pods)
    }

    /// Runs the test program in a pod; the words are separated by single spaces.
    pub fn run(&self, pod: &str, words: &str) -> Result<String> {
        self.context.kubectl(&format!("exec {pod} -- /test-web {words}"))
    }

    pub fn has_mtu(&self, pod: &str, interface: &str, expected: u32) -> Result<()> {
        let mtu = self.run(pod, &format!("cat /sys/class/net/{interface}/mtu"))?;
        ensure!(mtu.trim() == expected.to_string(), "{interface} of {pod} has the MTU {mtu}, not {expected}");
        Ok(())
    }

    /// Waits until the node with this number and the others route to each other through these interfaces, and has no
    /// other tunnel.
    pub fn wait_for_paths(&self, number: usize, interfaces: &[&str]) -> Result<()> {
        let cidrs = self.context.kubectl("get nodes -o jsonpath={.items[*].spec.podCIDR}")?;
        let networks = cidrs.split_whitespace().map(|cidr| cidr.split('/').next().unwrap_or_default().parse());
        let networks: Vec<Ipv4Addr> = networks.collect::<Result<_, _>>()?;
        let others = (1..=networks.len()).filter(|other| *other != number);
        for (from, to, expected) in others.zip(interfaces).flat_map(|(n, by)| [(number, n, by), (n, number, by)]) {
            self.context.eventually(&format!("a route from node {from} to node {to} through {expected}"), || {
                let table = self.run(&format!("host-{from}"), "cat /proc/net/route")?;
                ensure!(interface(&table, networks[to - 1]) == Some(*expected), "{table}");
                Ok(())
            })?;
        }
        let links = self.run(&format!("host-{number}"), "cat /proc/net/dev")?;
        let unused = [VXLAN, WIREGUARD].into_iter().find(|name| !interfaces.contains(name) && links.contains(name));
        ensure!(unused.is_none(), "node {number} still has {unused:?}");
        Ok(())
    }

    /// Probes until every target gives an answer that starts with the text beside it.
    pub fn expect(&self, from: &str, size: u32, targets: &[(String, String)]) -> Result<()> {
        let list = targets.iter().map(|(target, _)| target.as_str()).collect::<Vec<_>>().join(" ");
        let answered = self.context.within(ANSWERS_WITHIN, &format!("answers to {from} for {size} bytes"), || {
            let lines = self.run(from, &format!("probe --timeout 10000 --size {size} {list}"))?;
            for (target, answer) in targets {
                ensure!(lines.contains(&format!("{target} ok {answer}")), "expected {target} ok {answer}:\n{lines}");
            }
            Ok(())
        });
        answered.map(drop)
    }

    /// Reaches the pod with this number by cluster IP and by the first node's port in every protocol and family, and by
    /// its host port: from the first node, from its own, and from every pod, itself included.
    pub fn reach_through_services(&self, number: usize) -> Result<()> {
        let name = format!("pod-{number}");
        let protocols = &["tcp", "udp", "sctp"][..2 + usize::from(self.has_sctp)];
        let port =
            |kind: &&str| json!({"name": kind, "protocol": kind.to_uppercase(), "port": PORT, "nodePort": NODE_PORT});
        let spec = json!({"type": "NodePort", "ipFamilyPolicy": "PreferDualStack", "selector": {"app": name},
                          "ports": protocols.iter().map(port).collect::<Value>()});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "far"}, "spec": spec});
        self.context.apply(&service.to_string())?;
        let addresses = |words: String| -> Result<Vec<IpAddr>> {
            Ok(self.context.kubectl(&words)?.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
        };
        let of_node = |number: usize| addresses(format!("get pod host-{number} -o jsonpath={{.status.podIPs[*].ip}}"));
        let cluster_ips = addresses("get service far -o jsonpath={.spec.clusterIPs[*]}".to_owned())?;
        ensure!(cluster_ips.len() == self.all[0].addresses.len(), "the Service lacks a family: {cluster_ips:?}");
        let doors =
            cluster_ips.into_iter().map(|ip| (ip, PORT)).chain(of_node(1)?.into_iter().map(|ip| (ip, NODE_PORT)));
        let targets = doors.flat_map(|(ip, port)| protocols.iter().map(move |protocol| target(protocol, ip, port)));
        let targets = targets.chain(of_node(number)?.into_iter().map(|ip| target("tcp", ip, HOST_PORT)));
        let (datagrams, streams): (Vec<_>, Vec<_>) =
            targets.map(|target| (target, name.clone())).partition(|(target, _)| target.starts_with("udp"));
        let own_node = format!("host-{number}");
        for from in ["host-1", &own_node].into_iter().chain(self.all.iter().map(|pod| pod.name.as_str())) {
            self.expect(from, STREAM_BYTES, &streams)?;
            self.expect(from, 1000, &datagrams)?;
        }
        Ok(())
    }

    /// Checks that every pod reaches every other from its own address, with streams and with datagrams that fill
    /// packets of `mtu` bytes, and that every node reaches every pod.
    pub fn all_reach_all(&self, mtu: u32) -> Result<()> {
        let streams = &["tcp", "sctp"][..=usize::from(self.has_sctp)];
        for (from, number) in self.all.iter().zip(1..) {
            let targets = |protocol: &str, family: usize| -> Vec<(String, String)> {
                let others = self.all.iter().filter(|to| to.name != from.name);
                let answer = |to: &Pod| format!("{} {}\n", to.name, from.addresses[family]);
                others.map(|to| (target(protocol, to.addresses[family], PORT), answer(to))).collect()
            };
            let mut connections = Vec::new();
            for (family, address) in from.addresses.iter().enumerate() {
                self.expect(&from.name, payload(mtu, *address), &targets("udp", family))?;
                connections.extend(streams.iter().flat_map(|protocol| targets(protocol, family)));
            }
            self.expect(&from.name, STREAM_BYTES, &connections)?;
            let each = self.all.iter().flat_map(|to| to.addresses.iter().map(move |address| (*address, to)));
            let each: Vec<_> = each.map(|(address, to)| (target("tcp", address, PORT), to.name.clone())).collect();
            self.expect(&format!("host-{number}"), STREAM_BYTES, &each)?;
        }
        Ok(())
    }
}

/// Changes `cluster.network.cni` in a node's configuration file.
pub fn configure(context: &Context, node: &Node, cni: Value) -> Result<()> {
    let file = context.cluster.machine_config(node);
    let mut config: Value = serde_json::from_slice(&std::fs::read(&file)?)?;
    config["cluster"]["network"]["cni"] = cni;
    Ok(std::fs::write(&file, config.to_string())?)
}

/// Gives a running node another encapsulation.
pub fn switch(context: &Context, node: &Node, encapsulation: &str) -> Result<()> {
    configure(context, node, json!({"encapsulation": encapsulation}))?;
    let file = context.cluster.machine_config(node).display().to_string();
    context.cortenctl_on(node, &["apply-config", "-f", &file]).map(drop)
}

/// Asks a node for a new WireGuard key and waits until it has announced one.
pub fn rotate_key(context: &Context, node: &Node) -> Result<()> {
    let key = || -> Result<Value> {
        let object = context.get(&format!("node {}", node.name))?;
        let text = object["metadata"]["annotations"][node_services::POD_NETWORK_ANNOTATION].as_str();
        Ok(serde_json::from_str::<Value>(text.context("no announcement")?)?["publicKey"].clone())
    };
    let old = key()?;
    context.kubectl(&format!("annotate node {} corten.dev/rotate-wireguard-key=now", node.name))?;
    let rotated = context.eventually("a new key", || {
        ensure!(key()? != old, "it is still {old}");
        Ok(())
    });
    rotated.map(drop)
}
