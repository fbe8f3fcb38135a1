//! version: client and machine versions.

use machine_api::v1::{Mode, UpgradeState, UpgradeStatusRequest, VersionRequest};

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Version {
    /// Show only the client version, without contacting a machine
    #[arg(long)]
    client: bool,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] =
    &["HOSTNAME", "CORTEN", "KUBERNETES", "KERNEL", "ARCH", "SECUREBOOT", "MODE", "REASON"];

pub(crate) async fn run(args: Version, global: &Global) -> anyhow::Result<()> {
    let client = format!("v{}", env!("CORTEN_VERSION"));
    if args.output.is_table() {
        output::text(&format!("client: {client}\n"))?;
    } else if args.client {
        output::print(args.output, &["CLIENT"], &[vec![client]])?;
    }
    if args.client {
        return Ok(());
    }
    listing::print(global, args.output, HEADING, rows).await
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let v = client.version(VersionRequest {}).await?.into_inner();
    // Unlike the version, this is told only by members of a cluster, and not to every role.
    let upgrade = client.upgrade_status(UpgradeStatusRequest::default()).await.map(tonic::Response::into_inner).ok();
    let unfinished = upgrade.filter(|it| !matches!(it.state(), UpgradeState::Unspecified | UpgradeState::Passed));
    let mode = mode(v.mode()).to_owned();
    let reason = unfinished.map_or(v.reason, |upgrade| upgrade.message).replace('\n', "; ");
    let secure_boot = v.secure_boot.map_or("unknown", |is_on| if is_on { "on" } else { "off" }).to_owned();
    Ok(vec![vec![v.hostname, v.version, v.kubernetes, v.kernel, v.arch, secure_boot, mode, reason]])
}

fn mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Unspecified => "unknown",
        Mode::Maintenance => "maintenance",
        Mode::Locked => "locked",
        Mode::Joining => "joining",
        Mode::Worker => "worker",
        Mode::ControlPlane => "controlplane",
    }
}
