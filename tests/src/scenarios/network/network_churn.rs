//! Pods and Services come and go while each network daemon is killed. Afterwards the nodes hold exactly the addresses,
//! interfaces, rules and conntrack entries that the API calls for, and a client from outside has seen no failure.
//!
//! `--rounds` sets the number of pods. There are two Services for every five.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use apimachinery::tree::{items, str_at};
use qemu::drivers::namespace::node_namespace;
use qemu::{Node, up};
use serde_json::{Value, json};

use super::load_balancer;
use crate::context::Context;
use crate::runner::options;
use crate::support::inspector::{self, Host};

/// Each round kills the next of these groups on all nodes.
const VICTIMS: [&[&str]; 3] =
    [&["kube-proxy", "gateway"], &["pod-network", "metal-controller-manager"], &["cluster-dns"]];
/// Default number of pods.
const FEW: usize = 15;
/// Upper bound of the pods in one round.
const BATCH: usize = 50;
const PORT: u16 = 8080;
const STEADY_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 210);
/// Unused until the end, so that the client's ARP cache cannot hide a missing announcer.
const SPARE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 211);
const GATEWAY_SERVICE: &str = "gateway-ingress -n kube-system";
const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// The second bytes of the default subnets.
const POD_RANGE: RangeInclusive<u8> = 244..=244;
const SERVICE_RANGE: RangeInclusive<u8> = 96..=111;
/// Time between two requests of the outside client.
const PACE: Duration = Duration::from_millis(20);

/// The workload of the outside client, and a policy that puts every pod into the filter's sets.
const STEADY: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: steady}
spec:
  replicas: 2
  selector: {matchLabels: {app: steady}}
  template:
    metadata: {labels: {app: steady}}
    spec:
      containers:
      - name: main
        image: corten.local/test-web:v1
        readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1, timeoutSeconds: 10}
        # The server ends at once on SIGTERM, so the rules need this time to follow, also on a busy machine.
        lifecycle: {preStop: {sleep: {seconds: 8}}}
