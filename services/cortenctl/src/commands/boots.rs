//! `cortenctl boots` lists the last boots of machines, each with the reason why it ended.

use machine_api::v1::{BootRecord, BootsRequest};

use crate::connect::Client;
use crate::machines::Machines;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Boots {
    /// Instead of the table, print the BMC's events for each boot, and the kernel's last messages after a panic
    #[arg(long)]
    logs: bool,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["BOOT", "STARTED", "VERSION", "CAUSE", "DETAIL"];

pub(crate) async fn run(args: Boots, global: &Global) -> anyhow::Result<()> {
    if !args.logs {
        return listing::print(global, args.output, HEADING, rows).await;
    }
    anyhow::ensure!(args.output.is_table(), "--logs prints plain text, and cannot be combined with --output");
    let machines = Machines::find(global).await?;
    let (answers, outcome) = machines.run_concurrently(async |_, client| logs(client).await).await.split();
    for (node, text) in answers {
        if !text.is_empty() {
            output::text(&format!("=== {node}\n{text}"))?;
        }
    }
    outcome
}

async fn fetch(mut client: Client) -> anyhow::Result<Vec<BootRecord>> {
    Ok(client.boots(BootsRequest {}).await?.into_inner().boots)
}

pub(super) async fn rows(client: Client) -> anyhow::Result<Rows> {
    let row = |boot: BootRecord| vec![boot.number.to_string(), boot.start_time, boot.version, boot.cause, boot.detail];
    Ok(fetch(client).await?.into_iter().map(row).collect())
}

pub(super) async fn logs(client: Client) -> anyhow::Result<String> {
    Ok(render_logs(&fetch(client).await?))
}

fn render_logs(boots: &[BootRecord]) -> String {
    let mut text = String::new();
    for boot in boots {
        if !boot.trace.is_empty() {
            text += &format!("--- boot {}: the kernel's last messages\n{}", boot.number, boot.trace);
        }
        if !boot.bmc_events.is_empty() {
            text += &format!("--- boot {}: the BMC's events\n{}\n", boot.number, boot.bmc_events.join("\n"));
        }
    }
    output::printable(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_boots_with_a_log_are_printed_and_without_control_characters() {
        let boot = |number, trace: &str| BootRecord { number, trace: trace.to_owned(), ..BootRecord::default() };
        let text = render_logs(&[boot(1, ""), boot(2, "a\u{1b}b\n")]);
        assert_eq!(text, "--- boot 2: the kernel's last messages\na b\n");
    }
}
