//! The traffic that a pod network must carry. `pod-N` runs on node N, and `host-N` in that node's own network.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::ecosystem::lab;
use crate::scenarios::network::pod_network::pods::{self, HOST_PORT, NODE_PORT, PORT, Pods, target};
use crate::scenarios::network::pod_network::segments::ask;

const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 100);
/// An address of the load balancer's pool.
const BALANCED: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 210);
const API_PORT: u16 = 6443;
/// All pods listen on this port and on [`PORT`], but only the latter has a rule in the firewall.
pub const CLOSED_PORT: u16 = PORT + 1;
/// A node port that has no rule in the firewall.
const CLOSED_NODE_PORT: u16 = NODE_PORT + 1;
/// Enough for many full segments, which a wrong MTU would drop.
const STREAM_BYTES: u32 = 100_000;
const DATAGRAM_BYTES: u32 = 1000;
const SERVICE_NAME: &str = "far.default.svc.cluster.local";

/// Adds a virtual IP and a firewall that drops by default to the configurations.
pub fn configure(context: &Context) -> Result<()> {
    let rule = json!({"ports": [API_PORT, PORT, NODE_PORT], "from": [BRIDGE_ADDRESS]});
    context.patch_configs(&json!({"machine": {"network": {"firewall": {"default": "drop", "rules": [rule]}}}}))?;
    context.patch_config(context.node(), &json!({"cluster": {"virtualIP": {"address": VIRTUAL_IP}}}))
}

pub struct Traffic<'a> {
    context: &'a Context,
    probes: Pods<'a>,
}

impl<'a> Traffic<'a> {
    pub fn new(context: &'a Context) -> Self {
        Traffic { context, probes: Pods { context, all: Vec::new(), has_sctp: false } }
    }

