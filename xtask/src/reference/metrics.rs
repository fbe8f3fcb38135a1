//! Generates the reference of metrics from the declarations of `daemon::metrics::Family` in the source code.
//!
//! A running node serves many families only under some condition, such as having a BMC, so a scrape cannot list them
//! all. The scenario `site` checks the other direction: everything that a node serves must be on this page.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use generated_docs::Page;
use regex::Regex;

use crate::tidy;

/// Each section's title, and the directories whose metrics it lists. The longest matching directory counts.
const SECTIONS: &[(&str, &[&str])] = &[
    ("Metrics of several components", &["lib/os/daemon/", "lib/kube/"]),
    ("API server metrics", &["services/kube-apiserver/"]),
    ("Object metrics (kube-state-metrics)", &["services/kube-apiserver/src/kube_state/"]),
    ("Store metrics (etcd)", &["services/store/"]),
    ("Scheduler metrics", &["services/kube-scheduler/"]),
    ("Kubelet and container metrics", &["services/kubelet/"]),
    ("Node metrics (node exporter)", &["services/telemetry/src/node_exporter/"]),
    ("Machine and BMC metrics", &["services/machined/"]),
    ("Device and GPU metrics", &["services/device-manager/"]),
    ("kube-proxy metrics", &["services/kube-proxy/"]),
    ("Cluster DNS metrics", &["services/cluster-dns/"]),
    ("Gateway metrics", &["services/gateway/"]),
    ("Telemetry metrics", &["services/telemetry/", "lib/os/tsdb/"]),
];

/// Matches the start of every declaration, and its name and help text if both are string literals.
static DECLARATION: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?s)\bFamily::(counter|gauge|histogram)\((?:\s*"(\w+)",\s*"((?:[^"\\]|\\.)*)")?"#).unwrap()
});

/// Returns the name, type and help text of each family that a file declares.
fn declarations(file: &str, source: &str) -> Vec<[String; 3]> {
    let production = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let describe = |found: regex::Captures<'_>| {
        assert!(found.get(2).is_some(), "{file}: write the name and the help text of a Family as string literals");
        let help = found[3].replace("\\\n", "").replace("\\\"", "\"");
        [format!("`{}`", &found[2]), found[1].to_owned(), help]
    };
    DECLARATION.captures_iter(production).map(describe).collect()
}

fn section_of(file: &str) -> &'static str {
    let directories = SECTIONS.iter().flat_map(|(title, paths)| paths.iter().map(move |path| (*path, *title)));
    let longest = directories.filter(|(path, _)| file.starts_with(path)).max_by_key(|(path, _)| path.len());
    longest.unwrap_or_else(|| panic!("{file} declares metrics, so it needs an entry in SECTIONS")).1
}

fn page() -> Page {
    let mut sections: BTreeMap<&str, Vec<[String; 3]>> = BTreeMap::new();
    let is_product =
        |file: &str| (file.starts_with("services/") || file.starts_with("lib/")) && !file.contains("tests");
    for (file, source) in tidy::sources().iter().filter(|(file, _)| is_product(file)) {
        for row in declarations(file, source) {
            sections.entry(section_of(file)).or_default().push(row);
        }
    }
    let mut page = Page::new("metrics", "Metrics", "the declarations of daemon::metrics::Family");
    page.paragraph(
        "This page lists the metrics that Corten's components serve in the Prometheus text format. Where an upstream
component has the same metric, Corten uses its name and labels. A metric is absent while it does not apply, such as
the BMC's sensors on a machine without one. For the endpoints and how to scrape them, see
[Prometheus and Grafana](../observability/prometheus.md).",
    );
    for (title, _) in SECTIONS {
        let mut rows = sections.remove(title).unwrap_or_else(|| panic!("the section {title} has no metrics"));
        rows.sort();
        rows.dedup();
        page.heading(2, title);
        page.table(["Name", "Type", "Description"], rows);
    }
    page
}

#[test]
#[should_panic(expected = "string literals")]
fn a_computed_name_is_rejected() {
    declarations("example.rs", r#"Family::gauge(name, "Help.")"#);
}

#[test]
fn the_reference_is_current() {
    page().assert_current();
}

#[test]
#[ignore = "rewrites docs/reference/metrics.md"]
fn bless_reference() {
    page().write().unwrap();
}
