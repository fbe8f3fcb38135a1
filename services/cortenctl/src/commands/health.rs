//! health: each machine's checks with their reasons.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use machine_api::v1::{ConfigStatusRequest, ConfigStatusResponse, HealthCheck, HealthRequest, HealthStatus};

use super::drift;
use crate::connect::Client;
use crate::machines::{Machines, Results};
use crate::output::{self, Rows};
use crate::{Global, listing};

const RETRY_AFTER: Duration = Duration::from_secs(1);
const FAILED: &str = "Failed";
/// Beyond this many machines, the table has a row for each check and status instead of each machine.
const MAX_DETAILED: usize = 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Health {
    /// Keep checking for this long, such as 5m, until nothing fails
    #[arg(long, value_name = "DURATION", value_parser = apimachinery::duration::parse)]
    wait: Option<Duration>,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["CHECK", "STATUS", "REASON"];

/// Fails if a check fails or a machine does not answer. Warnings do not count.
pub(crate) async fn run(args: Health, global: &Global) -> anyhow::Result<()> {
    if !global.insecure {
        // Waiting does not bring credentials.
        crate::context::load(global)?;
    }
    let end = Instant::now() + args.wait.unwrap_or_default();
    let (results, verdict) = loop {
        let seen = check_all(global).await;
        let is_healthy = |(results, verdict): &(Results<Rows>, anyhow::Result<()>)| {
            verdict.is_ok() && results.0.iter().all(|(_, rows)| rows.is_ok())
        };
        if seen.as_ref().is_ok_and(is_healthy) || Instant::now() >= end {
            break seen?;
        }
        tokio::time::sleep(RETRY_AFTER).await;
    };
    if results.0.len() <= MAX_DETAILED {
        return listing::show(args.output, HEADING, results).and(verdict);
    }
    let (all, silent) = (results.0.len(), results.0.iter().filter(|(_, rows)| rows.is_err()).count());
    // An error cannot name so many machines, so those without an answer get a row.
    let row = |error| vec![vec!["machine-api".to_owned(), FAILED.to_owned(), output::one_line(&error)]];
    let answers = results.0.into_iter().map(|(node, rows)| (node, rows.unwrap_or_else(row)));
    if args.output.is_table() {
        let rows = summary(&answers.collect::<Vec<_>>());
        output::print(args.output, &["CHECK", "STATUS", "MACHINES", "EXAMPLE"], &rows)?;
    } else {
        listing::show(args.output, HEADING, Results(answers.map(|(node, rows)| (node, Ok(rows))).collect()))?;
    }
    let others = verdict.as_ref().err().map(|error| format!("; {error}")).unwrap_or_default();
    ensure!(silent == 0, "no answer from {silent} of {all} machines (-o json has a row for each){others}");
    verdict
}

/// Counts the machines by check and status. The worst come last, where a terminal shows them.
fn summary(answers: &[(String, Rows)]) -> Rows {
    let mut groups = BTreeMap::new();
    for (node, row) in answers.iter().flat_map(|(node, rows)| rows.iter().map(move |row| (node, row))) {
        let key = (row[1] == FAILED, &row[1], &row[0]);
        groups.entry(key).or_insert_with(|| (0, format!("{node}: {}", row[2]))).0 += 1;
    }
    let row = |((_, status, check), (count, example)): ((_, &String, &String), (usize, _))| {
        vec![check.clone(), status.clone(), count.to_string(), example]
    };
    groups.into_iter().map(row).collect()
}

/// Returns the machines' answers, and an error if a check has failed or not all machines are known.
async fn check_all(global: &Global) -> anyhow::Result<(Results<Rows>, anyhow::Result<()>)> {
    let machines = Machines::find(global).await?;
    let complete = machines.require_complete();
    let ask = async |_: &str, mut client: Client| {
        // A machine that has not joined, or runs an older version, has no settings to compare.
        let status = client.config_status(ConfigStatusRequest {}).await.ok().map(tonic::Response::into_inner);
        Ok((rows(client).await?, status))
    };
    let results = with_drift(machines.together(ask).await);
    let verdict = require_no_failure(&results).and(complete);
    Ok((results, verdict))
}

/// Adds a warning to each machine whose settings under `cluster` differ from those of the others.
fn with_drift(Results(answers): Results<(Rows, Option<ConfigStatusResponse>)>) -> Results<Rows> {
    let all: Vec<_> =
        answers.iter().filter_map(|(node, it)| Some((node.clone(), it.as_ref().ok()?.1.clone()?))).collect();
    // Most machines have the same settings, and each comparison reads those of all.
    let mut compared = BTreeMap::new();
    let mut extend = |(mut rows, status): (Rows, Option<ConfigStatusResponse>)| {
        let found = status.map(|own| {
            let settings = (own.is_control_plane, BTreeMap::from_iter(own.cluster_settings.clone()));
            compared.entry(settings).or_insert_with(|| drift::differences(&own, &all)).clone()
        });
        let found = found.filter(|found| !found.is_empty());
        rows.extend(found.map(|found| vec!["cluster-settings".to_owned(), "Warning".to_owned(), found.join("; ")]));
        rows
    };
    Results(answers.into_iter().map(|(node, answer)| (node, answer.map(&mut extend))).collect())
}

fn require_no_failure(results: &Results<Rows>) -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for (node, rows) in &results.0 {
        let rows = rows.iter().flatten().filter(|row| row[1] == FAILED);
        failed.extend(rows.map(|row| format!("{} on {node}", row[0])));
    }
    ensure!(failed.is_empty(), "failed checks: {}", output::abridged(&failed, ", "));
    Ok(())
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let row = |check: HealthCheck| {
        let status = match check.status() {
            HealthStatus::Ok => "OK",
            HealthStatus::Warning => "Warning",
            HealthStatus::Failed | HealthStatus::Unspecified => FAILED,
        };
        vec![check.name, status.to_owned(), check.reason]
    };
    Ok(client.health(HealthRequest {}).await?.into_inner().checks.into_iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_of_machines_take_a_row_for_each_status() {
        let answer = |number: usize| {
            let status = [FAILED, "Warning"].get(number % 1000).copied().unwrap_or("OK");
            (format!("m{number}"), vec![["node", status, "why"].map(str::to_owned).to_vec()])
        };
        let rows = summary(&(0..5000).map(answer).collect::<Vec<_>>());
        let lines: Vec<String> = rows.iter().map(|row| row.join(" ")).collect();
        assert_eq!(lines, ["node OK 4990 m2: why", "node Warning 5 m1: why", "node Failed 5 m0: why"]);
    }
}
