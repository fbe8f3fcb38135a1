//! `cortenctl processes` lists the processes of machines, with their memory usage.

use machine_api::v1::{Process, ProcessesRequest};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Processes {
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] =
    &["PID", "NAME", "SERVICE", "RSS BYTES", "PSS BYTES", "ANONYMOUS BYTES", "PRIVATE BYTES"];

pub(crate) async fn run(args: Processes, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let row = |process: Process| {
        let memory = [process.rss_bytes, process.pss_bytes, process.anonymous_bytes, process.private_bytes]
            .map(|bytes| bytes.to_string());
        [process.pid.to_string(), process.name, process.service].into_iter().chain(memory).collect()
    };
    Ok(client.processes(ProcessesRequest {}).await?.into_inner().processes.into_iter().map(row).collect())
}
