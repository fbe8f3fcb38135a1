//! `cortenctl boot-report` shows when each stage of a machine's boot finished, and how long it took.

use machine_api::v1::BootReportRequest;

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct BootReport {
    #[command(flatten)]
    output: output::Output,
}

/// `MS` is the time at which a stage finished, `STEP` is the time since the previous stage finished, and `BY` is the
/// component that ran the stage.
pub(super) const HEADING: &[&str] = &["MS", "STEP", "BY", "STAGE", "RESULT", "DETAIL"];

pub(crate) async fn run(args: BootReport, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let mut rows = Rows::new();
    let mut previous_ms = 0;
    for stage in client.boot_report(BootReportRequest {}).await?.into_inner().stages {
        let step = format!("+{}", stage.done_ms.saturating_sub(previous_ms));
        previous_ms = stage.done_ms;
        let result = if stage.ok { "ok" } else { "FAILED" };
        rows.push(vec![stage.done_ms.to_string(), step, stage.component, stage.name, result.to_owned(), stage.detail]);
    }
    Ok(rows)
}
