//! boot-report: the timing of the boot stages.

use machine_api::v1::BootReportRequest;

use crate::connect::Client;
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct BootReport {
    #[command(flatten)]
    output: output::Output,
}

pub(crate) async fn run(args: BootReport, global: &Global) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    let work = async |_: &str, mut client: Client| Ok(client.boot_report(BootReportRequest {}).await?.into_inner());
    let (reports, outcome) = Machines::find(global).await?.each(work).await;
    for (node, report) in reports {
        let mut before = 0;
        for s in report.stages {
            let result = if s.ok { "ok" } else { "FAILED" };
            rows.push(vec![
                node.clone(),
                s.done_ms.to_string(),
                format!("+{}", s.done_ms.saturating_sub(before)),
                s.component,
                s.name,
                result.to_owned(),
                s.detail,
            ]);
            before = s.done_ms;
        }
    }
    output::print(args.output, &["NODE", "MS", "STEP", "BY", "STAGE", "RESULT", "DETAIL"], &rows);
    outcome
}
