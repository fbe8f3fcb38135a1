//! Terraform compatibility: `session.txt` applies, changes and destroys `main.tf` on a control plane with hollow nodes.

use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::Result;

use super::shell;
use crate::support::hollow;
use crate::support::packages;
use crate::support::stack::Stack;

/// Packages of Terraform and its Kubernetes provider.
const TERRAFORM: &[&str] = &["terraform=1.15.5", "terraform-provider-kubernetes=3.1.0"];
/// Simulated delay from binding to Running.
const POD_START_DELAY: Duration = Duration::from_millis(20);

pub async fn run(mut stack: Stack) -> Result<()> {
    let Some(programs) = packages::programs(TERRAFORM)? else { return Ok(()) };
    let own = image::workspace_root().join("tests/src/api/terraform/main.tf");
    symlink(own, stack.path("main.tf"))?;
    symlink(programs.with_file_name("plugins"), stack.path("plugins"))?;
    let hollow_nodes = hollow::start_with_controllers(&mut stack, 1, POD_START_DELAY).await?;
    let output = shell::run(&stack, include_str!("session.txt"), Some(&programs));
    hollow_nodes.abort();
    output
}
