//! Session affinity, UDP Services, host ports and kube-proxy's health endpoints.

use anyhow::{Result, bail, ensure};

use crate::context::Context;
use crate::scenarios::pods::workload;

/// A pod with host ports, including a node-local one and the DNS port, and a host-network pod.
const HOST_PORTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: doors}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: corten.local/test-web:v1
    ports:
    - {containerPort: 8080, hostPort: 18080}
    - {containerPort: 8080, hostPort: 18081, hostIP: 127.0.0.1}
    - {containerPort: 8080, hostPort: 53, protocol: UDP}
---
apiVersion: v1
kind: Pod
metadata: {name: host}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  containers: [{name: host, image: "corten.local/test-web:v1", args: [sleep]}]
"#;

/// A pod that can forge packets: NET_RAW is among the capabilities that the runtime gives to root.
pub const FORGER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: forger}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: forger
    image: corten.local/test-web:v1
    args: [sleep]
    securityContext: {runAsUser: 0}
"#;

/// Without affinity, this many responses come from one of two replicas about once in a thousand runs.
const ANSWERS: u32 = 10;

pub fn run(context: &Context) -> Result<()> {
    workload::bring_up(context)?;
    affinity(context)?;
    datagrams(context)?;
    host_ports(context)?;
    workload::take_down(context)
}

/// Affinity holds even when another Service's endpoints cause the rules to be rewritten.
fn affinity(context: &Context) -> Result<()> {
    let ask = |name: &str| context.kubectl(&format!("exec client -- /test-web get http://{name}/"));
    let expose = |name: &str, affinity: &str| -> Result<()> {
        context.kubectl(&format!(
            "expose deployment web --name={name} --port=80 --target-port=http --session-affinity={affinity}"
        ))?;
        context.eventually("an answer of the new Service", || ask(name).map(drop)).map(drop)
    };
    expose("sticky", "ClientIP")?;
    let first = ask("sticky")?;
    for number in 0..ANSWERS {
        if number == ANSWERS / 2 {
            expose("other", "None")?;
        }
        let response = ask("sticky")?;
        ensure!(response == first, "answer {number} came from {response:?}, the first from {first:?}");
    }
    // The kernel rejects entries whose remaining time exceeds a shortened timeout.
    let shorter = r#"{"spec":{"sessionAffinityConfig":{"clientIP":{"timeoutSeconds":60}}}}"#;
    context.kubectl(&format!("patch service sticky --patch={shorter}"))?;
    expose("late", "None")?;
    context.kubectl("delete service sticky other late").map(drop)
}

/// A UDP client with a fixed source port reaches another replica when its own is gone.
fn datagrams(context: &Context) -> Result<()> {
    context.kubectl("expose deployment web --name=datagrams --protocol=UDP --port=80 --target-port=8080")?;
    let ask = || context.kubectl("exec client -- /test-web datagram 5353 datagrams");
    let mut first = String::new();
    context.eventually("an answer to a datagram", || {
        first = ask()?;
        Ok(())
    })?;
    context.kubectl(&format!("delete pod {} --timeout=120s", first.trim()))?;
    context.eventually("an answer of another replica", || {
        let response = ask()?;
        ensure!(response != first, "{first} still answers");
        Ok(())
    })?;
    context.kubectl("delete service datagrams").map(drop)
}

/// Host ports reach the pod, only on the configured address and only while it exists.
fn host_ports(context: &Context) -> Result<()> {
    let host = context.get("pod client")?["status"]["hostIP"].as_str().unwrap_or_default().to_owned();
    let name_service = format!("exec client -- /test-web datagram 5354 {host}:53");
    // The conntrack entry of this attempt must not block access to the pod later.
    context.kubectl_fails(&name_service)?;
    context.apply(HOST_PORTS)?;
    context.kubectl("wait --for=condition=Ready pod/doors pod/host --timeout=120s")?;
    let response = context.kubectl(&name_service)?;
    ensure!(response.trim() == "doors", "port 53 of the node answers {response:?}");
    context.kubectl("exec client -- /test-web resolve web")?;
    health(context, &host)?;
    forgeries(context, &host)?;
    let outer = format!("http://{host}:18080/");
    // Includes hairpin traffic from the pod to its own host port.
    for (from, address) in
        [("client", outer.as_str()), ("host", &outer), ("doors", &outer), ("host", "http://127.0.0.1:18081/")]
    {
        let response = context.kubectl(&format!("exec {from} -- /test-web get {address}"))?;
        ensure!(response.trim() == "doors", "{from} at {address} gets {response:?}");
    }
    context.kubectl_fails(&format!("exec client -- /test-web get http://{host}:18081/"))?;
    context.kubectl("delete pod doors --timeout=60s")?;
    let ask = format!("exec client -- /test-web get {outer}");
    context.eventually("the host port to close", || context.kubectl_fails(&ask).map(drop))?;
    context.kubectl("delete pod host --timeout=60s").map(drop)
}

/// Checks that datagrams with a forged source reach neither pods nor the node.
fn forgeries(context: &Context, host: &str) -> Result<()> {
    context.apply(FORGER)?;
    context.kubectl("wait --for=condition=Ready pod/forger --timeout=120s")?;
    let address = |pod: &str| -> Result<String> {
        Ok(context.get(&format!("pod {pod}"))?["status"]["podIP"].as_str().unwrap_or_default().to_owned())
    };
    let doors = address("doors")?;
    for victim in ["client", "host"] {
        let forge = format!("exec forger -- /test-web forge {} 7007 {doors} {host} 198.51.100.9", address(victim)?);
        let received = std::thread::scope(|scope| {
            let listening = scope.spawn(|| context.kubectl(&format!("exec {victim} -- /test-web hear 7007")));
            while !listening.is_finished() {
                context.kubectl(&forge)?;
            }
            listening.join().unwrap_or_else(|_| bail!("the listener has ended"))
        })?;
        ensure!(received.is_empty(), "{victim} received a spoofed datagram: {received}");
    }
    context.kubectl("delete pod forger --timeout=60s").map(drop)
}

/// The node reports kube-proxy's health, and load balancers learn when the node is being removed.
fn health(context: &Context, host: &str) -> Result<()> {
    let mode = context.kubectl("exec host -- /test-web get http://127.0.0.1:10249/proxyMode")?;
    ensure!(mode == "nftables", "proxyMode: {mode:?}");
    let get = |path: &str| format!("exec client -- /test-web get http://{host}:10256/{path}");
    context.kubectl(&get("healthz"))?;
    let taint = |argument: &str| {
        context.kubectl(&format!("taint node {} ToBeDeletedByClusterAutoscaler{argument}", context.node().name))
    };
    taint("=1:PreferNoSchedule")?;
    context.eventually("the health check of a node being removed", || {
        let response = context.kubectl_fails(&get("healthz"))?;
        ensure!(response.contains("status 503"), "{response}");
        Ok(())
    })?;
    context.kubectl(&get("livez"))?;
    taint("-")?;
    // A port that the Service does not have is refused at once.
    let refused = context.kubectl_fails("exec client -- /test-web get http://web:81/")?;
    ensure!(refused.contains("refused"), "{refused}");
    Ok(())
}
