//! Prometheus scrapes the machine with the published settings and rights, and promtool judges every page.
//!
//! It runs on the bridge, with what a pod would have: a token, the CA, and the Service `kubernetes`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use qemu::kubectl::output;
use serde_json::{Value, json};

use super::client::Client;
use super::{Part, Server, Site};
use crate::context::Context;

pub const PART: Part = Part { name: "scraping", packages: &["prometheus", "promtool", "iproute2"], start, check };

const SETTINGS: &str = include_str!(concat!(env!("CARGO_WORKSPACE_DIR"), "docs/examples/prometheus.yaml"));
const RIGHTS: &str = include_str!(concat!(env!("CARGO_WORKSPACE_DIR"), "docs/examples/prometheus-rbac.yaml"));
const LIMIT: Duration = Duration::from_secs(180);
const PORT: u16 = 9091;

/// Queries that must have a result. They select and join as kube-prometheus's rules do.
const PRESENT: &[&str] = &[
    r#"container_memory_working_set_bytes{job="kubelet",metrics_path="/metrics/cadvisor",image!="",pod="scraped"}
        * on (namespace, pod) group_left (node) kube_pod_info{job="kube-state-metrics",node!=""}"#,
    r#"kube_pod_container_resource_requests{resource="cpu",unit="core",pod="scraped"} == 0.01"#,
    r#"kube_node_status_condition{condition="Ready",status="true"} * on (node) up{job="kube-scheduler",
        metrics_path="/metrics/kube-scheduler/slis"} == 1"#,
    r#"node_filesystem_avail_bytes{job="node-exporter",fstype!="",mountpoint="/var"} / node_filesystem_size_bytes"#,
    r#"node_timex_sync_status{job="node-exporter"} and on (instance) up{job="apiserver"}"#,
];

/// The names to which promtool objects. They are upstream's, and dashboards use them.
const UPSTREAM_NAMES: &str = "authenticated_user_requests authentication_attempts etcd_debugging_mvcc_keys_total \
    etcd_debugging_mvcc_watch_stream_total etcd_disk_wal_write_bytes_total etcd_server_proposals_applied_total \
    etcd_server_proposals_committed_total kubelet_evictions kubeproxy_sync_proxy_rules_no_local_endpoints_total \
    node_memory_MemAvailable_bytes node_memory_MemFree_bytes node_memory_MemTotal_bytes node_memory_SwapFree_bytes \
    node_memory_SwapTotal_bytes node_netstat_TcpExt_TCPSynRetrans node_netstat_Tcp_OutSegs \
    node_netstat_Tcp_RetransSegs node_vmstat_oom_kill node_vmstat_pgmajfault";

fn start(_: &Site) -> Result<(Vec<Server>, Value)> {
    Ok((Vec::new(), json!({"cluster": {"gateway": {"enabled": true}}})))
}

fn check(context: &Context, site: &Site) -> Result<()> {
    context.apply(RIGHTS)?;
    let client = Client::new(context, "monitoring", "prometheus")?;
    let container =
        json!({"name": "c", "image": "corten.local/test-web:v1", "resources": {"requests": {"cpu": "10m"}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "scraped"}, "spec": {"containers": [container]}});
    context.eventually("a pod", || context.apply(&pod.to_string()).map(drop))?;
    context.kubectl("wait --for=condition=Ready pod/scraped --timeout=180s")?;
    let _prometheus = prometheus(context, site, &client)?;

    let ask = |path: &str, form: Option<&str>| -> Result<Value> {
        let answer = client.read(&format!("http://{BRIDGE_ADDRESS}:{PORT}/api/v1/{path}"), form)?;
        Ok(serde_json::from_str::<Value>(&answer)?["data"].take())
    };
    let mut targets = Vec::new();
    context.within(LIMIT, "every target to be up", || {
        targets = serde_json::from_value::<Vec<Value>>(ask("targets", None)?["activeTargets"].take())?;
        let down = targets.iter().filter(|target| target["health"] != "up");
        let down: Vec<_> = down.map(|target| format!("{}: {}", target["scrapeUrl"], target["lastError"])).collect();
        ensure!(down.is_empty(), "{}", down.join("\n"));
        ensure!(targets.len() == SETTINGS.matches("job_name:").count(), "there are {} targets", targets.len());
        Ok(())
    })?;
    for query in PRESENT {
        context.within(LIMIT, query, || {
            ensure!(ask("query", Some(&format!("query={query}")))?["result"] != json!([]), "no series");
            Ok(())
        })?;
    }
    let mut objections = BTreeSet::new();
    for target in &targets {
        let url = target["scrapeUrl"].as_str().context("a target has no URL")?;
        // Only Prometheus's own files know the Service's name.
        let url = url.replace("kubernetes.default.svc:443", &format!("{}:6443", context.node().address));
        objections.extend(lint(site, &client.read(&url, None)?)?.into_iter().map(|line| format!("{url}: {line}")));
    }
    ensure!(objections.is_empty(), "promtool objects:\n{}", Vec::from_iter(objections).join("\n"));
    refusals(context)
}

fn prometheus(context: &Context, site: &Site, client: &Client) -> Result<Server> {
    let secrets = site.root.join("var/run/secrets/kubernetes.io/serviceaccount");
    fs::create_dir_all(&secrets)?;
    fs::write(secrets.join("token"), &client.token)?;
    fs::write(secrets.join("ca.crt"), &client.ca)?;
    let service = context.get("service kubernetes")?;
    let ip = service["spec"]["clusterIP"].as_str().context("the Service has no address")?;
    fs::write(site.root.join("etc/hosts"), format!("127.0.0.1 localhost\n{ip} kubernetes.default.svc\n"))?;
    output(&mut site.command(&format!("ip route add {ip} via {}", context.node().address)))?;
    // `Site` names a server's files after its program, and another part runs a Prometheus too.
    let script = site.root.join("usr/bin/scraper");
    fs::write(
        &script,
        format!("export KUBERNETES_SERVICE_HOST={ip} KUBERNETES_SERVICE_PORT=443\nexec prometheus $@\n"),
    )?;
    fs::set_permissions(script, fs::Permissions::from_mode(0o755))?;
    let flags = format!("--config.file=/scraper.conf --storage.tsdb.path=/tmp/scraper --web.listen-address=:{PORT}");
    site.start("scraper", &flags, SETTINGS)
}

/// Returns promtool's objections, except those to the form of a name that is upstream's.
fn lint(site: &Site, page: &str) -> Result<Vec<String>> {
    ensure!(!page.is_empty(), "a page is empty");
    fs::write(site.root.join("scraped-page"), page)?;
    let verdict = site.command("promtool check metrics < /scraped-page 2>&1").output()?;
    let is_excused = |line: &&str| {
        let (name, objection) = line.split_once(' ').unwrap_or_default();
        UPSTREAM_NAMES.split(' ').any(|known| known == name) && objection.contains(" should ")
    };
    Ok(String::from_utf8_lossy(&verdict.stdout).lines().filter(|line| !is_excused(line)).map(str::to_owned).collect())
}

/// The token of any other pod reads nothing.
fn refusals(context: &Context) -> Result<()> {
    let stranger = Client::new(context, "default", "default")?;
    for page in ["6443/metrics/kube-state", "10261/metrics/node-exporter"] {
        let (status, body) = stranger.send(&format!("https://{}:{page}", context.node().address), None)?;
        ensure!(status == 403, "{page}: {status} {body}");
    }
    Ok(())
}
