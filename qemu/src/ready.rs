//! Waits for Ready nodes with one watch. Polling would take processor time from the machines that are booting.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::kubectl::kubectl;

/// Watches for up to 20 seconds. Returns true as soon as all nodes are Ready, and false if the watch fails or ends.
pub fn watch_nodes(cluster: &Cluster) -> Result<bool> {
    let mut command = kubectl(cluster);
    command.args(["get", "--raw", "/api/v1/nodes?watch=true", "--request-timeout=20s"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().context("kubectl")?;
    let events = BufReader::new(child.stdout.take().context("kubectl's output")?).lines().map_while(Result::ok);
    let is_ready = all_ready(cluster.nodes.iter().map(|node| node.name.as_str()).collect(), events);
    child.kill()?;
    child.wait()?;
    Ok(is_ready)
}

fn all_ready(names: BTreeSet<&str>, mut events: impl Iterator<Item = String>) -> bool {
    let mut waiting = names.clone();
    events.any(|line| {
        let event: Value = serde_json::from_str(&line).unwrap_or_default();
        let node = &event["object"];
        let Some(name) = node["metadata"]["name"].as_str().and_then(|name| names.get(name)) else { return false };
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        if event["type"] != "DELETED" && conditions.any(|c| c["type"] == "Ready" && c["status"] == "True") {
            waiting.remove(name);
        } else {
            waiting.insert(name);
        }
        waiting.is_empty()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn all_nodes_must_be_ready_at_once() {
        let event = |(name, status): &(&str, &str)| {
            let status = json!({"conditions": [{"type": "Ready", "status": status}]});
            json!({"type": "MODIFIED", "object": {"metadata": {"name": name}, "status": status}}).to_string()
        };
        for (events, expected) in [
            (&[("a", "False"), ("b", "True"), ("a", "True")][..], true),
            (&[("a", "True"), ("other", "True")], false),
            (&[("a", "True"), ("a", "Unknown"), ("b", "True")], false),
        ] {
            assert_eq!(super::all_ready(["a", "b"].into(), events.iter().map(event)), expected, "{events:?}");
        }
    }
}
