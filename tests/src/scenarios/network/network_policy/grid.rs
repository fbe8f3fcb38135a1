//! Nine pods in three namespaces on two nodes, one more in the worker's network, and the table of who reaches whom.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use client::{Client, DeleteParams, Resource};
use qemu::DriverName;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::prober::Prober;
use super::specification::{Connection, World, addresses, items};
use crate::context::Context;

pub const NAMESPACES: [&str; 3] = ["x", "y", "z"];
const PODS: [&str; 3] = ["a", "b", "c"];
const POLICIES: Resource = Resource::new("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy", true);
const PORTS: [(&str, u16); 5] = [("TCP", 80), ("TCP", 81), ("UDP", 80), ("UDP", 81), ("SCTP", 80)];
/// The wait for an answer doubles with every table that does not match, as the machine may be busy.
const FIRST_TIMEOUT: Duration = Duration::from_millis(150);
const LAST_TIMEOUT: Duration = Duration::from_secs(10);
const CONVERGENCE: Duration = Duration::from_secs(60);
/// An emulated processor takes up to 20 s for the 500 probes of its pods, and some then miss their turn.
const FIRST_TIMEOUT_EMULATED: Duration = Duration::from_secs(5);
const CONVERGENCE_EMULATED: Duration = Duration::from_secs(240);

pub struct Grid<'a> {
    pub context: &'a Context,
    pub world: World,
    /// One for each pod of `world`, in its order.
    probers: Vec<Prober>,
    ports: &'static [(&'static str, u16)],
    runtime: Runtime,
    client: Client,
}

pub fn container(name: &str, args: &[&str]) -> Value {
    json!({"name": name, "image": "corten.local/test-web:v1", "args": args, "securityContext": {"runAsUser": 0}})
}

pub fn pod(namespace: &str, name: &str, labels: &Value, node: &str, container: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace, "name": name, "labels": labels},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
            "containers": [container]}})
}

pub fn apply(context: &Context, objects: &[Value]) -> Result<()> {
    context.apply(&json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()).map(drop)
}

pub fn target(protocol: &str, address: IpAddr, port: u16) -> String {
    format!("{}:{}", protocol.to_lowercase(), SocketAddr::new(address, port))
}

fn name(pod: &Value) -> String {
    ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or_default()).join("/")
}

/// Lists the pods, which alternate between the nodes: x/b, y/a, y/c and z/b are on the worker.
fn pods(context: &Context, ports: &[(&str, u16)]) -> Vec<Value> {
    let ports: Vec<String> =
        ports.iter().map(|(protocol, port)| format!("{}:{port}", protocol.to_lowercase())).collect();
    let server = container("main", &["listen"].into_iter().chain(ports.iter().map(String::as_str)).collect::<Vec<_>>());
    let node = |index: usize| context.cluster.nodes[index % 2].name.as_str();
    let one = |index: usize| {
        let name = PODS[index % 3];
        let mut server = server.clone();
        let web = json!({"name": if name == "c" { "other" } else { "web" }, "containerPort": 80 + index % 3});
        server["ports"] = json!([web, {"name": "stream", "containerPort": 81, "protocol": "UDP"}]);
        pod(NAMESPACES[index / 3], name, &json!({"pod": name}), node(index), &server)
    };
    // Its labels must neither isolate it nor let it pass.
    let mut host = pod("x", "host", &json!({"pod": "a"}), node(1), &server);
    host["spec"]["hostNetwork"] = true.into();
    (0..9).map(one).chain([host]).collect()
}

