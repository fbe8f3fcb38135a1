//! Sends load to a Kubernetes API server, either Corten's or upstream's, and prints request rates and latencies. It
//! needs only the server's URL, its CA certificate, and a token or a client certificate.
//!
//!     apibench --server https://127.0.0.1:6443 --ca ca.crt --token T --pid $(pidof kube-apiserver)
//!     apibench … --objects 100000 --watchers 5000
//!
//! The tool works in namespaces that it creates, and deletes them at the end. Results of two servers may be compared
//! only if both were taken in the same hour on the same machine.
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

mod connection;
mod load;

use anyhow::{Context, Result};
use clap::Parser;
use connection::{Connection, Endpoint};
use http::Method;
use load::{Job, Measurement};
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;

/// Benchmark a Kubernetes API server.
#[derive(Parser)]
struct Arguments {
    /// URL of the API server: https://HOST:PORT.
    #[arg(long)]
    server: String,
    /// Path to the CA certificate of the server.
    #[arg(long)]
    ca: PathBuf,
    /// Bearer token for authentication.
    #[arg(long, default_value = "")]
    token: String,
    /// Path to a client certificate, used instead of a token.
    #[arg(long, requires = "key")]
    cert: Option<PathBuf>,
    /// Path to the key of the client certificate.
    #[arg(long)]
    key: Option<PathBuf>,
    /// PID of the server, to report its resident memory and CPU time per request.
    #[arg(long)]
    pid: Option<u32>,
    /// Number of connections for all requests except lists.
    #[arg(long, default_value_t = 32)]
    connections: usize,
    /// Number of objects to create, update, patch and list. Lists of 100 and of 10,000 objects are measured too, if
    /// this number is larger.
    #[arg(long, default_value_t = 10_000)]
    objects: usize,
    /// Number of GET requests for a single object.
    #[arg(long, default_value_t = 20_000)]
    reads: usize,
    /// Number of LIST requests per list size.
    #[arg(long, default_value_t = 40)]
    lists: usize,
    /// Number of watchers on one namespace; 0 skips the watch benchmark.
    #[arg(long, default_value_t = 200)]
    watchers: usize,
    /// Number of objects to create in the watch benchmark.
    #[arg(long, default_value_t = 200)]
    watched: usize,
}

const LIST_CONNECTIONS: usize = 4;
/// Clock ticks per second in /proc.
const TICKS_PER_SECOND: f64 = 100.0;
/// Objects deleted per request.
const DELETE_BATCH: usize = 5_000;
/// List sizes that are measured in addition to `--objects`.
const SMALLER_LIST_SIZES: [usize; 2] = [100, 10_000];

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    daemon::tls::install_provider();
    let identity = arguments.cert.as_deref().zip(arguments.key.as_deref());
    let endpoint = Arc::new(Endpoint::new(&arguments.server, &arguments.ca, identity, &arguments.token)?);
    let run_id = std::process::id();
    let mut sizes: Vec<usize> = SMALLER_LIST_SIZES.into_iter().filter(|size| *size < arguments.objects).collect();
    sizes.push(arguments.objects);
    // Each list size has its own namespace, and so does the watch benchmark.
    let lists: Vec<(usize, String)> = sizes.into_iter().map(|size| (size, format!("bench-{run_id}-{size}"))).collect();
    let watched = format!("bench-{run_id}-watch");
    let names: Vec<&String> = lists.iter().map(|(_, name)| name).chain([&watched]).collect();
    let mut connection = Connection::open(&endpoint).await?;
    for name in &names {
        let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}).to_string();
        connection.call(Method::POST, "/api/v1/namespaces", "application/json", body).await.context("namespace")?;
    }
    println!("{:<28}{:>12}{:>12}{:>12}{:>12}{:>12}", "", "rate/s", "p50 ms", "p99 ms", "MB/s", "cpu us");
    let outcome = measure(&arguments, &endpoint, &lists, &watched).await;
    // Clean up even if the measurement failed. If both fail, the error of the measurement is reported.
    outcome.and(clean_up(&endpoint, &names).await)
}

