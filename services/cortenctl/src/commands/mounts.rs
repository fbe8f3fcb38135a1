//! `cortenctl mounts` lists the mounted file systems of machines, with their usage.

use machine_api::v1::{Mount, MountsRequest};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Mounts {
    /// Include the mounts of pods and containers
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] =
    &["DEVICE", "TYPE", "SIZE BYTES", "USED BYTES", "AVAILABLE BYTES", "MOUNT POINT", "ERROR"];

pub(crate) async fn run(args: Mounts, global: &Global) -> anyhow::Result<()> {
    listing::print(global, args.output, HEADING, async |client| rows(client, MountsRequest { all: args.all }).await)
        .await
}

pub(super) async fn rows(mut client: Client, request: MountsRequest) -> anyhow::Result<Rows> {
    let row = |mount: Mount| {
        let sizes = mount
            .usage
            .map(|usage| [usage.size_bytes, usage.used_bytes, usage.available_bytes].map(|bytes| bytes.to_string()));
        let [size, used, available] = sizes.unwrap_or_default();
        vec![mount.device, mount.filesystem, size, used, available, mount.mount_point, mount.error]
    };
    Ok(client.mounts(request).await?.into_inner().mounts.into_iter().map(row).collect())
}
