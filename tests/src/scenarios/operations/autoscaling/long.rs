//! Scaling up and down by each source of metrics, with our controller manager and with upstream's, and the accuracy
//! of `kubectl top`, which needs a quiet host. Times are printed beside their targets, and do not fail the scenario.

use std::any::Any;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use apimachinery::tree::str_at;
use jiff::Timestamp;
use qemu::{Artifacts, DriverName, down, up};
use serde_json::{Value, json};

use super::load::Client;
use super::web::{self, Web};
use super::{NAMESPACE, top};
use crate::context::Context;
use crate::scenarios::config::apply::contains;
use crate::scenarios::network::load_balancer;
use crate::support::packages;

const CLUSTER: &str = "e2escale";
/// From a container's start to its line in `kubectl top`.
const APPEARANCE: Duration = Duration::from_secs(5);
/// From a jump in load to the new number of replicas: the default sync period, and 15 s.
const REACTION: Duration = Duration::from_secs(30);

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: gateway, namespace: $namespace}
spec:
  ingressClassName: corten
  rules:
  - host: web.example
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: gateway, port: {number: 80}}}}]}
";

/// A server, the metric by which it is scaled, and a load that lasts until it is dropped.
struct Case {
    name: &'static str,
    metric: fn() -> Value,
    load: fn(&Web<'_>) -> Result<Box<dyn Any>>,
}

const CASES: [Case; 4] = [
    Case { name: "cpu", metric: web::by_cpu, load: |web| Ok(Box::new(web.burn()?)) },
    Case {
        name: "memory",
        metric: || json!({"type": "Resource", "resource": {"name": "memory", "target": average("24Mi")}}),
        load: |web| Ok(Box::new(web.hold()?)),
    },
    Case {
        name: "gateway",
        metric: || {
            let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "gateway"});
            let metric = json!({"name": "requests-per-second"});
            json!({"type": "Object", "object": {"describedObject": ingress, "metric": metric, "target": average("1")}})
        },
        load: |web| Ok(Box::new(outside(web.context)?.repeat("/"))),
    },
    Case {
        name: "scraped",
        metric: || json!({"type": "Pods", "pods": {"metric": {"name": "http_requests"}, "target": average("1")}}),
        load: |web| Ok(Box::new(web.client()?.repeat("/"))),
    },
];

fn average(value: &str) -> Value {
    json!({"type": "AverageValue", "averageValue": value})
}

/// Returns a client that reaches the gateway through the load balancer.
fn outside(context: &Context) -> Result<Client> {
    let address = load_balancer::address(context, "gateway-ingress -n kube-system")?;
    Ok(Client { network: context.cluster.folder.join("segment.ns"), server: SocketAddr::new(address.parse()?, 80) })
}

pub fn run(context: &Context) -> Result<()> {
    let Some(programs) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    println!("  our controller manager");
    // A failure of ours must not hide how upstream's fares.
    let ours = on_cluster(context.artifacts.clone(), |context| {
        appearance(context)?;
        accuracy(context)?;
        scale_all(context)
    });
    println!("  upstream's controller manager");
    let mut upstream = context.artifacts.clone();
    upstream.replaced = vec![("usr/bin/kube-controller-manager".into(), programs.join("kube-controller-manager"))];
    ours.and(on_cluster(upstream, |context| {
        // Only upstream's log names files of Go.
        contains(&context.cortenctl(&["logs", "kube-controller-manager"])?, ".go:")?;
        scale_all(context)
    }))
}

fn on_cluster(artifacts: Artifacts, trial: impl FnOnce(&Context) -> Result<()>) -> Result<()> {
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, DriverName::Namespace, 1, &artifacts)?;
    Context { cluster, artifacts }.run_and_remove(|context| {
        // Upstream's controller manager lacks the flags of the SPIFFE signer.
        context.patch_configs(&json!({"cluster": {"gateway": {"enabled": true}, "spiffe": {"disabled": true}}}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        context.kubectl(&format!("create namespace {NAMESPACE}"))?;
        trial(context)
    })
}

fn appearance(context: &Context) -> Result<()> {
    for name in ["first", "second", "third"] {
        let run = format!("run {name} -n {NAMESPACE} --image=corten.local/test-web:v1");
        context.eventually("an admitted pod", || context.kubectl(&run).map(drop))?;
        context.eventually("a new pod in kubectl top", || {
            context.kubectl(&format!("top pod {name} -n {NAMESPACE}")).map(drop)
        })?;
        let seen = Timestamp::now();
        let pod = context.get(&format!("pod {name} -n {NAMESPACE}"))?;
        // In whole seconds, which counts against us.
        let started: Timestamp =
            str_at(&pod["status"]["containerStatuses"][0], &["state", "running", "startedAt"]).parse()?;
        let took = seen.duration_since(started).unsigned_abs();
        println!("    a pod shows in kubectl top {took:.1?} after its start (target {APPEARANCE:?})");
    }
    Ok(())
}

fn accuracy(context: &Context) -> Result<()> {
    let web = Web::start(context, "steady")?;
    let _load = (web.hold()?, web.burn()?);
    // The node's numbers are not steady, so they agree only if they were taken close enough in time.
    context.eventually("agreement on the node", || top::compare(&web)?.check(|_| true))?;
    for _ in 0..3 {
        let comparison = top::compare(&web)?;
        println!("    kubectl top and the kernel: {comparison:.1?}");
        comparison.check(|name| !name.starts_with(&context.node().name))?;
    }
    Ok(())
}

fn scale_all(context: &Context) -> Result<()> {
    context.apply(&INGRESS.replace("$namespace", NAMESPACE))?;
    context.eventually("the gateway's address", || outside(context).map(drop))?;
    std::thread::scope(|scope| {
        let running = CASES.each_ref().map(|case| scope.spawn(move || up_and_down(context, case)));
        running.into_iter().try_for_each(|case| case.join().map_err(|_| anyhow!("panicked"))?)
    })
}

fn up_and_down(context: &Context, case: &Case) -> Result<()> {
    let name = case.name;
    let web = Web::start(context, name)?;
    web.autoscale(&(case.metric)())?;
    context.eventually(&format!("the metric of the idle server {name}"), || web.expect_replicas(1))?;
    let load = (case.load)(&web)?;
    let up = context.eventually(&format!("a second replica of {name}"), || web.expect_replicas(2))?;
    context.kubectl(&format!("rollout status deployment {name} -n {NAMESPACE} --timeout=5m"))?;
    drop(load);
    let down = context.eventually(&format!("a single replica of {name}"), || web.expect_replicas(1))?;
    println!("    by {name}: up after {up:.1?} (target {REACTION:?}), down after {down:.1?}");
    Ok(())
}
