//! `cortenctl version` shows the versions of the client and of machines, and each machine's mode.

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
    let version = client.version(VersionRequest {}).await?.into_inner();
    // Errors are ignored: only machines that have joined serve this call, and not to every role.
    let upgrade = client.upgrade_status(UpgradeStatusRequest::default()).await.map(tonic::Response::into_inner).ok();
    let unfinished =
        upgrade.filter(|upgrade| !matches!(upgrade.state(), UpgradeState::Unspecified | UpgradeState::Passed));
    let mode = mode_name(version.mode()).to_owned();
    // An upgrade that is in progress or has failed takes the place of the reason for the machine's mode.
    let reason = unfinished.map_or(version.reason, |upgrade| upgrade.message).replace('\n', "; ");
    let secure_boot = version.secure_boot.map_or("unknown", |is_on| if is_on { "on" } else { "off" }).to_owned();
    Ok(vec![vec![
        version.hostname,
        version.version,
        version.kubernetes,
        version.kernel,
        version.arch,
        secure_boot,
        mode,
        reason,
    ]])
}

fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Unspecified => "unknown",
        Mode::Maintenance => "maintenance",
        Mode::Locked => "locked",
        Mode::Joining => "joining",
        Mode::Worker => "worker",
        Mode::ControlPlane => "controlplane",
    }
}
