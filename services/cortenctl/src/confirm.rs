//! Asks the user for confirmation before a step that cannot be undone.

use std::io::{self, IsTerminal as _};

use anyhow::ensure;
use machine_api::v1::{Mode, VersionRequest};

use crate::connect::Client;
use crate::output::printable;
use crate::{Global, context};

/// Says "This will `action`", and fails unless the user agrees or has passed `--yes`.
pub(crate) fn ask(global: &Global, action: &str) -> anyhow::Result<()> {
    eprintln!("This will {}.", printable(action));
    if global.yes {
        return Ok(());
    }
    // In a script, standard input is meant for other commands, and must not be taken as an answer.
    ensure!(io::stdin().is_terminal(), "nothing was changed: without a terminal, confirm with --yes");
    eprint!("Continue? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "nothing was changed");
    Ok(())
}

/// Like [`ask`], but also names the context (the cluster in cortenctl.yaml), since host names often repeat from cluster
/// to cluster. With `--insecure` there may be no context.
pub(crate) fn ask_in_cluster(global: &Global, action: &str) -> anyhow::Result<()> {
    if global.insecure { ask(global, action) } else { ask(global, &format!("{action}, in {}", context::name(global)?)) }
}

/// Asks a machine for its name and role, and describes it as in `cp-1 (control plane at 192.0.2.10)`.
pub(crate) async fn identify(address: &str, client: &mut Client) -> anyhow::Result<String> {
    let version = client.version(VersionRequest {}).await?.into_inner();
    let role = match version.mode() {
        Mode::ControlPlane => "control plane",
        Mode::Worker | Mode::Joining => "worker",
        Mode::Maintenance | Mode::Locked | Mode::Unspecified => "machine",
    };
    Ok(format!("{} ({role} at {address})", version.hostname))
}
