//! A Service's `trafficDistribution` keeps connections in their zone or on their node, by the hints that the
//! EndpointSlice controller writes and kube-proxy reads.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::json;

use super::pods::{PORT, Pods, target};

const ZONES: [&str; 3] = ["near", "near", "far"];
/// Each preference, with the pods that answer a client on each node.
const CASES: [(Option<&str>, [&str; 3]); 3] = [
    (None, ["pod-1 pod-2 pod-3"; 3]),
    (Some("PreferSameZone"), ["pod-1 pod-2", "pod-1 pod-2", "pod-3"]),
    (Some("PreferSameNode"), ["pod-1", "pod-2", "pod-3"]),
];
/// Connections in each family. Chance hides one pod of three from so many once in 190,000 times.
const CONNECTIONS: usize = 30;

pub fn run(pods: &Pods) -> Result<()> {
    let trio = pods.context;
    for (node, zone) in trio.cluster.nodes.iter().zip(ZONES) {
        trio.kubectl(&format!("label node {} topology.kubernetes.io/zone={zone}", node.name))?;
    }
    trio.kubectl("label pod pod-1 pod-2 pod-3 tier=spread")?;
    let spec = json!({"ipFamilyPolicy": "RequireDualStack", "selector": {"tier": "spread"}, "ports": [{"port": PORT}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "spread"}, "spec": spec});
    trio.apply(&service.to_string())?;
    let mut doors = Vec::new();
    for address in trio.kubectl("get service spread -o jsonpath={.spec.clusterIPs[*]}")?.split_whitespace() {
        doors.push(target("tcp", address.parse()?, PORT));
    }
    ensure!(doors.len() == 2, "the Service lacks a family: {doors:?}");
    for (preference, servers) in CASES {
        let patch = json!({"spec": {"trafficDistribution": preference}});
        trio.kubectl(&format!("patch service spread --type=merge -p {patch}"))?;
        for (client, expected) in pods.all.iter().zip(servers) {
            let what = format!("answers of {expected} to {} with the preference {preference:?}", client.name);
            trio.eventually(&what, || is_served_by(pods, &client.name, &doors, expected))?;
        }
    }
    trio.kubectl("delete service spread").map(drop)
}

/// Checks that exactly the expected pods answer at each door.
fn is_served_by(pods: &Pods, client: &str, doors: &[String], expected: &str) -> Result<()> {
    let targets = vec![doors.join(" "); CONNECTIONS].join(" ");
    let lines = pods.run(client, &format!("probe --timeout 10000 {targets}"))?;
    let expected: BTreeSet<Option<&str>> = expected.split(' ').map(Some).collect();
    for door in doors {
        let outcomes = lines.lines().filter_map(|line| line.strip_prefix(door.as_str()));
        let found: BTreeSet<Option<&str>> =
            outcomes.map(|outcome| outcome.strip_prefix(" ok ")?.split(' ').next()).collect();
        ensure!(found == expected, "{lines}");
    }
    Ok(())
}
