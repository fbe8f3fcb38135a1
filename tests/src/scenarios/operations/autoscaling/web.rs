//! A web server with a Service, and its autoscaler.

use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};

use anyhow::{Result, ensure};
use apimachinery::tree::str_at;
use serde_json::{Value, json};

use super::NAMESPACE;
use super::load::{Client, Load};
use crate::context::{Context, condition};
use crate::support::plugin;

/// The memory that [`Web::hold`] occupies.
pub const HELD_MIB: u8 = 64;

/// The limit makes the use under load steady, and keeps the host calm.
const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: $name, namespace: $namespace}
spec:
  selector: {matchLabels: {app: $name}}
  template:
    metadata: {labels: {app: $name}, annotations: {prometheus.io/scrape: "true"}}
    spec:
      containers:
      - name: server
        image: corten.local/test-web:v1
        ports: [{containerPort: 8080}]
        resources: {requests: {cpu: 100m}, limits: {cpu: 100m}}
      - {name: idle, image: "corten.local/test-web:v1", args: [sleep], resources: {requests: {cpu: 1m}}}
---
apiVersion: v1
kind: Service
metadata: {name: $name, namespace: $namespace}
spec: {selector: {app: $name}, ports: [{port: 80, targetPort: 8080}]}
"#;

pub struct Web<'a> {
    pub context: &'a Context,
    pub name: &'static str,
    address: SocketAddr,
}

/// A metric that [`Web::burn`] exceeds fivefold.
pub fn by_cpu() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 20}}})
}

impl<'a> Web<'a> {
    /// Returns once the Service answers.
    pub fn start(context: &'a Context, name: &'static str) -> Result<Self> {
        context.apply(&MANIFEST.replace("$namespace", NAMESPACE).replace("$name", name))?;
        let service = context.get(&format!("service {name} -n {NAMESPACE}"))?;
        let web =
            Web { context, name, address: SocketAddr::new(str_at(&service, &["spec", "clusterIP"]).parse()?, 80) };
        context.eventually("the web server", || Ok(web.client()?.send("/")?.read_exact(&mut [0])?))?;
        Ok(web)
    }

    /// Returns a client on the node.
    pub fn client(&self) -> Result<Client> {
        let network = format!("/proc/{}/ns/net", plugin::init_process(self.context)?).into();
        Ok(Client { network, server: self.address })
    }

    pub fn burn(&self) -> Result<Load> {
        Ok(self.client()?.repeat("/burn/200"))
    }

    /// Occupies memory in one pod until the connection is dropped.
    pub fn hold(&self) -> Result<TcpStream> {
        self.client()?.send(&format!("/hold/{HELD_MIB}"))
    }

    /// Scales between one and two replicas. All is default, but for the five minutes before scaling down.
    pub fn autoscale(&self, metric: &Value) -> Result<()> {
        let autoscaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": self.name, "namespace": NAMESPACE},
            "spec": {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": self.name},
                "maxReplicas": 2, "metrics": [metric], "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}}});
        self.context.apply(&autoscaler.to_string()).map(drop)
    }

    /// Checks that the autoscaler has a metric, and has asked for so many replicas.
    pub fn expect_replicas(&self, count: u64) -> Result<()> {
        let both = self.context.get(&format!("deployment,horizontalpodautoscaler {} -n {NAMESPACE}", self.name))?;
        let autoscaler = &both["items"][1];
        let is_active = condition(autoscaler, "ScalingActive").is_some_and(|active| active["status"] == "True");
        ensure!(is_active && both["items"][0]["spec"]["replicas"] == count, "{}", autoscaler["status"]);
        Ok(())
    }
}
