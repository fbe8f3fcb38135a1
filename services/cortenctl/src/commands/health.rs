//! `cortenctl health` prints the health checks of each machine, and fails if any check fails. It adds one check of its
//! own, which compares the machines' copies of the cluster-wide settings.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use machine_api::v1::{ConfigStatusRequest, ConfigStatusResponse, HealthCheck, HealthRequest, HealthStatus};

use super::drift;
use crate::connect::Client;
use crate::machines::{Machines, Results};
use crate::output::{self, Rows};
use crate::progress::Wait;
use crate::{Global, listing};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FAILED: &str = "Failed";
/// With more machines than this, the table is a summary: it counts the machines for each check and status instead of
/// listing them.
const MAX_DETAILED: usize = 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Health {
    /// Repeat the checks until none fails, for at most this long, such as 5m [default: check once]
    #[arg(long, value_name = "DURATION", value_parser = apimachinery::duration::parse)]
    wait: Option<Duration>,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["CHECK", "STATUS", "REASON"];

/// Fails if a check fails or a machine does not answer. A warning does not fail the command.
pub(crate) async fn run(args: Health, global: &Global) -> anyhow::Result<()> {
    if !global.insecure {
        // Fail at once without credentials, since --wait would not help.
        crate::context::load(global)?;
    }
    let deadline = Instant::now() + args.wait.unwrap_or_default();
    let wait = Wait::new("waiting");
    let (Results(answers), verdict) = loop {
        let attempt = check_all(global).await;
        let is_healthy = match &attempt {
            Ok((Results(answers), Ok(()))) => answers.iter().all(|(_, rows)| rows.is_ok()),
            _ => false,
        };
        if is_healthy || Instant::now() >= deadline {
            break attempt?;
        }
        wait.reason(&match &attempt {
            Ok((Results(answers), verdict)) => first_problem(answers, verdict),
            Err(error) => output::one_line(error),
        });
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    drop(wait);
    if answers.len() <= MAX_DETAILED {
        return listing::show(args.output, HEADING, Results(answers)).and(verdict);
    }
    let all = answers.len();
    let unreachable = answers.iter().filter(|(_, rows)| rows.is_err()).count();
    // The error message cannot name so many machines, so each unreachable machine gets a row instead.
    let row = |error| vec![vec!["machine-api".to_owned(), FAILED.to_owned(), output::one_line(&error)]];
    let answers = answers.into_iter().map(|(node, rows)| (node, rows.unwrap_or_else(row)));
    if args.output.is_table() {
        let rows = summary(&answers.collect::<Vec<_>>());
        output::print(args.output, &["CHECK", "STATUS", "MACHINES", "EXAMPLE"], &rows)?;
    } else {
        listing::show(args.output, HEADING, Results(answers.map(|(node, rows)| (node, Ok(rows))).collect()))?;
    }
    let verdict_suffix = verdict.as_ref().err().map(|error| format!("; {error}")).unwrap_or_default();
    ensure!(
        unreachable == 0,
        "no answer from {unreachable} of {all} machines (-o json has a row for each){verdict_suffix}"
    );
    verdict
}

/// Explains a wait with the failed checks of the first machine that has any, or that does not answer.
fn first_problem(answers: &[(String, anyhow::Result<Rows>)], verdict: &anyhow::Result<()>) -> String {
    let failure = |row: &Vec<String>| match row.as_slice() {
        [check, status, reason] if status == FAILED => Some(format!("{check}: {reason}")),
        _ => None,
    };
    for (node, rows) in answers {
        let problems = match rows {
            Ok(rows) => rows.iter().filter_map(failure).collect(),
            Err(error) => vec![output::one_line(error)],
        };
        if !problems.is_empty() {
            return format!("{node}: {}", problems.join("; "));
        }
    }
    verdict.as_ref().err().map(output::one_line).unwrap_or_default()
}

/// Counts the machines by check and status, with one example of each. Failures come last, where they stay on the
/// screen.
fn summary(answers: &[(String, Rows)]) -> Rows {
    struct Group {
        machines: usize,
        example: String,
    }
    let mut groups = BTreeMap::new();
    for (node, rows) in answers {
        for row in rows {
            let [check, status, reason] = row.as_slice() else { continue };
            let new_group = || Group { machines: 0, example: format!("{node}: {reason}") };
            // `false` sorts before `true`, which puts the failures last.
            groups.entry((status == FAILED, status, check)).or_insert_with(new_group).machines += 1;
        }
    }
    let mut rows = Rows::new();
    for ((_, status, check), group) in groups {
        rows.push(vec![check.clone(), status.clone(), group.machines.to_string(), group.example]);
    }
    rows
}

/// Returns the machines' answers and the overall verdict. The verdict is an error if a check has failed or not all
/// machines are known. The function itself fails only if the machines cannot be looked up.
async fn check_all(global: &Global) -> anyhow::Result<(Results<Rows>, anyhow::Result<()>)> {
    let machines = Machines::find(global).await?;
    let complete = machines.require_complete();
    let ask = async |_: &str, mut client: Client| {
        // A machine that has not joined, or runs an older version, has no settings to compare.
        let status = client.config_status(ConfigStatusRequest {}).await.ok().map(tonic::Response::into_inner);
        Ok((rows(client).await?, status))
    };
    let results = with_drift(machines.run_concurrently(ask).await);
    let verdict = require_no_failure(&results).and(complete);
    Ok((results, verdict))
}

/// Adds a warning to each machine whose settings under `cluster` differ from those of the others.
fn with_drift(Results(answers): Results<(Rows, Option<ConfigStatusResponse>)>) -> Results<Rows> {
    let mut all = Vec::new();
    for (node, answer) in &answers {
        if let Ok((_, Some(status))) = answer {
            all.push((node.clone(), status.clone()));
        }
    }
    // Each comparison reads the settings of all machines. Most machines have the same settings, so the results are
    // cached.
    let mut cache = BTreeMap::new();
    let mut add_warning = |(mut rows, status): (Rows, Option<ConfigStatusResponse>)| {
        let Some(status) = status else { return rows };
        let settings = (status.is_control_plane, BTreeMap::from_iter(status.cluster_settings.clone()));
        let differences = cache.entry(settings).or_insert_with(|| drift::differences(&status, &all));
        if !differences.is_empty() {
            rows.push(vec!["cluster-settings".to_owned(), "Warning".to_owned(), differences.join("; ")]);
        }
        rows
    };
    Results(answers.into_iter().map(|(node, answer)| (node, answer.map(&mut add_warning))).collect())
}

fn require_no_failure(results: &Results<Rows>) -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for (node, rows) in &results.0 {
        let Ok(rows) = rows else { continue };
        for row in rows {
            if let [check, status, ..] = row.as_slice()
                && status == FAILED
            {
                failed.push(format!("{check} on {node}"));
            }
        }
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
    fn a_wait_is_explained_by_the_first_machine_with_a_problem() {
        let machine = |name: &str, status: &str| {
            let rows = ["services", "node"].map(|check| [check, status, "why"].map(str::to_owned).to_vec());
            (name.to_owned(), Ok(rows.to_vec()))
        };
        let answers = [machine("a", "Warning"), machine("b", FAILED), ("c".to_owned(), Err(anyhow::anyhow!("silent")))];
        assert_eq!(first_problem(&answers, &Ok(())), "b: services: why; node: why");
        assert_eq!(first_problem(&answers[2..], &Ok(())), "c: silent");
    }

    #[test]
    fn the_summary_has_one_row_for_each_check_and_status() {
        // Of every thousand machines, the first fails and the second warns.
        let answer = |number: usize| {
            let status = match number % 1000 {
                0 => FAILED,
                1 => "Warning",
                _ => "OK",
            };
            (format!("m{number}"), vec![["node", status, "why"].map(str::to_owned).to_vec()])
        };
        let rows = summary(&(0..5000).map(answer).collect::<Vec<_>>());
        let lines: Vec<String> = rows.iter().map(|row| row.join(" ")).collect();
        // The columns are the check, the status, the number of machines, and the first such machine with its reason.
        assert_eq!(lines, ["node OK 4990 m2: why", "node Warning 5 m1: why", "node Failed 5 m0: why"]);
    }
}
