//! `cortenctl time` shows each machine's clock, and the state of its synchronization with NTP.

use machine_api::v1::{TimeRequest, TimeState};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Time {
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["TIME", "STATE", "SERVER", "STRATUM", "OFFSET", "ERROR"];

pub(crate) async fn run(args: Time, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let clock = client.time(TimeRequest {}).await?.into_inner();
    let state = match clock.state() {
        TimeState::Disabled => "disabled",
        TimeState::Unspecified | TimeState::Unsynchronized => "unsynchronized",
        TimeState::Synchronized => "synchronized",
        TimeState::Observing => "observing",
    };
    // Without an NTP server there is no measurement, so these cells stay empty.
    let if_measured = |text: String| if clock.server.is_empty() { String::new() } else { text };
    let stratum = if_measured(clock.stratum.to_string());
    let offset = if_measured(format!("{:+.6}s", clock.offset_nanos as f64 / 1e9));
    Ok(vec![vec![clock.time, state.to_owned(), clock.server, stratum, offset, clock.error]])
}
