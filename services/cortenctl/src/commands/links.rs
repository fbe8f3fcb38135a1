//! links: the network cards, bonds, bridges and VLANs of machines.

use machine_api::v1::{Link, LinksRequest};

use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Links {
    /// Connect without verifying the certificate, for a machine in maintenance mode
    #[arg(short, long)]
    insecure: bool,
    #[command(flatten)]
    output: output::Output,
}

const HEADING: &[&str] =
    &["NODE", "NAME", "TYPE", "STATE", "MAC", "DRIVER", "BUS PATH", "SPEED MBPS", "MTU", "MASTER", "ADDRESSES"];

pub(crate) async fn run(args: Links, global: &Global) -> anyhow::Result<()> {
    let (responses, outcome) = if args.insecure {
        (vec![(global.nodes.join(","), fetch(connect::insecure(global).await?).await?)], Ok(()))
    } else {
        Machines::find(global).await?.each(async |_, client| fetch(client).await).await
    };
    let mut rows = Vec::new();
    for (node, links) in responses {
        for link in links {
            rows.push(vec![
                node.clone(),
                link.name,
                link.kind,
                link.state,
                link.hardware_address,
                link.driver,
                link.bus_path,
                link.speed_mbps.map(|speed| speed.to_string()).unwrap_or_default(),
                link.mtu.to_string(),
                link.master,
                link.addresses.join(","),
            ]);
        }
    }
    output::print(args.output, HEADING, &rows);
    outcome
}

async fn fetch(mut client: Client) -> anyhow::Result<Vec<Link>> {
    Ok(client.links(LinksRequest {}).await?.into_inner().links)
}
