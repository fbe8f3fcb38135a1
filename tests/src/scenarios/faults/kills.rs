//! Kills each supervised process with SIGKILL in turn. It must restart, and containers must survive.

use anyhow::{Result, ensure};

use super::restarts;
use crate::context::Context;
use crate::scenarios::operations::machine::service_names;
use crate::scenarios::pods::workload;
use crate::support::inspector;

pub fn run(context: &Context) -> Result<()> {
    inspector::with_inspector(context, || {
        workload::bring_up(context)?;
        let before = restarts::identities(context)?;
        for service in service_names().chain(["machined"]) {
            kill(context, service)?;
            // Killing the next victim needs a working exec.
            context.eventually(&format!("exec after {service}'s death"), || {
                context.kubectl("exec client --request-timeout=20s -- /test-web env POD_NAME").map(drop)
            })?;
            println!("  killed {service}");
        }
        context.kubectl(&format!("wait --for=condition=Ready node/{} --timeout=300s", context.node().name))?;
        workload::comes_back(context)?;
        let after = restarts::identities(context)?;
        ensure!(before == after, "containers did not survive: before {before:?}, after {after:?}");
        workload::take_down(context)
    })
}

/// Kills a service and waits until it has a new PID and the API responds.
pub fn kill(context: &Context, service: &str) -> Result<()> {
    let before = line(context, service)?;
    // The victim may be relaying this exec, so rely on the PID instead of the result.
    let output = inspector::kill(context, service);
    context.eventually(&format!("{service} after its death"), || {
        let now = line(context, service)?;
        ensure!(now.contains("Running") && now != before, "{now}; output of the kill: {output:?}");
        context.kubectl("get --raw /readyz --request-timeout=5s").map(drop)
    })?;
    Ok(())
}

/// Returns a service's state and PID as machined reports them.
pub fn line(context: &Context, service: &str) -> Result<String> {
    let services = context.cortenctl(&["services"])?;
    let found = services.lines().find(|line| line.split_whitespace().any(|word| word == service));
    Ok(found.unwrap_or_default().to_owned())
}
