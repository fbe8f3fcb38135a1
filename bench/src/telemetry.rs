//! Compares the CPU time, memory and disk usage of Corten's `telemetry` service with those of Debian's Prometheus. Both
//! scrape the same series on one node with the maximum number of pods, at the same time.
//!
//! `telemetry` calls its time series database `history`, and the response of a metrics endpoint a page.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Pid;
use qemu::drivers::namespace::node_namespace;
use qemu::{DriverName, Hardware, down, up};
use serde_json::{Value, json};
use tests::context::Context;
use tests::support::plugin;
use tests::support::stack::memory_mb;

const CLUSTER: &str = "telemetrybench";
const PROMETHEUS: &str = "127.0.0.1:9090";
const START_TIMEOUT: Duration = Duration::from_secs(600);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Warm-up time, after which both programs have scraped every endpoint twice.
const WARM_UP: Duration = Duration::from_secs(65);
/// Number of memory samples that are averaged, because the memory of a Go program varies with garbage collection.
const READINGS: u32 = 60;
/// The index of the anonymous memory in the result of `memory_mb`.
const ANONYMOUS_MEMORY: usize = 1;
/// The node's endpoints that `telemetry` scrapes: port, path, and a regular expression for the metrics that it keeps.
const NODE_ENDPOINTS: &[(u16, &str, &str)] = &[
    (10250, "/metrics/cadvisor", "container_.*"),
    (10250, "/metrics", "kubelet_(volume_stats_|running_|evictions).*"),
    (10261, "/metrics/node-exporter", ".*"),
    (10261, "/metrics/machined", ".*"),
    (10261, "/metrics", ".*"),
];

#[derive(clap::Args)]
pub struct Options {
    /// Number of pods, all annotated for scraping.
    #[arg(long, default_value_t = 110)]
    pods: usize,
    /// Number of series that each pod exposes. Their values are constant.
    #[arg(long, default_value_t = 20)]
    series: usize,
    /// Duration of the measurement. Prometheus shrinks its files only after three hours, at its first compaction.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(2..))]
    minutes: u16,
}

/// The Prometheus process, which is killed on drop.
struct Prometheus(Child);

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A measured process and the directory of its time series database.
struct Subject {
    pid: u32,
    data: PathBuf,
}

pub fn run(options: &Options) -> Result<()> {
    let artifacts = crate::program::image(&Hardware::default())?;
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, DriverName::Namespace, 1, &artifacts)?;
    Context { cluster, artifacts }.run_and_remove(|context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        let pods = start_pods(context, options)?;
        let root = context.cluster.folder.join("prometheus");
        let prometheus = start_prometheus(context, &root, &pods)?;
        let init = plugin::init_process(context)?;
        let is_ours =
            |pid: &String| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "telemetry\n");
        let pid = plugin::children(&init)?.into_iter().find(is_ours).context("telemetry does not run")?.parse()?;
        let ours = Subject { pid, data: format!("/proc/{init}/root/var/lib/telemetry/history").into() };
        std::thread::sleep(WARM_UP);
        compare([ours, Subject { pid: prometheus.0.id(), data: root.join("data") }], options.minutes)?;
        let socket = UnixStream::connect(format!("/proc/{init}/root/run/corten/telemetry.sock"))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let stream = linux::netns::run_in(&node_namespace(&context.cluster, context.node()), || {
            TcpStream::connect(PROMETHEUS)
        })??;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let series = [gauge(socket, "telemetry_history_series")?, gauge(stream, "prometheus_tsdb_head_series")?];
        row("series", series, "about 1; Prometheus adds 4 for each page");
        Ok(())
    })
}

/// Creates the pods that are scraped, and returns them once all are ready.
fn start_pods(context: &Context, options: &Options) -> Result<Vec<Value>> {
    let line = |number| format!("http_requests_total{{code=\"200\",method=\"GET\",path=\"/api/{number}\"}} {number}\n");
    let page: String = (0..options.series).map(line).collect();
    let container = json!({"name": "web", "image": "corten.local/test-web:v1", "args": ["serve", "--text", page]});
    let annotations = json!({"prometheus.io/scrape": "true", "prometheus.io/path": "/", "prometheus.io/port": "8080"});
    let metadata = json!({"labels": {"app": "web"}, "annotations": annotations});
    let template = json!({"metadata": metadata, "spec": {"containers": [container]}});
    let spec = json!({"replicas": options.pods, "selector": {"matchLabels": {"app": "web"}}, "template": template});
    context.apply(
        &json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}).to_string(),
    )?;
    context.within(START_TIMEOUT, "all pods", || {
        let ready = &context.get("deployment web")?["status"]["readyReplicas"];
        ensure!(*ready == options.pods, "{ready} are ready");
        Ok(())
    })?;
    context.get("pods")?["items"].as_array().cloned().context("no pods")
}

