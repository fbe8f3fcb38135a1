//! logs: a service's output.

use machine_api::v1::LogsRequest;

use crate::connect::Client;
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Logs {
    /// Name of the service
    service: String,
    /// Keep streaming new lines
    #[arg(short, long)]
    follow: bool,
    /// Number of most recent lines to show [default: all]
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "LINES")]
    tail: u32,
}

pub(crate) async fn run(args: Logs, global: &Global) -> anyhow::Result<()> {
    let machines = Machines::find(global).await?;
    let is_labelled = machines.are_several();
    let work = async |node: &str, mut client: Client| {
        let request = LogsRequest { service: args.service.clone(), follow: args.follow, tail_lines: args.tail };
        output::copy(client.logs(request).await?.into_inner(), is_labelled.then_some(node)).await
    };
    machines.stream(args.follow, work).await
}
