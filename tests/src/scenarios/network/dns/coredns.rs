//! Cluster DNS beside CoreDNS, as dig sees both. CoreDNS runs in a pod on port 53 of the host's network.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use image::Tool;
use qemu::drivers::namespace;
use qemu::kubectl::output;
use serde_json::json;

use super::{LIMIT, configure, eventually};
use crate::context::Context;
use crate::support::packages;

const COREFILE: &str = ". {\n file /programs/zone own.example\n file /programs/zone forwarded.example\n}\n";

const POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: coredns}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: corten.local/test-web:v1
    command: [/programs/coredns, -conf, /programs/Corefile]
    securityContext: {runAsUser: 0}
    ports: [{containerPort: 53, protocol: UDP}, {containerPort: 53, protocol: TCP}]
    volumeMounts: [{name: programs, mountPath: /programs}]
  volumes: [{name: programs, hostPath: {path: /var/resolvers}}]
";

/// The names of `example.zone` without the zone, and the types to ask for.
const QUESTIONS: &[(&str, &[&str])] = &[
    ("", &["SOA", "NS", "A", "AAAA", "MX", "CAA", "TXT", "HTTPS"]),
    ("mail.", &["A", "AAAA", "SSHFP"]),
    ("www.", &["A", "CNAME"]),
    ("a.b.apps.", &["A"]),
    ("in.", &["A"]),
    ("10.", &["PTR"]),
    ("_domainkey.", &["TXT"]),
    ("key._domainkey.", &["TXT"]),
    ("escapes.", &["TXT"]),
    ("long.", &["TXT"]),
    ("sip.", &["NAPTR"]),
    ("opaque.", &["TYPE65280"]),
    ("_sip._tcp.", &["SRV"]),
    ("_443._tcp.", &["TLSA"]),
];

pub fn run(context: &Context) -> Result<()> {
    let Some(programs) = packages::programs(packages::COREDNS)? else { return Ok(()) };
    image::ensure_tools(&[Tool::new("dig", "bind9-dnsutils")])?;
    let zone = include_str!("example.zone").replace("LONG", &"0123456789".repeat(40));
    let folder = context.cluster.folder.join(format!("{}.var/resolvers", context.node().name));
    fs::copy(programs.join("coredns"), folder.join("coredns"))?;
    fs::write(folder.join("Corefile"), COREFILE)?;
    fs::write(folder.join("zone"), &zone)?;
    context.apply(POD)?;
    let theirs = context.kubectl("get pod resolvers -o jsonpath={.status.hostIP}")?;
    let ours = context.kubectl("get service kube-dns -n kube-system -o jsonpath={.spec.clusterIP}")?;
    configure(context, &json!({"own.example.zone": zone, "forward": format!("forwarded.example {theirs}")}))?;
    eventually(context, "ns.forwarded.example.", "192.0.2.53")?;
    // The cache shortens TTLs.
    for (zone, options) in [("own.example", "+tcp"), ("forwarded.example", "+authority +additional +nottlid")] {
        let expected = dig(context, &theirs, zone, options)?;
        let found = dig(context, &ours, zone, options)?;
        ensure!(found.len() == expected.len() && found.len() > QUESTIONS.len(), "{zone}: {found:#?}");
        let differences: Vec<_> = found.iter().zip(&expected).filter(|(found, expected)| found != expected).collect();
        ensure!(differences.is_empty(), "our answers, and those of CoreDNS: {differences:#?}");
    }
    // Cluster DNS can also start second.
    context.cortenctl(&["services", "restart", "cluster-dns"])?;
    context
        .within(LIMIT, "a cluster name", || context.kubectl("exec resolvers -- /test-web resolve many").map(drop))?;
    context.kubectl("delete configmap cluster-dns -n kube-system")?;
    context.kubectl("delete pod coredns --timeout=60s").map(drop)
}

/// Asks all questions from the node. Returns the status and the sorted records of each response.
fn dig(context: &Context, server: &str, zone: &str, options: &str) -> Result<Vec<Vec<String>>> {
    let mut dig = Command::new("dig");
    dig.arg(format!("@{server}")).args(["+noall", "+comments", "+answer"]).args(options.split(' '));
    for (name, types) in QUESTIONS {
        dig.args(types.iter().flat_map(|rtype| [format!("{name}{zone}."), (*rtype).to_owned()]));
    }
    let node = namespace::node_namespace(&context.cluster, context.node());
    let printed = linux::netns::run_in(&node, move || output(&mut dig))??;
    let response = |text: &str| {
        let records = text.lines().skip(1).filter(|line| !line.is_empty() && !line.starts_with(';'));
        let mut lines: Vec<String> = records.chain(text.split(',').next()).map(str::to_owned).collect();
        lines.sort();
        lines
    };
    Ok(printed.split("status: ").skip(1).map(response).collect())
}
