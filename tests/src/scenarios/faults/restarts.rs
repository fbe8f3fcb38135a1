//! Restarting node services does not affect running containers.

use anyhow::{Result, ensure};

use crate::context::Context;
use crate::scenarios::operations::machine::service_names;
use crate::scenarios::pods::workload;

pub fn run(context: &Context) -> Result<()> {
    workload::bring_up(context)?;
    let before = identities(context)?;
    for service in service_names() {
        context.cortenctl(&["services", "restart", service])?;
        context.eventually(&format!("{service} after its restart"), || {
            let services = context.cortenctl(&["services"])?;
            let line = services.lines().find(|line| line.split_whitespace().any(|word| word == service));
            ensure!(line.is_some_and(|line| line.contains("Running")), "{}", line.unwrap_or_default());
            context.kubectl("get --raw /readyz --request-timeout=5s")?;
            Ok(())
        })?;
        println!("  restarted {service}");
    }
    context.kubectl(&format!("wait --for=condition=Ready node/{} --timeout=300s", context.node().name))?;
    workload::comes_back(context)?;
    let after = identities(context)?;
    ensure!(before == after, "containers did not survive: before {before:?}, after {after:?}");
    workload::take_down(context)
}

/// Returns pod UIDs with their container IDs, for detecting restarts.
pub fn identities(context: &Context) -> Result<Vec<String>> {
    let pods = context.get("pods")?;
    let mut all = Vec::new();
    for pod in pods["items"].as_array().into_iter().flatten() {
        let containers = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
        let ids: Vec<&str> = containers.filter_map(|c| c["containerID"].as_str()).collect();
        all.push(format!("{} {}", pod["metadata"]["uid"], ids.join(" ")));
    }
    all.sort();
    Ok(all)
}