---
apiVersion: v1
kind: Service
metadata: {name: steady}
spec: {type: LoadBalancer, loadBalancerIP: 10.5.0.210, selector: {app: steady}, ports: [{port: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: spare}
spec: {type: LoadBalancer, loadBalancerIP: 10.5.0.211, selector: {app: steady}, ports: [{port: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: steady}
spec:
  ingressClassName: corten
  rules:
  - host: outside
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: steady, port: {number: 8080}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: one-port}
spec:
  podSelector: {}
  ingress:
  - from: [{podSelector: {}}]
  - ports: [{port: 8080}, {port: 8080, protocol: UDP}]
"#;

pub fn run(context: &Context) -> Result<()> {
    let pods = options().rounds.unwrap_or(FEW);
    context.on_cluster("e2echurn", 2.into(), |context| {
        let start = Instant::now();
        // A stale entry must not pass by expiring.
        context.patch_configs(&json!({"machine": {"sysctls": {"net.netfilter.nf_conntrack_udp_timeout": "3600"}}}))?;
        context.patch_configs(&json!({"cluster": {"gateway": {"enabled": true}}}))?;
        up::boot(&context.cluster, &context.artifacts, start)?;
        context.prepare()?;
        inspector::on_every_node(context, &[])?;
        start_workload(context)?;
        let hosts = context.cluster.nodes.iter().map(|node| Host::of(context, node)).collect::<Result<Vec<_>>>()?;
        let requests = under_load(context, &hosts, || {
            let rounds = pods.div_ceil(BATCH).max(VICTIMS.len());
            for (round, victims) in VICTIMS.iter().cycle().take(rounds).enumerate() {
                up::progress(start, &format!("round {round} kills {}", victims.join(" and ")));
                run_round(context, &hosts, round, pods.div_ceil(rounds), victims)?;
            }
            up::progress(start, "the client's endpoints are replaced");
            context.kubectl("delete pods,services -l round --wait=false")?;
            context.kubectl("rollout restart deployment/steady")?;
            context.kubectl("rollout status deployment/steady --timeout=120s")?;
            settle(context, &hosts)
        })?;
        up::progress(start, &format!("none of {requests} requests failed"));
        context.eventually("an answer after the announcers' death", || ask(context, SPARE_ADDRESS, PORT))?;
        // A killed gateway takes its connections with it, so it only has to return and find the new endpoints.
        context.eventually("an answer after the gateways' death", || ask_gateway(context)).map(drop)
    })
}

fn start_workload(context: &Context) -> Result<()> {
    // Only the worker announces, since an address that moves to another node resets its connections.
    let excluded = "node.kubernetes.io/exclude-from-external-load-balancers=true";
    context.kubectl(&format!("label node {} {excluded}", context.node().name))?;
    context.apply(STEADY)?;
    context.kubectl("rollout status deployment/steady --timeout=120s")?;
    context.eventually("a first answer of the gateway", || ask_gateway(context)).map(drop)
}

fn ask_gateway(context: &Context) -> Result<()> {
    ask(context, load_balancer::address(context, GATEWAY_SERVICE)?.parse()?, 80)
}

fn ask(context: &Context, address: Ipv4Addr, port: u16) -> Result<()> {
    let response = load_balancer::ask(context, (address, port).into(), Duration::from_secs(20))?;
    ensure!(response.contains("200 OK"), "{response:?}");
    Ok(())
}

fn kill(hosts: &[Host<'_>], victim: &str) -> Result<()> {
    // The kernel cuts the names of processes after 15 bytes.
    hosts.iter().try_for_each(|host| host.run(&["node", "kill", &format!("{victim:.15}")]).map(drop))
}

/// Requests pages through the load balancer during `work`, and returns their number.
fn under_load(context: &Context, hosts: &[Host<'_>], work: impl FnOnce() -> Result<()>) -> Result<usize> {
    settle(context, hosts)?;
    let request = || ask(context, STEADY_ADDRESS, PORT);
    context.eventually("a first answer", request)?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut count = 0;
            while !is_over.load(Ordering::Relaxed) {
                request().inspect_err(|error| println!("  request {count} failed: {error:#}"))?;
                count += 1;
                std::thread::sleep(PACE);
            }
            Ok(count)
        });
        let done = work();
        is_over.store(true, Ordering::Relaxed);
        done.and(client.join().map_err(|_| anyhow!("the client has panicked"))?)
    })
}

/// Creates a batch and deletes the previous one, except for its first pod and Service, while the victims are down.
fn run_round(context: &Context, hosts: &[Host<'_>], round: usize, pods: usize, victims: &[&str]) -> Result<()> {
    context.apply(&batch(context, round, pods).to_string())?;
    victims.iter().try_for_each(|victim| kill(hosts, victim))?;
    context.kubectl(&format!("delete pods,services -l round,round!={round},!first --wait=false"))?;
    settle(context, hosts)
}

fn batch(context: &Context, round: usize, pods: usize) -> Value {
    let services = (pods * 2 / 5).max(1);
    let metadata = |index: usize| {
        let mut labels = json!({"round": round.to_string(), "group": format!("{round}-{}", index % services)});
        if index == 0 {
            labels["first"] = "true".into();
        }
        json!({"name": format!("churn-{round}-{index}"), "labels": labels})
    };
    let nodes = &context.cluster.nodes;
    let pod = |index: usize| {
        let container = json!({"name": "main", "image": "corten.local/test-web:v1"});
        let spec = json!({"nodeName": nodes[(round + index) % nodes.len()].name, "containers": [container]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata(index), "spec": spec})
    };
    let service = |index: usize| {
        let ports = json!([{"name": "tcp", "port": PORT}, {"name": "udp", "port": PORT, "protocol": "UDP"}]);
        let spec = json!({"selector": {"group": format!("{round}-{index}")}, "ports": ports});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata(index), "spec": spec})
    };
    let all: Vec<Value> = (0..pods).map(pod).chain((0..services).map(service)).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": all})
}

