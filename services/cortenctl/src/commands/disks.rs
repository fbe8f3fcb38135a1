//! `cortenctl disks` lists the disks of machines, and what each contains.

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
    let row = |disk: Disk| {
        vec![
            disk.device,
            disk.size_bytes.to_string(),
            disk.kind,
            disk.transport,
            disk.model,
            disk.serial,
            disk.wwid,
            disk.contents,
        ]
    };
    Ok(client.disks(DisksRequest {}).await?.into_inner().disks.into_iter().map(row).collect())
}