    /// Creates new pods, and a new Service for `pod-2`.
    pub fn start_pods(&self) -> Result<()> {
        let context = self.context;
        lab::wait(context, "--for=condition=Ready nodes --all")?;
        context.kubectl("delete pods,services -l app --timeout=300s")?;
        let listen = ["listen".to_owned(), format!("tcp:{PORT}"), format!("udp:{PORT}"), format!("tcp:{CLOSED_PORT}")];
        let mut objects = vec![service()];
        for (node, number) in context.cluster.nodes.iter().zip(1..) {
            let [mut pod, mut host] =
                ["pod", "host"].map(|kind| pods::manifest(&format!("{kind}-{number}"), node, &listen));
            pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": PORT, "hostPort": HOST_PORT}]);
            host["spec"]["hostNetwork"] = true.into();
            objects.extend([pod, host]);
        }
        context.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())?;
        lab::wait(context, "--for=condition=Ready pods --all")
    }

    /// Pods reach each other from their own addresses, and nodes reach the other node's pod.
    pub fn between_pods(&self) -> Result<()> {
        for (from, to) in [(1, 2), (2, 1)] {
            let (pod, server) = (format!("pod-{from}"), format!("pod-{to}"));
            self.retry(&format!("traffic from node {from} to {server}"), || {
                let address = self.address_of(&server)?;
                self.reaches(&pod, address, PORT, &format!("{server} {}\n", self.address_of(&pod)?))?;
                self.reaches(&format!("host-{from}"), address, PORT, &server)
            })?;
        }
        Ok(())
    }

    /// Every pod and node reaches `pod-2` by its Service's cluster IP and node port, and pods resolve the Service.
    pub fn through_service(&self) -> Result<()> {
        let cluster_ip = self.cluster_ip()?;
        for from in ["pod-1", "pod-2", "host-1", "host-2"] {
            for (address, port) in [(cluster_ip, PORT), (self.context.node().address.into(), NODE_PORT)] {
                let description = format!("traffic from {from} to {address}:{port}");
                self.retry(&description, || self.reaches(from, address, port, "pod-2"))?;
            }
        }
        ["pod-1", "pod-2"].iter().try_for_each(|pod| self.retry(&format!("DNS for {pod}"), || self.resolves(pod)))
    }

    pub fn reaches_host_port(&self) -> Result<()> {
        let door = target("tcp", self.context.cluster.nodes[1].address.into(), HOST_PORT);
        let answer = [(door, "pod-2".to_owned())];
        ["pod-1", "host-1", "host-2"].iter().try_for_each(|from| self.probes.expect(from, STREAM_BYTES, &answer))
    }

    pub fn with_outside_client(&self) -> Result<()> {
        let context = self.context;
        let (first, second) = (context.node().address, context.cluster.nodes[1].address);
        for (address, port, server) in [
            // A pod in the network of its node answers with that node's name.
            (VIRTUAL_IP, PORT, context.node().name.as_str()),
            (second, PORT, &context.cluster.nodes[1].name),
            (first, NODE_PORT, "pod-2"),
            (second, NODE_PORT, "pod-2"),
            (BALANCED, PORT, "pod-2"),
        ] {
            let door = SocketAddr::from((address, port));
            let answers = || lab::on_segment(context, || ask(door, STREAM_BYTES, server));
            self.retry(&format!("an answer from {door} to a client outside"), answers)?;
        }
        self.connect_from_outside(VIRTUAL_IP, API_PORT)?.context("the API server at the virtual IP")?;
        self.is_dropped_by_firewall(CLOSED_PORT)
    }

    /// A node port without a rule answers the other machine, but not a client outside.
    pub fn node_ports_are_filtered(&self) -> Result<()> {
        let door = target("tcp", self.context.node().address.into(), CLOSED_NODE_PORT);
        self.probes.expect("host-2", 1, &[(door, "pod-2".to_owned())])?;
        self.is_dropped_by_firewall(CLOSED_NODE_PORT)
    }

    /// Waits until a TCP connection from one pod to another has this outcome, which is `ok` or `timeout`.
    pub fn expect(&self, from: &str, to: &str, port: u16, outcome: &str) -> Result<()> {
        let door = target("tcp", self.address_of(to)?, port);
        let has_outcome = || {
            let said = self.probes.run(from, &format!("probe --timeout 5000 {door}"))?;
            ensure!(said.contains(&format!("{door} {outcome}")), "{said}");
            Ok(())
        };
        // Cilium applies no policy while it compiles its programs, which takes minutes on an emulated machine.
        self.context.within(lab::STEP_TIMEOUT, &format!("{outcome} from {from} to {to}:{port}"), has_outcome).map(drop)
    }

    pub fn resolves(&self, pod: &str) -> Result<()> {
        let answer = self.probes.run(pod, &format!("resolve {SERVICE_NAME}"))?;
        ensure!(answer.trim() == self.cluster_ip()?.to_string(), "{SERVICE_NAME} resolves to {answer:?}");
        Ok(())
    }

    fn is_dropped_by_firewall(&self, port: u16) -> Result<()> {
        for node in &self.context.cluster.nodes {
            let outcome = self.connect_from_outside(node.address, port)?.map_err(|error| error.kind());
            ensure!(matches!(outcome, Err(io::ErrorKind::TimedOut)), "{}:{port}: {outcome:?}", node.address);
        }
        Ok(())
    }

    fn connect_from_outside(&self, address: Ipv4Addr, port: u16) -> Result<io::Result<TcpStream>> {
        let connect = || Ok(TcpStream::connect_timeout(&(address, port).into(), Duration::from_secs(5)));
        lab::on_segment(self.context, connect)
    }

    fn retry(&self, description: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
        self.context.within(Duration::from_secs(180), description, check).map(drop)
    }

    /// Sends a stream and a datagram, and expects answers that begin with `answer`.
    fn reaches(&self, from: &str, address: IpAddr, port: u16, answer: &str) -> Result<()> {
        for (protocol, bytes) in [("tcp", STREAM_BYTES), ("udp", DATAGRAM_BYTES)] {
            let door = target(protocol, address, port);
            let said = self.probes.run(from, &format!("probe --timeout 10000 --size {bytes} {door}"))?;
            ensure!(said.contains(&format!("{door} ok {answer}")), "{from} expected {answer:?}, and got {said:?}");
        }
        Ok(())
    }

    fn address_of(&self, pod: &str) -> Result<IpAddr> {
        Ok(self.context.kubectl(&format!("get pod {pod} -o jsonpath={{.status.podIP}}"))?.parse()?)
    }

    fn cluster_ip(&self) -> Result<IpAddr> {
        Ok(self.context.kubectl("get service far -o jsonpath={.spec.clusterIP}")?.parse()?)
    }
}

fn service() -> Value {
    let port = |name: &str| json!({"name": name, "protocol": name.to_uppercase(), "port": PORT, "nodePort": NODE_PORT});
    let ports =
        [port("tcp"), port("udp"), json!({"name": "closed", "port": CLOSED_PORT, "nodePort": CLOSED_NODE_PORT})];
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "pod-2"}, "ports": ports});
    let annotations = json!({"corten.dev/load-balancer-ips": BALANCED});
    let metadata = json!({"name": "far", "labels": {"app": "far"}, "annotations": annotations});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
}
