//! Replays incidents that have brought down large Kubernetes clusters, one after another, on the fully loaded cluster
//! of the load test. The test fails if a healthy node is marked NotReady or a pod is evicted. It also reports the
//! latency of an administrator's writes, compared with upstream's SLO for API calls.
//!
//! An *agent* is a simulated DaemonSet pod that sends expensive list requests from every node.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use client::resource::{CLUSTERROLES, EVENTS, NAMESPACES, NODES, SERVICES};
use client::{Client, ListParams, Patch, Resource};
use daemon::backoff::jitter;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, TryStreamExt as _};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tests::api::session::Server;
use tests::support::shapes;
use tests::support::stack::Component;

use super::Test;
use super::report::{CALL_SLO, Report, compare_with_slo};
use super::workloads::{DAEMON_SET, DAEMONSETS, FIRST_NAMESPACE};

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// The list requests that agents send: the query string, the Accept header and the Accept-Encoding header.
const REQUESTS: [(&str, &str, &str); 4] = [
    ("", "application/json", "identity"),
    ("limit=500", PROTOBUF, "gzip"),
    ("watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&timeoutSeconds=1", PROTOBUF, "gzip"),
    ("", "application/json;as=Table;g=meta.k8s.io;v=v1", "gzip"),
];

/// The first step of an incident, which causes an outage and ends it. Write latency is not measured during this step.
type Outage = for<'a> fn(&'a mut Test, &'a mut Report) -> LocalBoxFuture<'a, Result<()>>;
/// The second step of an incident, during which the latency of the administrator's writes is measured.
type Load = for<'a> fn(&'a mut Test) -> LocalBoxFuture<'a, Result<()>>;

const NO_OUTAGE: Outage = |_, _| async { Ok(()) }.boxed_local();
/// Adds no load and only waits, so that the latency is measured while the cluster recovers from the outage.
const RECOVERY: Load = |test| tokio::time::sleep(incident_duration(test)).map(Ok).boxed_local();

/// Each incident's name, outage and load. The numbers refer to issues of kubernetes/kubernetes. The incident in which
/// nodes die must come last, because those nodes are not restarted.
const INCIDENTS: [(&str, Outage, Load); 7] = [
    ("the API server restarts (#86483)", |test, report| restart_api_server(test, report).boxed_local(), RECOVERY),
    ("an agent on every node keeps listing all nodes", NO_OUTAGE, |test| {
        agents(test, "nodes", Duration::MAX).boxed_local()
    }),
    ("an agent on every node lists all pods", NO_OUTAGE, |test| agents(test, "pods", Duration::ZERO).boxed_local()),
    ("the store takes no writes, as when it is full", |test, _| freeze_store(test).boxed_local(), RECOVERY),
    ("nodes join a Service that spans all", NO_OUTAGE, |test| grow_behind_service(test).boxed_local()),
    ("the controller manager restarts (#22669)", |test, report| restart_manager(test, report).boxed_local(), RECOVERY),
    ("a fifth of the nodes die (#77733)", NO_OUTAGE, |test| lose_nodes(test).boxed_local()),
];

pub async fn run(test: &mut Test, report: &mut Report) -> Result<()> {
    // Allow the agents to list and watch nodes and pods.
    let metadata = json!({"name": "agents"});
    let binding = json!({"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": "agents"},
        "subjects": [{"kind": "Group", "name": "system:serviceaccounts"}]});
    let rule = json!({"apiGroups": [""], "resources": ["nodes", "pods"], "verbs": ["list", "watch"]});
    test.admin.create(CLUSTERROLES, None, &json!({"metadata": metadata, "rules": [rule]})).await?;
    let bindings = Resource { plural: "clusterrolebindings", kind: "ClusterRoleBinding", ..CLUSTERROLES };
    test.admin.create(bindings, None, &binding).await?;
    let mut harmful = Vec::new();
    // The numbers of nodes marked NotReady and of evicted pods, before the current incident.
    let mut earlier_counts = (0, 0);
    for (name, outage, load) in INCIDENTS {
        outage(test, report).await.context(name)?;
        let admin = test.stack.client()?;
        let is_over = Cell::new(false);
        let load = load(test).inspect(|_| is_over.set(true));
        let probe = probe(&admin, &is_over).map(|outcome| outcome.context("the administrator"));
        let ((), mut latencies) = tokio::try_join!(load, probe).context(name)?;
        report.phase(name, &test.stack);
        latencies.sort_by(f64::total_cmp);
        let p99 = latencies[latencies.len() * 99 / 100];
        let verdict = compare_with_slo(p99, CALL_SLO);
        println!("  an administrator's write takes {p99:.2} s at the 99th percentile ({verdict})");
        let (not_ready, evicted) = count_not_ready_and_evicted(test).await.context(name)?;
        println!("  so far, {not_ready} healthy nodes were marked NotReady, and {evicted} pods were evicted");
        if (not_ready, evicted) != earlier_counts {
            harmful.push(name);
        }
        earlier_counts = (not_ready, evicted);
    }
    ensure!(harmful.is_empty(), "these incidents made healthy nodes NotReady or evicted pods: {}", harmful.join("; "));
    Ok(())
}

/// Returns the duration of an incident, which exceeds the grace period after which a silent node is marked NotReady.
fn incident_duration(test: &Test) -> Duration {
    test.grace.mul_f64(1.2)
}

