//! `cortenctl events` lists or follows what has recently happened on machines, such as restarts of services and changes
//! of the configuration. These are not Kubernetes Events.

use std::cell::RefCell;

use machine_api::v1::{Event, EventsRequest};

use crate::connect::Client;
use crate::machines::Machines;
use crate::output::{self, Feed, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Events {
    /// Keep streaming new events. JSON output then has one object per line
    #[arg(short, long)]
    follow: bool,
    /// Number of most recent events to show for each machine [default: all]
    #[arg(long, value_name = "COUNT")]
    tail: Option<u32>,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["TIME", "KIND", "MESSAGE"];

pub(crate) async fn run(args: Events, global: &Global) -> anyhow::Result<()> {
    if !args.follow {
        return listing::print(global, args.output, HEADING, async |client| rows(client, args.tail).await).await;
    }
    let heading = listing::with_node(HEADING);
    let feed = RefCell::new(Feed::new(args.output, &heading));
    let work = async |node: &str, mut client: Client| {
        let mut events = client.events(EventsRequest { follow: true, tail: args.tail }).await?.into_inner();
        while let Some(event) = events.message().await? {
            let text = feed.borrow_mut().format(listing::of_node(node, row(event)))?;
            let is_output_open = output::send(text.as_bytes())?;
            if !is_output_open {
                break;
            }
        }
        Ok(())
    };
    Machines::find(global).await?.stream(args.follow, work).await
}

pub(super) async fn rows(mut client: Client, tail: Option<u32>) -> anyhow::Result<Rows> {
    let mut events = client.events(EventsRequest { follow: false, tail }).await?.into_inner();
    let mut rows = Vec::new();
    while let Some(event) = events.message().await? {
        rows.push(row(event));
    }
    Ok(rows)
}

fn row(event: Event) -> Vec<String> {
    vec![event.time, event.kind, event.message]
}
