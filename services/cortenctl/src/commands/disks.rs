//! disks: the disks of machines and their contents.

use machine_api::v1::{Disk, DisksRequest};

use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Disks {
    /// Connect without verifying the certificate, for a machine in maintenance mode
    #[arg(short, long)]
    insecure: bool,
    #[command(flatten)]
    output: output::Output,
}

pub(crate) async fn run(args: Disks, global: &Global) -> anyhow::Result<()> {
    let (responses, outcome) = if args.insecure {
        (vec![(global.nodes.join(","), fetch(connect::insecure(global).await?).await?)], Ok(()))
    } else {
        Machines::find(global).await?.each(async |_, client| fetch(client).await).await
    };
    let mut rows = Vec::new();
    for (node, disks) in responses {
        for d in disks {
            let size = disk_layout::format_size(d.size_bytes);
            rows.push(vec![node.clone(), d.device, size, d.kind, d.transport, d.model, d.serial, d.wwid, d.contents]);
        }
    }
    let heading = ["NODE", "DEVICE", "SIZE", "TYPE", "TRANSPORT", "MODEL", "SERIAL", "WWID", "CONTENTS"];
    output::print(args.output, &heading, &rows);
    outcome
}

async fn fetch(mut client: Client) -> anyhow::Result<Vec<Disk>> {
    Ok(client.disks(DisksRequest {}).await?.into_inner().disks)
}
