//! boot-report: the timing of the boot stages.

use machine_api::v1::{BootReportRequest, Stage};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct BootReport {
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["MS", "STEP", "BY", "STAGE", "RESULT", "DETAIL"];

pub(crate) async fn run(args: BootReport, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let mut before = 0;
    let row = |s: Stage| {
        let step = format!("+{}", s.done_ms.saturating_sub(std::mem::replace(&mut before, s.done_ms)));
        let result = if s.ok { "ok" } else { "FAILED" };
        vec![s.done_ms.to_string(), step, s.component, s.name, result.to_owned(), s.detail]
    };
    Ok(client.boot_report(BootReportRequest {}).await?.into_inner().stages.into_iter().map(row).collect())
}
