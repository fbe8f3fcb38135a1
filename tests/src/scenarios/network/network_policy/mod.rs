//! NetworkPolicies on two dual-stack nodes. For each of many policies, all pods probe all pods, and the table must be
//! what a plain reading of the specification says. Then come Services, DNS, open connections and [`first_packet`].
//!
//! `--rounds 500 --seed 7` tries more random policies.

mod first_packet;
mod grid;
mod prober;
#[path = "../../../../../services/pod-network/src/policy/tests/specification.rs"]
mod specification;

use std::net::IpAddr;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use fuzzing::Random;
use qemu::{DriverName, Families, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::runner::options;
use grid::{Grid, NAMESPACES, container, target};
use specification::{Generator, addresses, items};

/// The number of random cases, after the written ones.
const RANDOM: usize = 12;
/// The number of policies that the tables must cover, unless `--rounds` asks for a shorter run.
const LEAST_POLICIES: usize = 60;

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2epolicy", 2.into(), |pair| {
        pair.use_families(Families::Dual)?;
        // Five addresses for each node.
        let small_ranges = json!({"extraArgs": {"node-cidr-mask-size-ipv4": "29"}});
        pair.patch_configs(&json!({"cluster": {"controllerManager": small_ranges}}))?;
        up::boot(&pair.cluster, &pair.artifacts, Instant::now())?;
        pair.prepare()?;
        let outcome = on_both(pair);
        for node in pair.cluster.nodes.iter().filter(|_| outcome.is_err()) {
            let log = pair.cortenctl_on(node, &["logs", "pod-network", "--tail", "30"]);
            println!("--- pod-network of {}\n{}", node.name, log.unwrap_or_default());
        }
        outcome
    })
}

fn on_both(pair: &Context) -> Result<()> {
    let has_sctp = pair.cluster.driver == DriverName::Qemu || std::fs::exists("/proc/net/sctp")?;
    if !has_sctp {
        crate::runner::leave_to_qemu("SCTP", "network_policy");
    }
    let mut grid = Grid::start(pair, has_sctp)?;
    grid.check("no policy")?;
    if has_sctp {
        idle_associations(&grid)?;
    }
    first_packet::run(&mut grid)?;
    tables(&mut grid)?;
    labels(&mut grid)?;
    services(&mut grid)?;
    open_connections(&mut grid)?;
    grid.set_policies(&json!({}))?;
    grid.check("no policy any more")?;
    switched_off(&mut grid)
}

/// SCTP between a host's network and another node outlasts the probes of all addresses that the host announces.
fn idle_associations(grid: &Grid<'_>) -> Result<()> {
    for (from, to) in [("host", "x/a"), ("a", "x/host")] {
        let probe = format!("probe --timeout 10000 --pause 10000 {}", target("sctp", grid.address(to)?, 80));
        let line = grid.context.kubectl(&format!("exec {from} -n x -- /test-web {probe}"))?;
        ensure!(line.split_whitespace().nth(1) == Some("ok"), "from {from}: {line}");
    }
    Ok(())
}

/// Without enforcement, the rules of a policy go, and new pods do not wait for theirs.
fn switched_off(grid: &mut Grid<'_>) -> Result<()> {
    let context = grid.context;
    let server = target("tcp", grid.address("y/a")?, 80);
    grid.set_policies(&json!({"y": [{"podSelector": {}, "policyTypes": ["Ingress"]}]}))?;
    grid.expect("z/a", &[(server.clone(), "timeout")])?;
    for node in &context.cluster.nodes {
        context.cortenctl_on(node, &["patch", "-p", "cluster: {network: {cni: {networkPolicy: false}}}"])?;
    }
    grid.expect("z/a", &[(server, "ok")])?;
    // The ranges have no spare address.
    context.kubectl("delete pod b -n y --timeout=120s")?;
    let node = &context.cluster.nodes[0].name;
    grid::apply(context, &[grid::pod("y", "late", &json!({}), node, &container("main", &["sleep"]))])?;
    context.kubectl("wait --for=condition=Ready pod/late -n y --timeout=120s").map(drop)
}

fn tables(grid: &mut Grid<'_>) -> Result<()> {
    let (written, _) = apimachinery::yaml::parse(include_bytes!("policies.yaml")).map_err(|error| anyhow!(error))?;
    let mut cases: Vec<(String, Value)> = written.as_object().cloned().into_iter().flatten().collect();
    let all: Vec<IpAddr> = grid.world.pods.iter().flat_map(addresses).collect();
    let mut numbers = Random(options().seed.unwrap_or(1));
    let mut random = Generator { below: &mut |limit| numbers.below(limit), addresses: &all };
    let random_cases = options().rounds.unwrap_or(RANDOM);
    for index in 0..random_cases {
        let specs =
            NAMESPACES.map(|name| (name, (0..random.pick(&[1, 1, 2])).map(|_| random.policy()).collect::<Value>()));
        cases.push((format!("random case {index}"), specs.into_iter().collect()));
    }
    let start = Instant::now();
    let mut policies = 0;
    let mut blocked = 0;
    let mut allowed = 0;
    for (name, specs) in &cases {
        grid.set_policies(specs)?;
        let counts = grid.check(name)?;
        (policies, blocked, allowed) = (policies + grid.world.policies.len(), blocked + counts[0], allowed + counts[1]);
    }
    let tables = cases.len();
    let seconds = start.elapsed().as_secs();
    println!(
        "  {tables} tables of {policies} policies in {seconds} s: {blocked} connections blocked, {allowed} allowed"
    );
    ensure!(policies >= LEAST_POLICIES || random_cases < RANDOM, "the tables cover only {policies} policies");
    Ok(())
}

