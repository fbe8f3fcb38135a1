//! Every page of metrics that a machine serves while pods run: it is compressed on request, has the series of
//! `pages.txt`, and satisfies promtool.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use qemu::drivers::namespace::node_namespace;
use qemu::kubectl::{output, with_deadline};

use super::servers::Site;
use crate::context::{Context, TIMEOUT};
use crate::scenarios::pods::workload;
use crate::support::plugin;

const PAGES: &str = include_str!("pages.txt");
const REFERENCE: &str = include_str!(concat!(env!("CARGO_WORKSPACE_DIR"), "docs/reference/metrics.md"));
/// What `COMMON` stands for there.
const COMMON: [&str; 3] =
    ["kubernetes_build_info{", "rest_client_requests_total{", "rest_client_request_duration_seconds_sum{"];
/// A check shows in `/metrics/slis` once it has been asked.
const PROBES: [&str; 5] = [
    "https://127.0.0.1:6443/readyz",
    "https://127.0.0.1:10257/healthz",
    "https://127.0.0.1:10259/readyz",
    "http://127.0.0.1:10248/healthz",
    "http://127.0.0.1:10249/healthz",
];
/// The components that have `/statusz` and `/flagz`.
const COMPONENTS: [(&str, &str); 5] = [
    ("kube-apiserver", "https://127.0.0.1:6443"),
    ("kube-controller-manager", "https://127.0.0.1:10257"),
    ("kube-scheduler", "https://127.0.0.1:10259"),
    ("kubelet", "https://127.0.0.1:10250"),
    ("kube-proxy", "http://127.0.0.1:10249"),
];
const OBJECTS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: unplaced}
spec:
  containers: [{name: c, image: corten.local/test-web:v1, resources: {requests: {cpu: 9999}}}]
---
apiVersion: v1
kind: Pod
metadata: {name: limited}
spec:
  containers: [{name: c, image: corten.local/test-web:v1, args: [sleep], resources: {limits: {memory: 64Mi}}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: idle}
spec:
  ingressClassName: corten
  rules:
  - host: idle.example
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
";
/// The status of promtool for a page that parses but draws advice. Most of that is on names, which are upstream's.
const ADVICE: i32 = 3;

pub fn run(context: &Context, site: &Site) -> Result<()> {
    image::ensure_tools(&[image::Tool::new("curl", "curl")])?;
    context.prepare()?;
    context.apply(OBJECTS)?;
    workload::bring_up(context)?;
    context.eventually("two replicas that answer", || workload::reachable(context))?;
    let urls = "--non-resource-url=/metrics,/metrics/slis,/metrics/resources,/flagz,/statusz";
    let resources = "--resource=nodes/metrics,nodes/configz,nodes/statusz";
    context.kubectl(&format!("create clusterrole scraper --verb=get {urls} {resources}"))?;
    context.kubectl("create clusterrolebinding scraper --clusterrole=scraper --serviceaccount=default:default")?;
    let token = context.kubectl("create token default")?;
    // The store has a certificate authority of its own.
    let files = format!("/proc/{}/root/etc/kubernetes/pki/apiserver-etcd-client", plugin::init_process(context)?);
    let file = site.root.join("page");
    // Saves the decoded page, and returns the headers.
    let fetch = |url: &str| -> Result<String> {
        let mut curl = with_deadline(&Command::new("curl"), TIMEOUT);
        curl.args(["--silent", "--show-error", "--fail", "--insecure", "--noproxy", "*", "--compressed", url]);
        curl.args(["--dump-header", "-", "--output"]).arg(&file);
        if url.contains(":2379/") {
            curl.args(["--cert", &format!("{files}.crt"), "--key", &format!("{files}.key")]);
        } else {
            curl.args(["--oauth2-bearer", token.trim()]);
        }
        linux::netns::run_in(&node_namespace(&context.cluster, context.node()), || output(&mut curl))?
    };
    PROBES.iter().try_for_each(|url| context.eventually(url, || fetch(url).map(drop)).map(drop))?;
    for (component, address) in COMPONENTS {
        for (page, part) in [("statusz", "\nUp: "), ("flagz", ": /")] {
            context.eventually(page, || fetch(&format!("{address}/{page}")).map(drop))?;
            let text = fs::read_to_string(&file)?;
            ensure!(text.contains(&format!("{component} {page}\n")) && text.contains(part), "{address}/{page}: {text}");
        }
    }
    context.kubectl(&format!("get --raw /api/v1/nodes/{}/proxy/statusz", context.node().name))?;
    for (url, expected) in pages() {
        context.eventually(url, || {
            let headers = fetch(url)?;
            for header in ["content-encoding: gzip", "content-type: text/plain; version=0.0.4"] {
                ensure!(headers.contains(header), "no {header} in {headers}");
            }
            check_series(url, &fs::read_to_string(&file)?, &expected)
        })?;
        let verdict = site.command("promtool check metrics < /page 2>&1").output()?;
        let text = String::from_utf8_lossy(&verdict.stdout);
        let is_faulty = text.contains("not unique") || text.contains("no help text");
        ensure!(matches!(verdict.status.code(), Some(0 | ADVICE)) && !is_faulty, "{url}: {}: {text}", verdict.status);
    }
    Ok(())
}

/// Reads the addresses of the pages, each with what it must have.
fn pages() -> Vec<(&'static str, Vec<&'static str>)> {
    let mut pages: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in PAGES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match (line.strip_prefix("  "), pages.last_mut()) {
            (Some("COMMON"), Some((_, expected))) => expected.extend(COMMON),
            (Some(start), Some((_, expected))) => expected.push(start),
            _ => pages.push((line, Vec::new())),
        }
    }
    pages
}

fn check_series(url: &str, page: &str, expected: &[&str]) -> Result<()> {
    let is_positive = |line: &str| numbers(line).first().is_some_and(|value| value.is_finite() && *value > 0.0);
    let is_there = |start: &str| match start.strip_prefix("? ") {
        Some(start) => page.lines().any(|line| line.starts_with(start)),
        None => page.lines().any(|line| line.starts_with(start) && is_positive(line)),
    };
    let missing: Vec<_> = expected.iter().filter(|start| !is_there(start)).collect();
    ensure!(missing.is_empty(), "{url} lacks {missing:#?}");
    let families = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let undocumented: Vec<_> =
        families.filter(|(name, kind)| !REFERENCE.contains(&format!("| `{name}` | {kind} |"))).collect();
    ensure!(undocumented.is_empty(), "{url} has metrics that docs/reference/metrics.md lacks: {undocumented:?}");
    // metrics-server needs the times of usage. Elsewhere they would keep series alive in Prometheus after their end.
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let is_usage = !line.starts_with("resource_scrape_error") && !line.starts_with("container_start_time");
        let has_time = url.ends_with("/metrics/resource") && is_usage;
        ensure!(numbers(line).len() == 1 + usize::from(has_time), "{url}: a timestamp is missing or unwanted: {line}");
    }
    Ok(())
}

/// Returns the value of a sample, and its timestamp if it has one.
fn numbers(line: &str) -> Vec<f64> {
    let rest = line.rsplit_once("} ").or_else(|| line.split_once(' ')).map_or("", |(_, rest)| rest);
    rest.split(' ').filter_map(|word| word.parse().ok()).collect()
}
