//! `cortenctl links` lists the network interfaces of machines: NICs, bonds, bridges and VLANs.

use machine_api::v1::{Link, LinksRequest};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Links {
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] =
    &["NAME", "TYPE", "STATE", "MAC", "DRIVER", "BUS PATH", "SPEED MBPS", "MTU", "MASTER", "ADDRESSES"];

pub(crate) async fn run(args: Links, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    Ok(client.links(LinksRequest {}).await?.into_inner().links.into_iter().map(row).collect())
}

fn row(link: Link) -> Vec<String> {
    vec![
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
    ]
}