/// Deletes the namespaces and their objects in batches, since a single request could time out.
async fn clean_up(endpoint: &Endpoint, names: &[&String]) -> Result<()> {
    // Open a new connection, because the server has closed the idle one that created the namespaces.
    let mut connection = Connection::open(endpoint).await?;
    for name in names {
        let collection = format!("/api/v1/namespaces/{name}/configmaps");
        let mut call =
            async |method, path: &str| connection.call(method, path, "application/json", String::new()).await;
        while !load::is_empty(&call(Method::GET, &format!("{collection}?limit=1")).await?)? {
            call(Method::DELETE, &format!("{collection}?limit={DELETE_BATCH}")).await?;
        }
        call(Method::DELETE, &format!("/api/v1/namespaces/{name}")).await?;
    }
    Ok(())
}

/// Runs all loads. `lists` holds each list size with its namespace, the largest last. `watched` is the namespace of the
/// watch benchmark.
async fn measure(
    arguments: &Arguments,
    endpoint: &Arc<Endpoint>,
    lists: &[(usize, String)],
    watched: &str,
) -> Result<()> {
    let connections = arguments.connections;
    let objects = arguments.objects;
    let ((_, large), smaller) = lists.split_last().context("nothing to list")?;
    for (size, namespace) in smaller {
        load::run(endpoint, connections, *size, Arc::new(load::create(namespace))).await?;
    }
    let server = Server { pid: arguments.pid };
    let single_object_loads = [
        ("POST", objects, load::create(large)),
        ("PUT", objects, load::replace(large)),
        ("PATCH", objects, load::patch(large)),
        ("GET", arguments.reads, load::read(large)),
        ("mixed", arguments.reads, load::mixed(large, objects)),
    ];
    for (name, times, job) in single_object_loads {
        server.show(name, load::run(endpoint, connections, times, Arc::new(job))).await?;
    }
    for (count, namespace) in lists {
        let kinds: [(&str, Job); 3] = [
            ("", load::list(namespace)),
            (" by label", load::by_label(namespace)),
            (" by name", load::by_field(namespace)),
        ];
        for (kind, job) in kinds {
            let run = load::run(endpoint, LIST_CONNECTIONS, arguments.lists, Arc::new(job));
            server.show(&format!("LIST {count}{kind}"), run).await?;
        }
    }
    server.print_memory("after the lists");
    if arguments.watchers == 0 {
        return Ok(());
    }
    let run = load::fan_out(endpoint, watched, arguments.watchers, arguments.watched);
    server.show(&format!("{} watchers, events", arguments.watchers), run).await?;
    server.print_memory("after the watches");
    Ok(())
}

/// The API server that is measured.
struct Server {
    /// `None` unless `--pid` was given.
    pid: Option<u32>,
}

impl Server {
    /// Runs a load and prints its results.
    async fn show(&self, name: &str, load: impl Future<Output = Result<Measurement>>) -> Result<()> {
        let before = self.cpu_seconds();
        let figures = load.await?;
        let cpu_microseconds = match (before, self.cpu_seconds()) {
            (Some(before), Some(after)) => format!("{:.0}", (after - before) / figures.count() as f64 * 1e6),
            _ => "-".to_string(),
        };
        println!(
            "{name:<28}{:>12.0}{:>12.2}{:>12.2}{:>12.1}{:>12}",
            figures.rate(),
            figures.percentile(50),
            figures.percentile(99),
            figures.megabytes_per_second(),
            cpu_microseconds,
        );
        Ok(())
    }

    /// Returns the CPU time used, in seconds: proc_pid_stat(5), fields 14 and 15.
    fn cpu_seconds(&self) -> Option<f64> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid?)).ok()?;
        // The process name is in parentheses and may contain spaces. Field 3 is the first one after it.
        let ticks = stat.rsplit(')').next()?.split_whitespace().skip(11).take(2).map(str::parse::<f64>);
        Some(ticks.sum::<Result<f64, _>>().ok()? / TICKS_PER_SECOND)
    }

    /// Prints the resident and the anonymous memory.
    fn print_memory(&self, when: &str) {
        let Some(pid) = self.pid else { return };
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let [resident, anonymous] = ["VmRSS:", "RssAnon:"]
            .map(|field| status.lines().find_map(|line| line.strip_prefix(field)).unwrap_or("unknown").trim());
        println!("resident {when}: {resident}, of which anonymous {anonymous}");
    }
}
