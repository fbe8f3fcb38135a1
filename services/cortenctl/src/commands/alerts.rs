//! `cortenctl alerts` lists the firing alerts with their remedies. It asks a control plane for the alerts of the whole
//! cluster, and falls back to asking each machine if that fails.

use std::collections::BTreeMap;

use machine_api::v1::{Alert, AlertsRequest, AlertsResponse};
use tonic::{Code, Status};

use crate::Global;
use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::output::{self, Rows, one_line, printable};

#[derive(Debug, clap::Args)]
pub(crate) struct Alerts {
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["NODE", "SEVERITY", "ALERT", "LABELS", "SINCE", "DESCRIPTION", "REMEDY"];

/// Prints the alerts. The command succeeds even if some are firing.
pub(crate) async fn run(args: Alerts, global: &Global) -> anyhow::Result<()> {
    if global.nodes.is_empty() {
        match cluster_alerts(global).await {
            Ok(AlertsResponse { alerts, warnings }) => {
                for warning in &warnings {
                    eprintln!("cortenctl: {}", printable(warning));
                }
                return output::print(args.output, HEADING, &table(alerts));
            }
            // If alerts are disabled, asking each machine would not help.
            Err(error) if is_switched_off(&error) => return Err(error),
            Err(error) => eprintln!("cortenctl: asking each machine instead of the cluster: {}", one_line(&error)),
        }
    }
    let (answers, outcome) =
        Machines::find(global).await?.run_concurrently(async |_, client| machine_alerts(client).await).await.split();
    if !answers.is_empty() {
        output::print(args.output, HEADING, &table(answers.into_iter().flat_map(|(_, alerts)| alerts).collect()))?;
    }
    outcome
}

/// Lists the alerts that one machine has found.
pub(super) async fn rows(client: Client) -> anyhow::Result<Rows> {
    match machine_alerts(client).await {
        Err(error) if is_switched_off(&error) => Ok(Rows::new()),
        alerts => alerts.map(table),
    }
}

/// Returns true if the error says that alerts are disabled in the machine's configuration.
fn is_switched_off(error: &anyhow::Error) -> bool {
    let Some(status) = error.downcast_ref::<Status>() else { return false };
    status.code() == Code::FailedPrecondition && status.message().contains("switched off")
}

async fn cluster_alerts(global: &Global) -> anyhow::Result<AlertsResponse> {
    Ok(connect::control_plane(global).await?.cluster_alerts(AlertsRequest {}).await?.into_inner())
}

async fn machine_alerts(mut client: Client) -> anyhow::Result<Vec<Alert>> {
    Ok(client.alerts(AlertsRequest {}).await?.into_inner().alerts)
}

/// Makes a row for each alert, sorted by severity and name. "critical" sorts before "warning".
fn table(alerts: Vec<Alert>) -> Rows {
    let row = |Alert { name, severity, labels, description, remedy, since }| {
        let mut labels = BTreeMap::from_iter(labels);
        let node = labels.remove("node").unwrap_or_default();
        let labels: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let since = since.parse::<jiff::Timestamp>().map_or(since, |time| format!("{time:.0}"));
        vec![node, severity, name, labels.join(","), since, description, remedy]
    };
    let mut rows: Rows = alerts.into_iter().map(row).collect();
    // These are the positions of two columns in a row. The whole row breaks ties.
    let (severity, name) = (1, 2);
    rows.sort_by(|a, b| a[severity].cmp(&b[severity]).then_with(|| a[name].cmp(&b[name])).then_with(|| a.cmp(b)));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn critical_alerts_come_first_and_name_their_node() {
        let alert = |name: &str, severity: &str| Alert {
            name: name.into(),
            severity: severity.into(),
            labels: [("pod", "p"), ("node", "n1"), ("namespace", "a")].map(|(k, v)| (k.into(), v.into())).into(),
            description: "wrong".into(),
            remedy: "mend".into(),
            since: "2026-01-02T03:04:05.678Z".into(),
        };
        let rows = table(vec![alert("A", "warning"), alert("B", "critical")]);
        assert_eq!(rows[0], ["n1", "critical", "B", "namespace=a,pod=p", "2026-01-02T03:04:05Z", "wrong", "mend"]);
    }
}
