//! `cortenctl dmesg` prints or follows the kernel log of machines. With several machines, each line begins with the
//! machine's name.

use machine_api::v1::DmesgRequest;

use crate::connect::Client;
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Dmesg {
    /// Keep streaming new messages
    #[arg(short, long)]
    follow: bool,
}

pub(crate) async fn run(args: Dmesg, global: &Global) -> anyhow::Result<()> {
    let machines = Machines::find(global).await?;
    let is_labelled = machines.are_several();
    let work = async |node: &str, mut client: Client| {
        let request = DmesgRequest { follow: args.follow };
        output::copy(client.dmesg(request).await?.into_inner(), is_labelled.then_some(node)).await
    };
    machines.stream(args.follow, work).await
}
