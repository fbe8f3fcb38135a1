//! dmesg: the kernel's log.

use machine_api::v1::DmesgRequest;

use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Dmesg {
    /// Keep streaming new messages
    #[arg(short, long)]
    follow: bool,
}

pub(crate) async fn run(args: Dmesg, global: &Global) -> anyhow::Result<()> {
    let mut client = Machines::find(global).await?.one().await?;
    output::copy(client.dmesg(DmesgRequest { follow: args.follow }).await?.into_inner()).await
}
