//! Helm compatibility: `session.txt` installs, upgrades and uninstalls the adjacent charts on a control plane with
//! hollow nodes.

use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::Result;

use super::shell;
use crate::support::hollow;
use crate::support::packages;
use crate::support::stack::Stack;

pub const HELM: &str = "kubernetes-helm=4.2.0";
const NODES: usize = 2;
/// Simulated delay from binding to Running.
const POD_START_DELAY: Duration = Duration::from_millis(20);

pub async fn run(mut stack: Stack) -> Result<()> {
    let Some(helm) = packages::programs(&[HELM])? else { return Ok(()) };
    let hollow_nodes = hollow::start_with_controllers(&mut stack, NODES, POD_START_DELAY).await?;
    for chart in ["chart", "widget"] {
        symlink(image::workspace_root().join("tests/src/api/helm").join(chart), stack.path(chart))?;
    }
    let output = shell::run(&stack, include_str!("session.txt"), Some(&helm));
    hollow_nodes.abort();
    output
}