/// Patches the DaemonSet repeatedly until the incident is over, but at least once, and returns the latencies in
/// seconds. A write that is in flight when the incident ends is awaited, so that a hanging write is not overlooked.
async fn probe(admin: &Client, is_over: &Cell<bool>) -> Result<Vec<f64>> {
    let mut latencies = Vec::new();
    while latencies.is_empty() || !is_over.get() {
        let patch =
            Patch::Merge(json!({"metadata": {"annotations": {"probed": apimachinery::time::now_rfc3339_micro()}}}));
        let started = Instant::now();
        admin.patch(DAEMONSETS, Some(FIRST_NAMESPACE), DAEMON_SET, None, &patch).await?;
        latencies.push(started.elapsed().as_secs_f64());
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    Ok(latencies)
}

/// Returns the number of healthy nodes that were marked NotReady, and the number of evicted pods.
async fn count_not_ready_and_evicted(test: &Test) -> Result<(usize, usize)> {
    let params = ListParams { field_selector: "reason=NodeNotReady".to_owned(), ..ListParams::default() };
    let events = test.admin.list(EVENTS, Some("default"), &params).await?.items;
    let was_not_ready = |number: &usize| {
        let node = shapes::node(*number);
        events.iter().any(|event| event["involvedObject"]["name"] == meta::name(&node))
    };
    let not_ready = (0..test.running_nodes.len()).filter(was_not_ready).count();
    // No incident deletes pods, so every running pod that was deleted (`ended`) counts as evicted.
    Ok((not_ready, test.fleet.ended.load(Ordering::Relaxed)))
}

async fn restart_api_server(test: &mut Test, report: &mut Report) -> Result<()> {
    test.stack.kill("kube-apiserver")?;
    report.restart("kube-apiserver");
    test.stack.run_api().await
}

async fn restart_manager(test: &mut Test, report: &mut Report) -> Result<()> {
    test.stack.kill(Component::ControllerManager.name())?;
    report.restart(Component::ControllerManager.name());
    test.start_component(Component::ControllerManager)
}

/// Runs one agent per node, all with the same ServiceAccount. Each agent repeats its list request until `duration` has
/// elapsed, or until the incident ends, so a `duration` of zero means one successful request. Like client-go, an agent
/// retries after a response with Retry-After.
async fn agents(test: &mut Test, plural: &'static str, duration: Duration) -> Result<()> {
    let user = format!("system:serviceaccount:{FIRST_NAMESPACE}:{DAEMON_SET}");
    let tls = test.stack.tls_of(&user, &["system:serviceaccounts"])?;
    let server = Server { address: test.stack.api_address(), tls };
    let nodes = test.nodes;
    let time_limit = incident_duration(test);
    let run = async move || {
        let started = Instant::now();
        let served = Cell::new(0);
        let agent = async |(query, accept, encoding)| {
            let mut session = server.open().await?;
            let path = format!("/api/v1/{plural}?resourceVersion=0&{query}");
            loop {
                let reply = session.discard(&path, &[("accept", accept), ("accept-encoding", encoding)]).await?;
                if let Some(seconds) = reply.headers.get("retry-after") {
                    tokio::time::sleep(jitter(Duration::from_secs(seconds.to_str()?.parse()?), 0.5)).await;
                    continue;
                }
                ensure!(reply.status == 200, "GET {path}: status {}", reply.status);
                served.set(served.get() + 1);
                if started.elapsed() >= duration {
                    return Ok(());
                }
            }
        };
        // `try_join_all` is not used because, with many futures, it holds back an error until all earlier futures end.
        let agents: FuturesUnordered<_> = REQUESTS.into_iter().cycle().take(nodes).map(agent).collect();
        // The timeout is not an error: it marks the end of the incident.
        if let Ok(outcome) = tokio::time::timeout(time_limit, agents.try_collect::<()>()).await {
            outcome?;
        }
        println!("the agents got {} lists", served.get());
        anyhow::Ok(())
    };
    // The agents get their own thread, so that they do not delay the simulated kubelets or the administrator.
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    tokio::task::spawn_blocking(move || runtime()?.block_on(run())).await?
}

async fn freeze_store(test: &mut Test) -> Result<()> {
    let store = Pid::from_raw(test.stack.pid("store").or_else(|_| test.stack.pid("etcd"))?.try_into()?);
    kill(store, Signal::SIGSTOP)?;
    tokio::time::sleep(incident_duration(test)).await;
    kill(store, Signal::SIGCONT)?;
    test.until("a ready API server", async || Ok(test.admin.get(NAMESPACES, None, FIRST_NAMESPACE).await.is_ok())).await
}

/// Creates a Service with an endpoint on every node, and then adds 10 % more nodes.
async fn grow_behind_service(test: &mut Test) -> Result<()> {
    let spec = json!({"selector": {"name": DAEMON_SET}, "ports": [{"port": 80, "targetPort": "http"}]});
    test.admin
        .create(SERVICES, Some(FIRST_NAMESPACE), &json!({"metadata": {"name": DAEMON_SET}, "spec": spec}))
        .await?;
    test.nodes += test.nodes.div_ceil(10);
    test.join().await?;
    test.until_available().await
}

/// Stops a fifth of the nodes by dropping their tasks, and waits until they are no longer Ready.
async fn lose_nodes(test: &mut Test) -> Result<()> {
    let dead = test.nodes.div_ceil(5);
    test.running_nodes.truncate(test.nodes - dead);
    tokio::time::sleep(incident_duration(test)).await;
    test.until("unready nodes", async || {
        let nodes = test.admin.list(NODES, None, &ListParams::default()).await?.items;
        Ok(nodes.iter().filter(|node| !meta::is_condition_true(node, "Ready")).count() >= dead)
    })
    .await
}
