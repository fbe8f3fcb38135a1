//! time: each machine's clock and its synchronization.

use machine_api::v1::{TimeRequest, TimeResponse, TimeState};

use crate::connect::Client;
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Time {
    #[command(flatten)]
    output: output::Output,
}

pub(crate) async fn run(args: Time, global: &Global) -> anyhow::Result<()> {
    let work = async |_: &str, mut client: Client| Ok(client.time(TimeRequest {}).await?.into_inner());
    let (clocks, outcome) = Machines::find(global).await?.each(work).await;
    let rows: Vec<_> = clocks.into_iter().map(|(node, clock)| row(node, clock)).collect();
    output::print(args.output, &["NODE", "TIME", "STATE", "SERVER", "STRATUM", "OFFSET", "ERROR"], &rows);
    outcome
}

fn row(node: String, clock: TimeResponse) -> Vec<String> {
    let state = match clock.state() {
        TimeState::Disabled => "disabled",
        TimeState::Unspecified | TimeState::Unsynchronized => "unsynchronized",
        TimeState::Synchronized => "synchronized",
        TimeState::Observing => "observing",
    };
    let measured = |text: String| if clock.server.is_empty() { String::new() } else { text };
    let stratum = measured(clock.stratum.to_string());
    let offset = measured(format!("{:+.6}s", clock.offset_nanos as f64 / 1e9));
    vec![node, clock.time, state.to_owned(), clock.server, stratum, offset, clock.error]
}