impl<'a> Grid<'a> {
    pub fn start(context: &'a Context, has_sctp: bool) -> Result<Grid<'a>> {
        let ports = &PORTS[..PORTS.len() - usize::from(!has_sctp)];
        let namespaces = NAMESPACES.map(|name| {
            let labels = json!({"ns": name, "pod-security.kubernetes.io/enforce": "privileged"});
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
        });
        apply(context, &namespaces)?;
        context.eventually("pods that are admitted", || apply(context, &pods(context, ports)))?;
        context.kubectl("wait --for=condition=Ready pod -A -l pod --timeout=300s")?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let client = runtime.block_on(async { Client::from_kubeconfig(&context.cluster.kubeconfig()) })?;
        let mut grid = Grid { context, world: World::default(), probers: Vec::new(), ports, runtime, client };
        grid.read_labels()?;
        for pod in &grid.world.pods {
            let name = name(pod);
            let (namespace, name) = name.split_once('/').unwrap_or_default();
            grid.probers.push(Prober::start(context, namespace, name)?);
        }
        Ok(grid)
    }

    /// Reads pods and namespaces again.
    pub fn read_labels(&mut self) -> Result<()> {
        self.world.pods = items(&self.context.get("pods -A -l pod")?["items"]).to_vec();
        self.world.namespaces = items(&self.context.get("namespaces")?["items"]).to_vec();
        Ok(())
    }

    fn index(&self, pod: &str) -> Result<usize> {
        self.world.pods.iter().position(|one| name(one) == pod).with_context(|| format!("there is no pod {pod}"))
    }

    /// Returns the first address of a pod that is named like `x/a`.
    pub fn address(&self, pod: &str) -> Result<IpAddr> {
        addresses(&self.world.pods[self.index(pod)?]).next().with_context(|| format!("{pod} has no address"))
    }

    pub fn prober(&mut self, pod: &str) -> Result<&mut Prober> {
        let index = self.index(pod)?;
        Ok(&mut self.probers[index])
    }

    /// Replaces all policies with a list of specs for each namespace. A policy whose name stays is updated.
    pub fn set_policies(&mut self, specs: &Value) -> Result<()> {
        let client = &self.client;
        let old = std::mem::take(&mut self.world.policies);
        for namespace in NAMESPACES {
            let existing = old.iter().filter(|policy| policy["metadata"]["namespace"] == namespace).count();
            let specs = items(&specs[namespace]);
            let place = Some(namespace);
            for (index, spec) in specs.iter().enumerate() {
                let name = format!("p{index}");
                let policy = json!({"metadata": {"name": name}, "spec": spec});
                let stored = if index < existing {
                    self.runtime.block_on(client.update(POLICIES, place, &name, &policy))
                } else {
                    self.runtime.block_on(client.create(POLICIES, place, &policy))
                };
                self.world.policies.push(stored.with_context(|| policy.to_string())?);
            }
            for index in specs.len()..existing {
                self.runtime.block_on(client.delete(
                    POLICIES,
                    place,
                    &format!("p{index}"),
                    &DeleteParams::default(),
                ))?;
            }
        }
        Ok(())
    }

    /// Waits until every pod reaches exactly the ports of all pods that the specification allows it. Returns the
    /// numbers of blocked and of allowed connections.
    pub fn check(&mut self, case: &str) -> Result<[usize; 2]> {
        let table: Vec<(Vec<String>, Vec<bool>)> = self.world.pods.iter().map(|pod| self.expected(pod)).collect();
        let Grid { context, probers, world, .. } = self;
        let (mut timeout, convergence) = match context.cluster.driver {
            DriverName::Namespace => (FIRST_TIMEOUT, CONVERGENCE),
            DriverName::Qemu => (FIRST_TIMEOUT_EMULATED, CONVERGENCE_EMULATED),
        };
        let compared = context.within(convergence, case, || {
            probers.iter_mut().zip(&table).try_for_each(|(prober, (targets, _))| prober.send(targets, timeout))?;
            timeout = (timeout * 2).min(LAST_TIMEOUT);
            let mut wrong = Vec::new();
            for ((prober, (targets, allowed)), pod) in probers.iter().zip(&table).zip(&world.pods) {
                for ((outcome, target), allowed) in prober.receive(targets)?.iter().zip(targets).zip(allowed) {
                    if outcome != if *allowed { "ok" } else { "timeout" } {
                        wrong.push(format!("{} to {target}: {outcome}", name(pod)));
                    }
                }
            }
            ensure!(wrong.is_empty(), "{} wrong, such as {:#?}", wrong.len(), &wrong[..wrong.len().min(20)]);
            Ok(())
        });
        compared.with_context(|| {
            let pods: Vec<_> = world.pods.iter().map(|pod| (name(pod), addresses(pod).collect::<Vec<_>>())).collect();
            let policies: Vec<_> = world.policies.iter().map(|policy| json!([name(policy), policy["spec"]])).collect();
            format!("pods {pods:?}, policies {}", json!(policies))
        })?;
        Ok([false, true].map(|kind| table.iter().flat_map(|(_, allowed)| allowed).filter(|one| **one == kind).count()))
    }

    /// Lists a pod's targets, and for each whether it is allowed.
    fn expected(&self, from: &Value) -> (Vec<String>, Vec<bool>) {
        let mut row = (Vec::new(), Vec::new());
        for to in &self.world.pods {
            let is_from_own_node =
                from["spec"]["hostNetwork"] == true && from["spec"]["nodeName"] == to["spec"]["nodeName"];
            for (client, server) in addresses(from).zip(addresses(to)) {
                for &(protocol, port) in self.ports {
                    row.0.push(target(protocol, server, port));
                    row.1.push(is_from_own_node || self.world.allows(Connection { client, server, protocol, port }));
                }
            }
        }
        row
    }

    /// Waits until a pod's probes have these outcomes.
    pub fn expect(&mut self, pod: &str, expected: &[(String, &str)]) -> Result<()> {
        let (targets, outcomes): (Vec<String>, Vec<&str>) = expected.iter().cloned().unzip();
        let context = self.context;
        let mut timeout = FIRST_TIMEOUT;
        let prober = self.prober(pod)?;
        let waited = context.within(CONVERGENCE, &format!("probes of {pod}"), || {
            let found = prober.probe(&targets, timeout)?;
            timeout = (timeout * 2).min(LAST_TIMEOUT);
            ensure!(found == outcomes, "{found:?} instead of {expected:?}");
            Ok(())
        });
        waited.map(drop)
    }
}