/// Waits until all pods run or are gone, and every node agrees with the API.
fn settle(context: &Context, hosts: &[Host<'_>]) -> Result<()> {
    context.eventually("pods at rest", || {
        let table = context.kubectl("get pods --no-headers")?;
        ensure!(table.lines().all(|line| line.contains(" 1/1 ") && line.contains(" Running ")), "{table}");
        Ok(())
    })?;
    let pods = context.get("pods")?;
    let services = context.get("services")?;
    let pods = items(&pods, &["items"]);
    let mut services = items(&services, &["items"]).to_vec();
    services.push(context.get(&format!("service {GATEWAY_SERVICE}"))?);
    for (node, host) in context.cluster.nodes.iter().zip(hosts) {
        context.within(Duration::from_secs(120), &format!("{} to agree with the API", node.name), || {
            attachments(host, node, pods)?;
            rules(host, pods, &services)?;
            traffic(context, host, node, pods, &services)?;
            flows(context, node, pods, &services)
        })?;
    }
    Ok(())
}

/// Compares the node's interfaces, routes and allocated addresses with its pods.
fn attachments(host: &Host<'_>, node: &Node, pods: &[Value]) -> Result<()> {
    let own = pods.iter().filter(|pod| pod["spec"]["nodeName"] == node.name.as_str());
    let expected: BTreeSet<Ipv4Addr> = own.filter_map(pod_ip).collect();
    let links = host.run(&["cat", "/proc/net/dev"])?;
    ensure!(links.matches("veth").count() == expected.len(), "interfaces for {expected:?}: {links}");
    let routes = host.run(&["cat", "/proc/net/route"])?;
    // The kernel prints an address as a hexadecimal number in the processor's byte order.
    let destination = |line: &str| Some(u32::from_str_radix(line.split('\t').nth(1)?, 16).ok()?.to_ne_bytes().into());
    let routed = routes.lines().filter(|line| line.starts_with("veth")).filter_map(destination).collect();
    same("routes", &routed, &expected)?;
    let files = host.run(&["node", "exposure", "/run/cni"])?;
    let files: Vec<&str> = files.lines().filter(|line| line.contains(" /run/cni/")).collect();
    same("allocations", &hosts_in(&files.join("\n"), POD_RANGE), &expected)
}

/// Compares the addresses in all of the node's nftables with those of the cluster.
fn rules(host: &Host<'_>, pods: &[Value], services: &[Value]) -> Result<()> {
    let content = host.run(&["node", "content"])?;
    let rules: Vec<&str> = content.lines().filter(|line| line.starts_with("nftables ")).collect();
    let rules = rules.join("\n");
    same("pods in rules", &hosts_in(&rules, POD_RANGE), &pods.iter().filter_map(pod_ip).collect())?;
    let mut found = hosts_in(&rules, SERVICE_RANGE);
    found.remove(&DNS_ADDRESS);
    same("Services in rules", &found, &services.iter().filter_map(cluster_ip).collect())
}

/// Resolves the newest Service, and sends a datagram to each, which also leaves a conntrack entry for the next round.
fn traffic(context: &Context, host: &Host<'_>, node: &Node, pods: &[Value], services: &[Value]) -> Result<()> {
    let churned: Vec<&Value> = services.iter().filter(|service| !group(service).is_empty()).collect();
    if let Some(last) = churned.last() {
        let resolved = host.run(&["resolve", &format!("{}.default", str_at(last, &["metadata", "name"]))])?;
        ensure!(resolved.trim().parse().ok() == cluster_ip(last), "{resolved:?} is not the address of {last}");
    }
    let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    let socket = linux::netns::run_in(&node_namespace(&context.cluster, node), bind)??;
    socket.set_read_timeout(Some(load_balancer::TIMEOUT))?;
    for service in churned {
        let address = cluster_ip(service).context("no cluster IP")?;
        let mut answer = [0; 256];
        socket.send_to(b"?", (address, PORT))?;
        let length = socket.recv(&mut answer).with_context(|| format!("an answer from {address}"))?;
        let answer = String::from_utf8_lossy(&answer[..length]);
        let sender = pods.iter().find(|pod| pod["metadata"]["name"] == answer.trim());
        ensure!(sender.map(group) == Some(group(service)), "{answer:?} answers for {address}");
    }
    Ok(())
}

/// Checks that each translated UDP flow leads from a Service to one of its pods.
fn flows(context: &Context, node: &Node, pods: &[Value], services: &[Value]) -> Result<()> {
    let mut stale = Vec::new();
    linux::netns::run_in(&node_namespace(&context.cluster, node), || {
        netlink::delete_flows(|flow| {
            stale.push((flow.destination.ip(), flow.reply_source.ip()));
            false
        })
    })??;
    stale.retain(|(destination, source)| {
        let service = services.iter().find(|service| cluster_ip(service).map(IpAddr::V4) == Some(*destination));
        let pod = pods.iter().find(|pod| pod_ip(pod).map(IpAddr::V4) == Some(*source));
        destination != source && service.zip(pod).is_none_or(|(service, pod)| group(service) != group(pod))
    });
    ensure!(stale.is_empty(), "stale conntrack entries: {stale:?}");
    Ok(())
}

fn group(object: &Value) -> &str {
    str_at(object, &["metadata", "labels", "group"])
}

fn pod_ip(pod: &Value) -> Option<Ipv4Addr> {
    pod["status"]["podIP"].as_str()?.parse().ok()
}

fn cluster_ip(service: &Value) -> Option<Ipv4Addr> {
    service["spec"]["clusterIP"].as_str()?.parse().ok()
}

/// Collects a text's addresses whose second byte is in `range`. They may end a path, but networks do not count.
fn hosts_in(text: &str, range: RangeInclusive<u8>) -> BTreeSet<Ipv4Addr> {
    let mut found = BTreeSet::new();
    for word in text.split(|c: char| !c.is_ascii_digit() && !"./".contains(c)) {
        let address = word.rsplit('/').next().and_then(|last| last.parse::<Ipv4Addr>().ok());
        found.extend(address.filter(|address| matches!(address.octets(), [10, b, ..] if range.contains(&b))));
    }
    found
}

fn same(what: &str, found: &BTreeSet<Ipv4Addr>, expected: &BTreeSet<Ipv4Addr>) -> Result<()> {
    ensure!(found == expected, "{what}: stale {:?}, missing {:?}", found - expected, expected - found);
    Ok(())
}
