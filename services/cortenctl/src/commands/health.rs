//! health: each machine's checks with their reasons.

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
    listing::show(args.output, HEADING, results).and(verdict)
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
    let extend = |(mut rows, status): (Rows, Option<ConfigStatusResponse>)| {
        let found = status.map(|own| drift::differences(&own, &all)).filter(|found| !found.is_empty());
        rows.extend(found.map(|found| vec!["cluster-settings".to_owned(), "Warning".to_owned(), found.join("; ")]));
        rows
    };
    Results(answers.into_iter().map(|(node, answer)| (node, answer.map(extend))).collect())
}

fn require_no_failure(results: &Results<Rows>) -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for (node, rows) in &results.0 {
        let rows = rows.iter().flatten().filter(|row| row[1] == FAILED);
        failed.extend(rows.map(|row| format!("{} on {node}", row[0])));
    }
    ensure!(failed.is_empty(), "failed checks: {}", failed.join(", "));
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
