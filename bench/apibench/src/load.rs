//! Generates load on an API server. A [`Job`] builds the n-th request of a load. The connections share a counter, from
//! which each takes the number of its next request until all requests have been sent.

use super::connection::{Connection, Endpoint};
use anyhow::{Context, Result, ensure};
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// A request: method, path, media type of the body, body.
type RequestSpec = (Method, String, &'static str, String);
/// Builds the n-th request.
pub type Job = Box<dyn Fn(usize) -> RequestSpec + Send + Sync>;

const JSON: &str = "application/json";
/// Timeout for watchers to receive all events.
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Measurement {
    latencies: Vec<Duration>,
    took: Duration,
    bytes: usize,
}

impl Measurement {
    fn new(mut latencies: Vec<Duration>, took: Duration, bytes: usize) -> Self {
        latencies.sort_unstable();
        Self { latencies, took, bytes }
    }

    /// Returns requests or events per second.
    pub fn rate(&self) -> f64 {
        self.count() as f64 / self.took.as_secs_f64()
    }

    pub fn count(&self) -> usize {
        self.latencies.len()
    }

    /// A percentile of the latencies, in milliseconds.
    pub fn percentile(&self, percent: usize) -> f64 {
        let at = (self.latencies.len() * percent / 100).min(self.latencies.len().saturating_sub(1));
        self.latencies.get(at).map_or(0.0, |latency| latency.as_secs_f64() * 1e3)
    }

    /// Returns the throughput of response bodies.
    pub fn megabytes_per_second(&self) -> f64 {
        self.bytes as f64 / 1e6 / self.took.as_secs_f64()
    }
}

fn object(namespace: &str, n: usize, value: &str) -> String {
    let metadata =
        json!({"name": format!("o{n}"), "namespace": namespace, "labels": {"shard": format!("s{}", n % 100)}});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"value": value}}).to_string()
}

/// Returns a ConfigMap value of about 200 bytes.
fn padded_value(prefix: &str) -> String {
    format!("{prefix}-{}", "x".repeat(190))
}

fn collection(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/configmaps")
}

/// Creates the n-th object.
pub fn create(namespace: &str) -> Job {
    let namespace = namespace.to_string();
    Box::new(move |n| (Method::POST, collection(&namespace), JSON, object(&namespace, n, &padded_value("a"))))
}

/// Replaces the n-th object, whatever its version.
pub fn replace(namespace: &str) -> Job {
    let namespace = namespace.to_string();
    Box::new(move |n| {
        (Method::PUT, format!("{}/o{n}", collection(&namespace)), JSON, object(&namespace, n, &padded_value("b")))
    })
}

/// Changes a label of the n-th object.
pub fn patch(namespace: &str) -> Job {
    let namespace = namespace.to_string();
    Box::new(move |n| {
        let body = json!({"metadata": {"labels": {"patched": format!("p{n}")}}}).to_string();
        (Method::PATCH, format!("{}/o{n}", collection(&namespace)), "application/merge-patch+json", body)
    })
}

/// Reads the same object in every request.
pub fn read(namespace: &str) -> Job {
    let path = format!("{}/o0", collection(namespace));
    Box::new(move |_| (Method::GET, path.clone(), JSON, String::new()))
}

/// Lists all objects, allowing a cached result.
pub fn list(namespace: &str) -> Job {
    let path = format!("{}?resourceVersion=0", collection(namespace));
    Box::new(move |_| (Method::GET, path.clone(), JSON, String::new()))
}

/// Lists one percent of the objects by label selector.
pub fn by_label(namespace: &str) -> Job {
    let path = format!("{}?resourceVersion=0&labelSelector=shard%3Ds", collection(namespace));
    Box::new(move |n| (Method::GET, format!("{path}{}", n % 100), JSON, String::new()))
}

/// Lists one object by field selector.
pub fn by_field(namespace: &str) -> Job {
    let path = format!("{}?resourceVersion=0&fieldSelector=metadata.name%3Do", collection(namespace));
    Box::new(move |n| (Method::GET, format!("{path}{}", n % 100), JSON, String::new()))
}

/// Mimics a busy cluster: 60% gets, 20% patches, 10% updates and 10% lists by label.
pub fn mixed(namespace: &str, objects: usize) -> Job {
    let replace = replace(namespace);
    let patch = patch(namespace);
    let list = by_label(namespace);
    let path = collection(namespace);
    Box::new(move |n| match n % 10 {
        0..6 => (Method::GET, format!("{path}/o{}", n % objects), JSON, String::new()),
        6..8 => patch(n % objects),
        8 => replace(n % objects),
        _ => list(n),
    })
}

