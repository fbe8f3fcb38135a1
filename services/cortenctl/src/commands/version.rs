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
    // Errors are ignored: a machine serves this call only after it has joined, and not every user role may make it.
    let upgrade = client.upgrade_status(UpgradeStatusRequest::default()).await.map(tonic::Response::into_inner).ok();
    let mode = mode_name(version.mode()).to_owned();
    // The REASON column normally explains the mode. If an upgrade is in progress or has failed, the column shows the
    // status of the upgrade instead.
    let reason = match upgrade {
        Some(status) if !matches!(status.state(), UpgradeState::Unspecified | UpgradeState::Passed) => status.message,
        _ => version.reason,
    };
    let reason = reason.replace('\n', "; ");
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
