//! version: client and machine versions.

use machine_api::v1::{Mode, VersionRequest, VersionResponse};

use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Version {
    /// Show only the client version, without contacting a machine
    #[arg(long)]
    client: bool,
    /// Connect without verifying the certificate, for a machine in maintenance mode
    #[arg(short, long)]
    insecure: bool,
}

pub(crate) async fn run(args: Version, global: &Global) -> anyhow::Result<()> {
    println!("client: v{}", env!("CARGO_PKG_VERSION"));
    if args.client {
        return Ok(());
    }
    let (responses, outcome) = if args.insecure {
        (vec![(global.nodes.join(","), fetch(connect::insecure(global).await?).await?)], Ok(()))
    } else {
        Machines::find(global).await?.each(async |_, client| fetch(client).await).await
    };
    let mut rows = Vec::new();
    for (node, response) in responses {
        let mode = mode(response.mode());
        let note = if response.reason.is_empty() { String::new() } else { response.reason.replace('\n', "; ") };
        rows.push(vec![
            node,
            response.hostname,
            response.version,
            response.kubernetes,
            response.kernel,
            response.arch,
            mode.to_owned(),
            note,
        ]);
    }
    output::table(&["NODE", "HOSTNAME", "CORTEN", "KUBERNETES", "KERNEL", "ARCH", "MODE", ""], &rows);
    outcome
}

async fn fetch(mut client: Client) -> anyhow::Result<VersionResponse> {
    Ok(client.version(VersionRequest {}).await?.into_inner())
}

fn mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Unspecified => "unknown",
        Mode::Maintenance => "maintenance",
        Mode::Worker => "worker",
        Mode::ControlPlane => "controlplane",
    }
}
