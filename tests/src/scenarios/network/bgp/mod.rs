//! Two dual-stack nodes announce load balancer addresses and pod ranges to FRR, which forwards a client's requests.

pub mod router;
pub mod targets;

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use qemu::drivers::namespace::{gateway, ip, node_namespace};
use qemu::{Families, Node, up};
use serde_json::{Value, json};

use self::router::{CLIENT, PASSWORD, Router, TIMEOUT};
use super::pod_network::pods::{self, PORT};
use crate::context::Context;

/// The addresses of the Services: policy Cluster with the worker's pod, Local with both pods, Local with the worker's.
const CLUSTER: [&str; 2] = ["198.18.0.1", "2001:db8:b::1"];
const LOCAL: [&str; 2] = ["198.18.0.2", "2001:db8:b::2"];
const SINGLE: [&str; 2] = ["198.18.0.3", "2001:db8:b::3"];
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Gets the control plane and the worker.
type Step = fn(&Router<'_>, [&Node; 2]) -> Result<()>;

pub fn run(context: &Context) -> Result<()> {
    let steps: &[(&str, Step)] = &[
        ("pod ranges", pod_ranges),
        ("a pod that poses as its node", impostor),
        ("a restart of the speaker", restart),
        ("an excluded node, and one without a pod", withheld),
        ("other communities", communities),
        ("no API server", without_api_server),
        ("a shutdown, and BGP switched off", endings),
    ];
    // So slow that BFD stays up on an overloaded host.
    on_cluster(context, "e2ebgp", 5000, steps)
}

fn on_cluster(context: &Context, name: &str, bfd_interval_ms: u32, steps: &[(&str, Step)]) -> Result<()> {
    context.on_cluster(name, 2.into(), |context| {
        let start = Instant::now();
        let nodes = [&context.cluster.nodes[0], &context.cluster.nodes[1]];
        context.use_families(Families::Dual)?;
        up::boot(&context.cluster, &context.artifacts, start)?;
        let router = Router::start(context, bfd_interval_ms)?;
        let first: [(&str, Step); 2] = [("sessions", sessions), ("traffic", traffic)];
        let outcome = first.iter().chain(steps).try_for_each(|(name, step)| {
            up::progress(start, name);
            step(&router, nodes).with_context(|| name.to_string())
        });
        outcome.inspect_err(|_| explain(&router))
    })
}

fn explain(router: &Router<'_>) {
    let print = |said: Result<String>| println!("{:.4000}", said.unwrap_or_else(|error| format!("{error:#}")));
    router.site.print_logs();
    print(router.show("bgp all"));
    for node in &router.context.cluster.nodes {
        for words in [&["bgp"][..], &["bgp", "--routes"], &["logs", "bgp-speaker", "--tail", "20"]] {
            print(router.context.cortenctl_on(node, words));
        }
    }
}

fn patch(router: &Router<'_>, node: &Node, patch: &Value) -> Result<()> {
    router.context.cortenctl_on(node, &["patch", "--mode", "no-reboot", "-p", &patch.to_string()]).map(drop)
}

pub fn peering(node: &Node, asn: u32) -> Value {
    let peer = json!({"address": gateway(node), "asn": asn, "password": PASSWORD, "holdTime": "60s", "bfd": true});
    json!({"machine": {"network": {"bgp": {"asn": 64512, "peers": [peer], "podRanges": true}}}})
}

fn pool(communities: &[&str]) -> Value {
    let addresses = ["198.18.0.0/16", "2001:db8:b::/112"];
    let pool = json!({"name": "routed", "addresses": addresses, "announce": "bgp", "communities": communities});
    json!({"cluster": {"loadBalancerPools": [pool]}})
}

/// Waits for a line with all these parts. The text of a failure counts too, since `health` has other checks.
fn says(router: &Router<'_>, parts: &[&str], source: impl Fn() -> Result<String>) -> Result<()> {
    let found = router.context.within(TIMEOUT, &format!("{parts:?}"), || {
        let text = source().unwrap_or_else(|error| format!("{error:#}"));
        ensure!(text.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{text}");
        Ok(())
    });
    found.map(drop)
}

fn is_healthy(router: &Router<'_>, node: &Node) -> Result<()> {
    says(router, &["bgp", "all sessions are established"], || router.context.cortenctl_on(node, &["health"]))
}

/// BGP is switched on in a running cluster, at first with a wrong AS. The worker never learns of the pool.
fn sessions(router: &Router<'_>, [first, worker]: [&Node; 2]) -> Result<()> {
    let on_worker = |words: &[&str]| router.context.cortenctl_on(worker, words);
    patch(router, worker, &peering(worker, 64499))?;
    patch(router, first, &apimachinery::patch::merge(pool(&["64512:100"]), &peering(first, 64500))?)?;
    says(router, &["bgp", "Warning", "no session with", "64500"], || on_worker(&["health"]))?;
    patch(router, worker, &peering(worker, 64500))?;
    says(router, &["Established", " Up ", " yes "], || on_worker(&["bgp"]))?;
    ensure!(!on_worker(&["logs", "bgp-speaker"])?.contains(PASSWORD), "the log has the password");
    is_healthy(router, first)
}

fn traffic(router: &Router<'_>, [first, worker]: [&Node; 2]) -> Result<()> {
    let context = router.context;
    context.prepare()?;
    let pods = [("pod-1", first), ("pod-2", worker)].map(|(name, node)| {
        let mut pod = pods::manifest(name, node, &["listen".to_owned(), format!("tcp:{PORT}")]);
        pod["metadata"]["labels"]["tier"] = "web".into();
        pod
    });
    pods::start(context, &pods)?;
    for (name, addresses, policy, selector, nodes) in [
        ("cluster", CLUSTER, "Cluster", json!({"app": "pod-2"}), &[first, worker][..]),
        ("local", LOCAL, "Local", json!({"tier": "web"}), &[first, worker]),
        ("single", SINGLE, "Local", json!({"app": "pod-2"}), &[worker]),
    ] {
        let spec = json!({"type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "selector": selector,
            "externalTrafficPolicy": policy, "ports": [{"port": PORT}]});
        let metadata = json!({"name": name, "annotations": {"corten.dev/load-balancer-ips": addresses.join(",")}});
        context
            .apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}).to_string())?;
        router.expect(&addresses, nodes)?;
    }
    context.within(TIMEOUT, "answers through both nodes", || {
        for (family, client) in CLIENT.iter().enumerate() {
            let answers = |ips: [&str; 2]| (0..24).map(|_| router.ask(ips[family])).collect::<Result<BTreeSet<_>>>();
            let both = [format!("pod-1 {client}"), format!("pod-2 {client}")];
            let found = [answers(CLUSTER)?, answers(LOCAL)?, answers(SINGLE)?];
            // With the policy Cluster, the pod sees the node that took the request.
            ensure!(found[0].len() == 2 && found[1].iter().eq(&both) && found[2].iter().eq(&both[1..]), "{found:?}");
        }
        Ok(())
    })?;
    for node in [first, worker] {
        // A service that has said nothing has no log.
        let log = context.cortenctl_on(node, &["logs", "metal-controller-manager"]).unwrap_or_default();
        ensure!(!log.contains("announced addresses changed"), "announced at layer 2:\n{log}");
        let routes = ip(&node_namespace(&context.cluster, node), "route")?;
        ensure!(!routes.contains("198.18."), "{} has installed routes:\n{routes}", node.name);
    }
    println!("{}{}", context.cortenctl(&["bgp"])?, context.cortenctl(&["bgp", "--routes"])?);
    Ok(())
}