/// Unpacks Prometheus into `root`, and starts it in the node's network namespace. It scrapes [`NODE_ENDPOINTS`] and
/// `pods`.
fn start_prometheus(context: &Context, root: &Path, pods: &[Value]) -> Result<Prometheus> {
    fs::create_dir_all(root)?;
    image::unpack_packages(&["prometheus"], root)?;
    for folder in ["lib", "lib64"] {
        symlink(format!("usr/{folder}"), root.join(folder))?;
    }
    context
        .kubectl("create clusterrolebinding scraper --clusterrole=cluster-admin --serviceaccount=default:default")?;
    let token = context.kubectl("create token default --duration=48h")?;
    let node = &context.node().name;
    let node_jobs = NODE_ENDPOINTS.iter().map(|(port, path, kept)| {
        json!({
            "job_name": format!("{port}{path}"), "scrape_interval": "30s", "scheme": "https", "metrics_path": path,
            "tls_config": {"insecure_skip_verify": true}, "authorization": {"credentials": token.trim()},
            "static_configs": [{"targets": [format!("127.0.0.1:{port}")], "labels": {"node": node}}],
            "metric_relabel_configs": [{"source_labels": ["__name__"], "regex": kept, "action": "keep"}],
        })
    });
    let target = |pod: &Value| {
        let labels = json!({"node": node, "namespace": "default", "pod": pod["metadata"]["name"]});
        json!({"targets": [format!("{}:8080", pod["status"]["podIP"].as_str().unwrap_or_default())], "labels": labels})
    };
    let targets: Vec<_> = pods.iter().map(target).collect();
    let pod_job = json!({"job_name": "pods", "scrape_interval": "10s", "metrics_path": "/", "static_configs": targets});
    fs::write(
        root.join("config"),
        json!({"scrape_configs": node_jobs.chain([pod_job]).collect::<Vec<_>>()}).to_string(),
    )?;
    let log = File::create(root.join("log"))?;
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", node_namespace(&context.cluster, context.node()).display()));
    command.arg("chroot").arg(root).args(["/usr/bin/prometheus", "--config.file=/config", "--storage.tsdb.path=/data"]);
    command.arg(format!("--web.listen-address={PROMETHEUS}")).stdout(log.try_clone()?).stderr(log);
    command.spawn().map(Prometheus).context("nsenter")
}

/// Measures for `minutes` and prints the results. Every pair holds the value of `telemetry` first and that of
/// Prometheus second.
fn compare(subjects: [Subject; 2], minutes: u16) -> Result<()> {
    let both = |measure: &dyn Fn(&Subject) -> Result<f64>| anyhow::Ok([measure(&subjects[0])?, measure(&subjects[1])?]);
    let cpu_ms = |subject: &Subject| {
        let clock = nix::time::clock_getcpuclockid(Pid::from_raw(subject.pid.try_into()?))?;
        Ok(Duration::from(clock.now()?).as_secs_f64() * 1e3)
    };
    let disk_kb = |subject: &Subject| Ok(size(&subject.data)? as f64 / 1e3);
    let cpu_before = both(&cpu_ms)?;
    let disk_before = both(&disk_kb)?;
    let mut memory = [0.0; 2];
    for _ in 0..READINGS {
        std::thread::sleep(Duration::from_secs(60) * minutes.into() / READINGS);
        let now = both(&|subject| Ok(memory_mb(subject.pid)?[ANONYMOUS_MEMORY]))?;
        for (average, reading) in memory.iter_mut().zip(now) {
            *average += reading / f64::from(READINGS);
        }
    }
    let rate = |now: [f64; 2], before: [f64; 2]| [0, 1].map(|at| (now[at] - before[at]) / f64::from(minutes));
    println!("{:<36}{:>10}{:>12}{:>8}   target", "", "ours", "Prometheus", "ratio");
    row("anonymous memory, MB", memory, "at most 0.1");
    row("processor time, ms a minute", rate(both(&cpu_ms)?, cpu_before), "at most 0.33");
    row("growth on disk, kB a minute", rate(both(&disk_kb)?, disk_before), "at most 0.5");
    Ok(())
}

/// Prints both values and their ratio. `target` describes the goal for that ratio.
fn row(name: &str, [ours, theirs]: [f64; 2], target: &str) {
    println!("{name:<36}{ours:>10.1}{theirs:>12.1}{:>8.2}   {target}", ours / theirs);
}

fn size(path: &Path) -> Result<u64> {
    let metadata = fs::metadata(path).with_context(|| path.display().to_string())?;
    if metadata.is_dir() { fs::read_dir(path)?.map(|entry| size(&entry?.path())).sum() } else { Ok(metadata.len()) }
}

/// Requests `/metrics` over `stream` and returns the value of the metric `name`.
fn gauge(mut stream: impl Read + Write, name: &str) -> Result<f64> {
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let page = std::io::read_to_string(stream)?;
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).context(name.to_owned())
}
