//! Takes pods through their lives on one node, and measures each phase.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use client::resource::PODS;
use client::{Client, DeleteParams};
use controller::{Informer, InformerParams};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tests::context::condition;
use tokio::time::{sleep, timeout};

use super::meter::{ByName, Meter, Usage};

const NAMESPACE: Option<&str> = Some("default");
const SELECTOR: &str = "bench=node";
const TIMEOUT: Duration = Duration::from_secs(600);
/// The time after the last pod has started or gone, in which the node finishes its work. No event marks the end of
/// that work, which includes status updates and the exits of shims.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// The sandboxes are polled in the file system, because asking the runtime would add to the CPU time that is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// containerd has a directory here for each sandbox.
const SANDBOXES: &str = "var/lib/containerd/io.containerd.grpc.v1.cri/sandboxes";

/// The results of one node. CPU time is that of the whole node, per minute in the idle phases. Memory is what the node
/// has at the end of a phase beyond that of `empty`. Except in `empty`, both are divided by the number of pods.
pub struct Costs {
    pub until_ready: Duration,
    pub empty: Usage,
    pub start: Usage,
    pub idle: Usage,
    pub deletion: Usage,
    pub http_probes: Usage,
    pub exec_probes: Usage,
}

/// Measures the node `name`, whose root directory is `root`. The last pods stay on it.
pub async fn measure(kubeconfig: &Path, name: &str, root: &Path, count: u8, window: Duration) -> Result<Costs> {
    let client = Client::from_kubeconfig(kubeconfig)?;
    let params = InformerParams { label_selector: SELECTOR.into(), ..InformerParams::default() };
    let informer = Informer::start(client.clone(), PODS, params);
    timeout(TIMEOUT, informer.synced()).await.context("listing the pods")?;
    let pods = Pods { client, informer, node: name.to_owned(), sandboxes: root.join(SANDBOXES) };
    let mut meter = Meter::new(root)?;
    // The first pod pays for one-time work, such as unpacking the image.
    pods.start("warm-up", 1, &Value::Null).await?;
    pods.delete().await?;

    let empty = idle(&mut meter, window).await?;
    let per_pod = |usage: Usage| Usage {
        cpu_ms: difference(&usage.cpu_ms, &ByName::new(), count.into()),
        anonymous_kb: difference(&usage.anonymous_kb, &empty.anonymous_kb, count.into()),
    };
    let (until_ready, start) = during(&mut meter, pods.start("plain", count, &Value::Null)).await?;
    let without_probes = idle(&mut meter, window).await?;
    let ((), deletion) = during(&mut meter, pods.delete()).await?;

    // A probe that waits for a busy CPU must not be cut short.
    let probe = |kind: &str, action: Value| json!({kind: action, "periodSeconds": 10, "timeoutSeconds": 10});
    pods.start("http", count, &probe("httpGet", json!({"port": 8080}))).await?;
    let http_probes = idle(&mut meter, window).await?;
    pods.delete().await?;
    pods.start("exec", count, &probe("exec", json!({"command": ["/test-web", "exit", "0"]}))).await?;
    let exec_probes = idle(&mut meter, window).await?;
    Ok(Costs {
        until_ready,
        start: per_pod(start),
        idle: per_pod(without_probes),
        deletion: per_pod(deletion),
        http_probes: per_pod(http_probes),
        exec_probes: per_pod(exec_probes),
        empty,
    })
}

/// Returns the result of `work`, with the node's CPU time during it and the node's memory after it.
async fn during<T>(meter: &mut Meter, work: impl Future<Output = Result<T>>) -> Result<(T, Usage)> {
    let before = meter.read()?;
    let result = work.await?;
    let after = meter.read()?;
    Ok((result, Usage { cpu_ms: difference(&after.cpu_ms, &before.cpu_ms, 1.0), ..after }))
}

/// Waits for `window`, and returns the node's CPU time per minute and its memory at the end.
async fn idle(meter: &mut Meter, window: Duration) -> Result<Usage> {
    // A reading takes the CPU time first and is slow on a full node, so its own duration is part of the window.
    let began = Instant::now();
    let before = meter.read()?;
    sleep(window.saturating_sub(began.elapsed())).await;
    let minutes = began.elapsed().as_secs_f64() / 60.0;
    let after = meter.read()?;
    Ok(Usage { cpu_ms: difference(&after.cpu_ms, &before.cpu_ms, minutes), ..after })
}

/// Subtracts `before` from `after` and divides by `divisor`. A name that one side lacks has the value zero there.
fn difference(after: &ByName, before: &ByName, divisor: f64) -> ByName {
    let value = |side: &ByName, name: &str| side.get(name).copied().unwrap_or_default();
    let names = after.keys().chain(before.keys());
    names.map(|name| (name.clone(), (value(after, name) - value(before, name)) / divisor)).collect()
}

/// The pods of the benchmark.
struct Pods {
    client: Client,
    informer: Informer,
    node: String,
    sandboxes: PathBuf,
}

impl Pods {
    /// Creates pods at once, with a readiness probe unless that is null. Returns the time until all were Ready.
    async fn start(&self, prefix: &str, count: u8, probe: &Value) -> Result<Duration> {
        let began = Instant::now();
        let pods: Vec<Value> = (0..count).map(|number| self.pod(&format!("{prefix}-{number}"), probe)).collect();
        let start = async {
            try_join_all(pods.iter().map(|pod| self.client.create(PODS, NAMESPACE, pod))).await?;
            for pod in &pods {
                let name = pod["metadata"]["name"].as_str().unwrap_or_default();
                self.informer.wait_for("default", name, |pod| pod.is_some_and(is_ready)).await;
            }
            anyhow::Ok(())
        };
        timeout(TIMEOUT, start).await.with_context(|| {
            let waiting = self.informer.iter().find(|pod| !is_ready(pod));
            format!("a pod is not Ready: {}", waiting.map(|pod| pod["status"].clone()).unwrap_or_default())
        })??;
        let until_ready = began.elapsed();
        println!("{prefix}: {count} Ready after {:.1} s", until_ready.as_secs_f64());
        sleep(SETTLING_TIME).await;
        Ok(until_ready)
    }

    /// Deletes all pods and waits until their sandboxes are gone too. Upstream's kubelet leaves those to its garbage
    /// collection, which runs once a minute.
    async fn delete(&self) -> Result<()> {
        let began = Instant::now();
        let delete = async {
            self.client.delete_collection(PODS, NAMESPACE, SELECTOR, &DeleteParams::default()).await?;
            while self.informer.count() > 0 || fs::read_dir(&self.sandboxes).context(SANDBOXES)?.next().is_some() {
                sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        let left = || format!("{} pods, or some sandboxes, are left", self.informer.count());
        timeout(TIMEOUT, delete).await.with_context(left)??;
        println!("deleted after {:.1} s", began.elapsed().as_secs_f64());
        sleep(SETTLING_TIME).await;
        Ok(())
    }

    fn pod(&self, name: &str, probe: &Value) -> Value {
        let mut container = json!({"name": "web", "image": "corten.local/test-web:v1", "args": ["serve"]});
        if !probe.is_null() {
            container["readinessProbe"] = probe.clone();
        }
        let metadata = json!({"name": name, "labels": {"bench": "node"}});
        let spec = json!({"nodeName": self.node, "containers": [container]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    }
}

fn is_ready(pod: &Value) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready["status"] == "True")
}