fn pod_ranges(router: &Router<'_>, nodes: [&Node; 2]) -> Result<()> {
    for node in nodes {
        let ranges = router.context.kubectl(&format!("get node {} -o jsonpath={{.spec.podCIDRs[*]}}", node.name))?;
        router.expect(&ranges.split_whitespace().collect::<Vec<_>>(), &[node])?;
    }
    let addresses = router.context.kubectl("get pods -o jsonpath={.items[*].status.podIPs[*].ip}")?;
    addresses.split_whitespace().try_for_each(|address| router.ask(address).map(drop))
}

/// The client's host stands in for a router without a password.
fn impostor(router: &Router<'_>, _: [&Node; 2]) -> Result<()> {
    for address in CLIENT {
        for (port, is_reached) in [(180, true), (179, false)] {
            let listener = linux::netns::run_in(&router.client, || TcpListener::bind((address, port)))??;
            listener.set_nonblocking(true)?;
            let probe = format!("exec pod-2 -- /test-web probe --timeout 300 tcp:{}", listener.local_addr()?);
            router.context.within(TIMEOUT, &format!("the verdict on {probe}"), || {
                let said = router.context.kubectl(&probe)?;
                ensure!(listener.accept().is_ok() == is_reached, "{said}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Makes requests, none of which may fail, for as long as `work` takes. Only the worker can take those to [`SINGLE`].
fn loses_no_request(router: &Router<'_>, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut count = 0;
        while !work.is_finished() {
            // TCP would hide a short gap.
            SINGLE.iter().try_for_each(|address| router.has_route(address, &[&router.context.cluster.nodes[1]]))?;
            for address in SINGLE.iter().chain(&CLUSTER) {
                router.ask(address)?;
                count += 1;
            }
        }
        println!("  none of {count} requests was lost");
        work.join().map_err(|_| anyhow!("a panic"))?
    })
}

fn restart_speaker(router: &Router<'_>, node: &Node) -> Result<()> {
    let call = |words: &[&str]| router.context.cortenctl_on(node, words);
    call(&["services", "stop", "bgp-speaker"])?;
    says(router, &["bgp-speaker", "Stopped"], || call(&["services"]))?;
    call(&["services", "start", "bgp-speaker"]).map(drop)
}

fn restart(router: &Router<'_>, [_, worker]: [&Node; 2]) -> Result<()> {
    loses_no_request(router, || restart_speaker(router, worker).and_then(|()| is_healthy(router, worker)))
}

fn withheld(router: &Router<'_>, [first, worker]: [&Node; 2]) -> Result<()> {
    let context = router.context;
    context.kubectl(&format!("label node {} {EXCLUDED}=", first.name))?;
    router.expect(&[CLUSTER, LOCAL].concat(), &[worker])?;
    context.kubectl("label pod pod-1 tier-")?;
    context.kubectl(&format!("label node {} {EXCLUDED}-", first.name))?;
    says(router, &[LOCAL[0], "default/local", "no ready endpoint"], || context.cortenctl(&["bgp", "--routes"]))?;
    router.expect(&CLUSTER, &[first, worker])?;
    router.expect(&LOCAL, &[worker])?;
    context.kubectl("delete service local")?;
    router.expect(&LOCAL, &[])
}

fn communities(router: &Router<'_>, [first, _]: [&Node; 2]) -> Result<()> {
    let route = || router.show(&format!("bgp ipv4 unicast {}/32", SINGLE[0]));
    says(router, &["Community: 64512:100"], route)?;
    patch(router, first, &pool(&["no-export", "4200000000:1:2"]))?;
    says(router, &["Community: no-export"], route)?;
    says(router, &["Large Community: 4200000000:1:2"], route)
}

/// The first speaker keeps its routes, and the router keeps those of the second, which starts without any.
fn without_api_server(router: &Router<'_>, [first, worker]: [&Node; 2]) -> Result<()> {
    let context = router.context;
    context.cortenctl_on(first, &["services", "stop", "kube-apiserver"])?;
    says(router, &["kube-apiserver", "Stopped"], || context.cortenctl_on(first, &["services"]))?;
    loses_no_request(router, || {
        restart_speaker(router, worker)?;
        says(router, &["Established", "waiting for the API server"], || context.cortenctl_on(worker, &["bgp"]))?;
        router.has_route(CLUSTER[0], &[first, worker])
    })?;
    context.cortenctl_on(first, &["services", "start", "kube-apiserver"])?;
    is_healthy(router, worker)
}

/// The routes would also go after the time for a restart, so the router must have heard why.
fn endings(router: &Router<'_>, [first, worker]: [&Node; 2]) -> Result<()> {
    let has_ceased = |node: &Node| {
        let parts: [&str; 2] = [&format!("received from neighbor {}", node.address), "Cease"];
        says(router, &parts, || Ok(router.site.read("bgpd.log")))
    };
    router.context.cortenctl_on(worker, &["shutdown"])?;
    has_ceased(worker)?;
    router.expect(&CLUSTER, &[first])?;
    patch(router, first, &json!({"machine": {"network": {"bgp": null}}}))?;
    has_ceased(first)?;
    router.expect(&CLUSTER, &[])
}
