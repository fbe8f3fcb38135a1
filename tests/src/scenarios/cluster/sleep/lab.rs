//! A control plane, and a worker with a BMC and a label that was set by hand.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use qemu::{Node, Size, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::cluster::repair::{set, wait_for};
use crate::scenarios::config::apply::contains;
use crate::support::bmc::{Bmc, PASSWORD, USERNAME};
use crate::support::volumes;

/// Under a prefix that no kubelet may set.
pub const LABEL: &str = "node-restriction.kubernetes.io/fast";
pub const POOL: &str = "
apiVersion: metal.corten.dev/v1
kind: MachinePool
metadata: {name: all}
spec: {selector: {}, sleepAfter: 2s}
";
pub const TIMEOUT: Duration = Duration::from_secs(180);
const UUIDS: [&str; 2] = ["0b8e5f14-63d2-4a79-9c05-e1f7a24d86b3", "d47a90c6-2e1b-48f3-a6d8-35c0b9e7f142"];

type Step = (&'static str, fn(&Lab<'_>) -> Result<()>);

pub struct Lab<'a> {
    pub context: &'a Context,
    pub worker: &'a Node,
    pub bmc: Bmc,
    /// The worker's Node before any sleep.
    pub first_node: Value,
}

pub fn run(context: &Context, name: &str, steps: &[Step]) -> Result<()> {
    context.on_cluster(name, Size { control_planes: 1, workers: 1 }, |context| {
        let start = Instant::now();
        let firewall = json!({"default": "drop", "rules": [{"ports": [6443], "from": [BRIDGE_ADDRESS]}]});
        let cluster = json!({"machines": {"enabled": true}, "network": {"cni": {"encapsulation": "vxlan"}}});
        context.patch_configs(&json!({"machine": {"network": {"firewall": firewall}}, "cluster": cluster}))?;
        up::boot(&context.cluster, &context.artifacts, start)?;
        let lab = Lab::new(context).inspect_err(|_| explain(context))?;
        for (name, step) in steps {
            up::progress(start, name);
            step(&lab).context(*name).inspect_err(|_| explain(context))?;
        }
        Ok(())
    })
}

fn explain(context: &Context) {
    let objects = ["machines -o yaml", "nodes,pods,pvc,pdb,csistoragecapacities -A -o wide", "events"];
    let state = objects.map(|words| context.kubectl(&format!("get {words}")));
    let logs = ["machined", "metal-controller-manager"].map(|it| context.cortenctl_on(context.node(), &["logs", it]));
    state.into_iter().chain(logs).flatten().for_each(|text| println!("{text}"));
}

/// Returns a pod that fits only on the worker.
pub fn pod(name: &str) -> Value {
    let containers = json!([{"name": "c", "image": "corten.local/test-web:v1", "args": ["serve", "--port", "8080"]}]);
    let spec = json!({"nodeSelector": {LABEL: "true"}, "containers": containers});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
}

impl<'a> Lab<'a> {
    fn new(context: &'a Context) -> Result<Self> {
        let worker = &context.cluster.nodes[1];
        context.prepare()?;
        volumes::create(context, &[volumes::directory_class()])?;
        context.kubectl(&format!("label node {} {LABEL}=true", worker.name))?;
        let first_node = context.get(&format!("node {}", worker.name))?;
        let mut spec = Value::Null;
        context.within(TIMEOUT, "a Machine with a MAC address", || {
            spec = context.get(&format!("machine {}", worker.name))?["spec"].take();
            spec["macs"][0].as_str().map(drop).context("none")
        })?;
        // Nodes in namespaces have the host's UUID, if any.
        let uuid = spec["uuid"].as_str().unwrap_or(UUIDS[0]);
        let lab = Self { context, worker, bmc: Bmc::start(context, worker, uuid)?, first_node };
        lab.wait("the other Machine", || set(context, context.node(), json!({"uuid": UUIDS[1]})))?;
        let keys = format!("--from-literal=username={USERNAME} --from-literal=password={PASSWORD}");
        context.kubectl(&format!("create secret generic bmc -n corten-machines {keys}"))?;
        set(context, worker, json!({"uuid": uuid, "bmc": {"url": lab.bmc.url, "secretRef": {"name": "bmc"}}}))?;
        wait_for(context, worker, "PowerControl", "Verified")?;
        // What it has not published before its sleep cannot wake it.
        let nodes = r#"{.items[?(@.storageClassName=="local-directory")].nodeTopology}"#;
        lab.shows(&format!("get csistoragecapacities -A -o jsonpath={nodes}"), &worker.name)?;
        Ok(lab)
    }

    pub fn wait(&self, description: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
        self.context.within(TIMEOUT, description, check).map(drop)
    }

    /// Waits until a command of kubectl prints the text.
    pub fn shows(&self, command: &str, text: &str) -> Result<()> {
        self.wait(&format!("kubectl {command}"), || contains(&self.context.kubectl(command)?, text))
    }

    pub fn is_on(&self) -> bool {
        self.context.driver().is_on(&self.context.cluster, self.worker)
    }

    pub fn tell_to_shut_down(&self, Node { name, .. }: &Node) -> Result<()> {
        let boot = self.context.kubectl(&format!("get node {name} -o jsonpath={{.status.nodeInfo.bootID}}"))?;
        self.context.kubectl(&format!("annotate node {name} metal.corten.dev/shutdown={boot}")).map(drop)
    }

    pub fn sleeps(&self) -> Result<()> {
        let name = &self.worker.name;
        let format = "{.status.phase},{.status.autoscaler.sleep}";
        self.shows(&format!("get machine {name} -o jsonpath={format}"), "Asleep,true")?;
        ensure!(!self.is_on(), "it is on");
        contains(&self.context.kubectl_fails(&format!("get node {name}"))?, "NotFound")
    }

    /// Prints the time until the BMC's first order. That includes kubectl's start, the scheduler, and a poll's pause.
    pub fn wake_with(&self, pod: &Value) -> Result<()> {
        let start = Instant::now();
        self.context.create_raw("/api/v1/namespaces/default/pods", &pod.to_string())?;
        self.wait("the order to power on", || self.bmc.orders().first().map(drop).context("none"))?;
        let took = start.elapsed();
        println!("  the BMC had its order at most {took:.2?} after the pod was created (target 1 s)");
        Ok(())
    }
}
