//! Prometheus and VictoriaMetrics take the machine's remote write, and give it back through their query APIs.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use qemu::kubectl::output;
use serde_json::{Value, json};

use super::{Part, Server, Site};
use crate::context::Context;

pub const PART: Part =
    Part { name: "remote write", packages: &["prometheus", "promtool", "victoria-metrics"], start, check };

const LIMIT: Duration = Duration::from_secs(150);
const PROMETHEUS: u16 = 9090;
const VICTORIA_METRICS: u16 = 8428;
/// Queries that must have a result. They select as kube-prometheus's rules do.
const PRESENT: &[&str] = &[
    r#"up{job="apiserver",cluster="e2e",node!="",instance!=""} == 1"#,
    r#"node_memory_MemTotal_bytes{job="node-exporter"} > 0"#,
    r#"container_memory_working_set_bytes{job="kubelet",metrics_path="/metrics/cadvisor",node!=""}"#,
    r#"apiserver_request_duration_seconds_bucket{le="1.0"}"#,
];
const REFUSED: &str =
    "prometheus_remote_storage_samples_failed_total + prometheus_remote_storage_samples_dropped_total";
const POD: &str = "run measured --image=corten.local/test-web:v1 --annotations=prometheus.io/scrape=true -- serve";
const POD_UP: &str = r#"up{job="kubernetes-pods",namespace="default",pod="measured"}"#;

fn start(site: &Site) -> Result<(Vec<Server>, Value)> {
    // By default it hides the last 30 s.
    let flags = format!(
        "-storageDataPath=/tmp/victoria -httpListenAddr=:{VICTORIA_METRICS} -search.latencyOffset=1ms \
         -search.disableCache -memory.allowedBytes=128MiB"
    );
    let endpoints = [PROMETHEUS, VICTORIA_METRICS].map(|port| json!({"url": format!("{}/api/v1/write", url(port))}));
    Ok((
        vec![site.start("victoria-metrics", &flags, "")?],
        json!({"cluster": {"telemetry": {"remoteWrite": endpoints}}}),
    ))
}

fn check(context: &Context, site: &Site) -> Result<()> {
    let has = |port, query: &str| {
        context.within(LIMIT, &format!("{query} at port {port}"), || values(site, port, query).map(drop))
    };
    context.eventually("the pod", || context.kubectl(POD).map(drop))?;
    has(VICTORIA_METRICS, POD_UP)?;
    // Prometheus has been down so far, and gets a backlog.
    let (flags, started) = ("--config.file=/prometheus.conf --storage.tsdb.path=/tmp/prometheus", pki::now());
    let _prometheus = site.start("prometheus", &format!("{flags} --web.enable-remote-write-receiver"), "")?;
    context.kubectl("delete pod measured --wait=false")?;
    has(PROMETHEUS, &format!("min_over_time(timestamp({POD_UP})[10m:1s]) <= {started} + 1"))?;
    for port in [PROMETHEUS, VICTORIA_METRICS] {
        // Without a staleness marker, Prometheus shows a series for five minutes more.
        has(port, &format!("absent({POD_UP})"))?;
        PRESENT.iter().try_for_each(|query| has(port, query).map(drop))?;
    }
    // Prometheus refuses a whole request for one sample that it dislikes.
    context.within(LIMIT, "the counters of both endpoints", || {
        let refused = values(site, PROMETHEUS, REFUSED)?;
        ensure!(refused == ["0", "0"], "{REFUSED}: {refused:?}");
        Ok(())
    })?;
    let log = site.read("prometheus.log");
    ensure!(!log.contains("remote write"), "Prometheus complains: {log}");
    Ok(())
}

fn url(port: u16) -> String {
    format!("http://{BRIDGE_ADDRESS}:{port}")
}

/// Returns the values of an instant query, which must have some.
fn values(site: &Site, port: u16, query: &str) -> Result<Vec<String>> {
    let answer = output(&mut site.command(&format!("promtool query instant -o json {} '{query}'", url(port))))?;
    let series: Vec<Value> = serde_json::from_str(&answer).with_context(|| answer.clone())?;
    ensure!(!series.is_empty(), "no series");
    Ok(series.iter().filter_map(|series| series["value"][1].as_str().map(str::to_owned)).collect())
}
