//! Runs `apibench` against a local API server. It authenticates with a service account token, as most clients do.
//!
//! `apibench` is this repository's load generator for API servers. This module starts the server, and optionally
//! compares the results with those of upstream's kube-apiserver.

use std::path::Path;
use std::process::{Command, Stdio};

use ::tests::support::stack::{Stack, Store};
use anyhow::{Context as _, Result, ensure};
use client::Resource;
use serde_json::json;

/// Namespace of the client's ServiceAccount. ServiceAccounts of other namespaces have a write rate limit; see
/// `docs/cluster/namespace-budgets.md`.
const NAMESPACE: &str = "kube-system";
const ACCOUNTS: Resource = Resource::new("", "v1", "serviceaccounts", "ServiceAccount", true);
const BINDINGS: Resource =
    Resource::new("rbac.authorization.k8s.io", "v1", "clusterrolebindings", "ClusterRoleBinding", false);

/// Runs `apibench` with `arguments`. If `upstream` names the directory of upstream's API server, the two servers
/// alternate for `rounds` rounds, and the median ratios are printed. Otherwise Corten's server is measured once.
pub async fn run(corten: &Path, upstream: Option<&Path>, rounds: usize, arguments: &[String]) -> Result<()> {
    // For each row of `apibench`: its name, and per round the ratios (Corten to upstream) of rate and of CPU cost.
    let mut ratios: Vec<(String, Vec<[f64; 2]>)> = Vec::new();
    for _ in 0..rounds {
        let ours = measure(&Stack::start_api(corten, &[], &[]).await?, arguments).await?;
        let Some(upstream) = upstream else { return Ok(()) };
        let theirs = measure(&Stack::start_api_on(Store::Etcd, upstream, &[], &[]).await?, arguments).await?;
        for (name, [rate, cost]) in ours {
            let Some((_, [their_rate, their_cost])) = theirs.iter().find(|(other, _)| *other == name) else { continue };
            let ratio = [rate / their_rate, cost / their_cost];
            match ratios.iter_mut().find(|(other, _)| *other == name) {
                Some((_, per_round)) => per_round.push(ratio),
                None => ratios.push((name, vec![ratio])),
            }
        }
    }
    println!("{:<28}{:>12}{:>12}", "ours to theirs", "rate", "cpu");
    for (name, per_round) in ratios {
        // Column 0 of the ratios is the rate, and column 1 is the CPU cost.
        println!("{name:<28}{:>12.2}{:>12.2}", median(&per_round, 0), median(&per_round, 1));
    }
    Ok(())
}

/// Returns the median of a column. With an even number of rows, this is the lower of the two middle values.
pub fn median(rows: &[[f64; 2]], column: usize) -> f64 {
    let mut values: Vec<f64> = rows.iter().map(|row| row[column]).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN)
}

/// Runs `apibench` as a cluster administrator, prints its output and returns each row's name, rate and CPU cost.
pub async fn measure(stack: &Stack, arguments: &[String]) -> Result<Vec<(String, [f64; 2])>> {
    let client = stack.client()?;
    let account = json!({"metadata": {"name": "bench", "namespace": NAMESPACE}});
    client.create(ACCOUNTS, Some(NAMESPACE), &account).await?;
    let binding = json!({
        "metadata": {"name": "bench"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "name": "bench", "namespace": NAMESPACE}],
    });
    client.create(BINDINGS, None, &binding).await?;
    let token_request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let reply = client.create_sub(ACCOUNTS, Some(NAMESPACE), "bench", "token", &token_request).await?;
    let token = reply["status"]["token"].as_str().context("the server gave no token")?;
    let mut apibench = Command::new(image::host_binaries(&["apibench"])?.join("apibench"));
    apibench.arg(format!("--server=https://{}", stack.api_address())).arg("--ca").arg(stack.path("ca.crt"));
    apibench.args(["--token", token, "--pid", &stack.pid("kube-apiserver")?.to_string()]).args(arguments);
    apibench.stderr(Stdio::inherit());
    let output = tokio::task::spawn_blocking(move || apibench.output()).await??;
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    ensure!(output.status.success(), "apibench: {}", output.status);
    Ok(text.lines().filter_map(parse_row).collect())
}

/// Parses a row: a name of up to 28 characters, rate, two latencies, megabytes and CPU cost.
fn parse_row(line: &str) -> Option<(String, [f64; 2])> {
    let (name, figures) = line.split_at_checked(28)?;
    let figures: Vec<f64> = figures.split_whitespace().map(str::parse).collect::<Result<_, _>>().ok()?;
    let [rate, _, _, _, cost] = figures.try_into().ok()?;
    Some((name.trim().to_owned(), [rate, cost]))
}

#[cfg(test)]
mod tests {
    use super::{median, parse_row};

    #[test]
    fn medians() {
        // Sorted, the columns are 1, 2, 3, 9 and 0.1, 0.5, 1, 1. The median of each is its second value.
        let rows = [[3.0, 1.0], [1.0, 1.0], [2.0, 0.5], [9.0, 0.1]];
        assert_eq!((median(&rows, 0), median(&rows, 1), median(&rows[..1], 0)), (2.0, 0.5, 3.0));
    }

    #[test]
    fn rows() {
        let line = format!("{:<28}{:>12}{:>12}{:>12}{:>12}{:>12}", "GET by name", 100, 0.5, 1.0, 2.5, 57);
        assert_eq!(parse_row(&line), Some(("GET by name".to_owned(), [100.0, 57.0])));
        for other in ["resident at the end: 100 kB", "", "                              rate/s"] {
            assert_eq!(parse_row(other), None, "{other}");
        }
    }
}
