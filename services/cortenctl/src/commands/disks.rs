//! disks: the disks of machines and their contents.

use machine_api::v1::{Disk, DisksRequest};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Disks {
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] =
    &["DEVICE", "SIZE BYTES", "TYPE", "TRANSPORT", "MODEL", "SERIAL", "WWID", "CONTENTS"];

pub(crate) async fn run(args: Disks, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let row =
        |d: Disk| vec![d.device, d.size_bytes.to_string(), d.kind, d.transport, d.model, d.serial, d.wwid, d.contents];
    Ok(client.disks(DisksRequest {}).await?.into_inner().disks.into_iter().map(row).collect())
}