/// Policies follow the labels of pods and namespaces.
fn labels(grid: &mut Grid<'_>) -> Result<()> {
    let marked = json!({"matchLabels": {"extra": "yes"}});
    let peers = json!([{"namespaceSelector": marked}, {"namespaceSelector": {}, "podSelector": marked}]);
    grid.set_policies(&json!({"x": [{"podSelector": marked, "ingress": [{"from": peers}]}]}))?;
    for change in ["pod a b -n x extra=yes", "namespace y extra=yes", "pod b -n z extra=yes", "pod a -n x extra-"] {
        grid.context.kubectl(&format!("label {change}"))?;
        grid.read_labels()?;
        grid.check(change)?;
    }
    Ok(())
}

/// Policies see the pod behind a Service, and cluster DNS as upstream's pods.
fn services(grid: &mut Grid<'_>) -> Result<()> {
    let context = grid.context;
    let service_address = |words: &str| -> Result<Vec<IpAddr>> {
        let service = context.get(&format!("service {words}"))?;
        Ok(items(&service["spec"]["clusterIPs"]).iter().filter_map(|ip| ip.as_str()?.parse().ok()).collect())
    };
    let mut expected = Vec::new();
    // The client is z/c, which cannot block itself.
    for (name, outcome) in [("a", "timeout"), ("b", "ok"), ("c", "ok")] {
        context.kubectl(&format!("expose pod {name} -n z --port=8000 --target-port=80"))?;
        expected.push((target("tcp", service_address(&format!("{name} -n z"))?[0], 8000), outcome));
    }
    let dns = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    let to_dns = json!({"to": [dns], "ports": [{"protocol": "UDP", "port": 53}, {"protocol": "TCP", "port": 53}]});
    let to_b = json!({"to": [{"podSelector": {"matchLabels": {"pod": "b"}}}], "ports": [{"port": 80}]});
    let only = |rule: &Value| json!({"z": [{"podSelector": {"matchLabels": {"pod": "c"}}, "egress": [rule]}]});
    grid.set_policies(&only(&to_b))?;
    let servers = service_address("kube-dns -n kube-system")?;
    // The server finds a probe too short for a query, and closes the connection.
    let at_dns = |outcome| servers.iter().map(move |server| (target("tcp", *server, 53), outcome));
    expected.extend(at_dns("timeout"));
    grid.expect("z/c", &expected)?;
    grid.set_policies(&only(&to_dns))?;
    grid.expect("z/c", &at_dns("error").collect::<Vec<_>>())?;
    let resolve = "exec c -n z -- /test-web resolve kubernetes.default.svc.cluster.local.";
    context.eventually("a name that resolves", || context.kubectl(resolve).map(drop)).map(drop)
}

/// A flow ends with the policy that allowed it.
fn open_connections(grid: &mut Grid<'_>) -> Result<()> {
    let context = grid.context;
    let server = grid.address("y/a")?;
    let ask = format!("exec a -n z -- /test-web datagram 7000 {server}:80");
    let only =
        |port: u16| json!({"y": [{"podSelector": {}, "ingress": [{"ports": [{"protocol": "UDP", "port": port}]}]}]});
    let outcomes = |at_80, at_81| [(target("udp", server, 80), at_80), (target("udp", server, 81), at_81)];
    grid.set_policies(&only(80))?;
    grid.expect("z/a", &outcomes("ok", "timeout"))?;
    context.eventually("an established flow", || context.kubectl(&ask).map(drop))?;
    grid.set_policies(&only(81))?;
    grid.expect("z/a", &outcomes("timeout", "ok"))?;
    context.kubectl_fails(&ask).map(drop)
}

/// A short check for any cluster: a policy that selects peers by label is in force from a pod's start.
pub fn on_one_node(context: &Context) -> Result<()> {
    let pod = |name: &str, args: &[&str]| {
        grid::pod("default", name, &json!({"role": name}), &context.node().name, &container("main", args))
    };
    let spec = json!({"podSelector": {"matchLabels": {"role": "server"}},
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}]}]});
    let metadata = json!({"name": "friends"});
    let policy =
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
    let objects = [policy, pod("server", &["listen", "tcp:80"]), pod("friend", &["sleep"]), pod("foe", &["sleep"])];
    context.eventually("pods that are admitted", || grid::apply(context, &objects))?;
    context.kubectl("wait --for=condition=Ready pod -l role --timeout=300s")?;
    let address = addresses(&context.get("pod server")?).next().context("the server has no address")?;
    let probe = |pod: &str, outcome: &str| {
        let line = context.kubectl(&format!("exec {pod} -- /test-web probe {}", target("tcp", address, 80)))?;
        ensure!(line.split_whitespace().nth(1) == Some(outcome), "from {pod}: {line}");
        Ok(())
    };
    context.eventually("an answer for the friend", || probe("friend", "ok"))?;
    probe("foe", "timeout")?;
    context.kubectl("delete networkpolicy/friends pod/server pod/friend pod/foe --timeout=120s").map(drop)
}