/// Tells whether a JSON list has no items.
pub fn is_empty(list: &[u8]) -> Result<bool> {
    let list: Value = serde_json::from_slice(list)?;
    Ok(list["items"].as_array().context("the response is not a list")?.is_empty())
}

/// Sends `total` requests of a job, spread over the connections.
pub async fn run(server: &Arc<Endpoint>, connections: usize, total: usize, job: Arc<Job>) -> Result<Measurement> {
    let next = Arc::new(AtomicUsize::new(0));
    let mut open = Vec::new();
    for _ in 0..connections {
        open.push(Connection::open(server).await?);
    }
    let begun = Instant::now();
    let mut tasks = JoinSet::new();
    for mut connection in open {
        let next = next.clone();
        let job = job.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            let mut bytes = 0;
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n >= total {
                    return Ok::<_, anyhow::Error>((latencies, bytes));
                }
                let (method, path, media, body) = job(n);
                let sent = Instant::now();
                bytes += connection.call(method, &path, media, body).await?.len();
                latencies.push(sent.elapsed());
            }
        });
    }
    let mut latencies = Vec::with_capacity(total);
    let mut bytes = 0;
    while let Some(done) = tasks.join_next().await {
        let (task_latencies, read) = done??;
        latencies.extend(task_latencies);
        bytes += read;
    }
    Ok(Measurement::new(latencies, begun.elapsed(), bytes))
}

/// Creates objects in a watched namespace. Measures the latency from sending a request until a watcher reads its event.
pub async fn fan_out(server: &Arc<Endpoint>, namespace: &str, watchers: usize, objects: usize) -> Result<Measurement> {
    let begun = Instant::now();
    let (ready, mut all_ready) = mpsc::channel(watchers);
    let mut tasks = JoinSet::new();
    for _ in 0..watchers {
        let server = server.clone();
        let path = collection(namespace);
        let ready = ready.clone();
        tasks.spawn(async move { watch(&server, &path, objects, begun, ready).await });
    }
    // The channel closes once every watcher has either reported or failed.
    drop(ready);
    for _ in 0..watchers {
        all_ready.recv().await.context("a watcher failed")?;
    }
    let mut connection = Connection::open(server).await?;
    let writing = Instant::now();
    for n in 0..objects {
        // The object carries the time at which it was sent, from which each watcher computes the latency.
        let body = object(namespace, n, &begun.elapsed().as_nanos().to_string());
        connection.call(Method::POST, &collection(namespace), JSON, body).await?;
    }
    let mut latencies = Vec::new();
    let mut bytes = 0;
    while let Some(done) = tokio::time::timeout(TIMEOUT, tasks.join_next()).await.context("watchers are behind")? {
        let (task_latencies, read) = done??;
        latencies.extend(task_latencies);
        bytes += read;
    }
    Ok(Measurement::new(latencies, writing.elapsed(), bytes))
}

/// Reads events until every created object has been seen. Returns their latencies and the number of bytes read.
async fn watch(
    server: &Endpoint,
    path: &str,
    expected: usize,
    begun: Instant,
    ready: mpsc::Sender<()>,
) -> Result<(Vec<Duration>, usize)> {
    let mut connection = Connection::open(server).await?;
    let mut body = connection.watch(path).await?;
    ready.send(()).await?;
    drop(ready);
    let mut latencies = Vec::new();
    let mut bytes = 0;
    let mut unparsed = Vec::new();
    while latencies.len() < expected {
        let frame = body.frame().await.context("the watch ended early")??;
        let now = begun.elapsed();
        let Ok(data) = frame.into_data() else { continue };
        bytes += data.len();
        unparsed.extend_from_slice(&data);
        while let Some(end) = unparsed.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = unparsed.drain(..=end).collect();
            let event: Value = serde_json::from_slice(&line)?;
            ensure!(event["type"] != "ERROR", "the watch failed: {}", event["object"]["message"]);
            if let Some(sent) = event["object"]["data"]["value"].as_str().and_then(|text| text.parse().ok()) {
                latencies.push(now.saturating_sub(Duration::from_nanos(sent)));
            }
        }
    }
    Ok((latencies, bytes))
}
