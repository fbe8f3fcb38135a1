//! Resetting the control plane machine wipes it. That destroys the cluster, so it needs explicit confirmation.

use anyhow::{Result, ensure};
use qemu::up;
use std::time::Instant;

use crate::context::Context;

pub fn run(context: &Context) -> Result<()> {
    context.kubectl("create configmap kept")?;
    let uid = || context.kubectl("get namespace kube-system --request-timeout=10s -o jsonpath={.metadata.uid}");
    let before = uid()?;
    let machine = format!("127.0.0.1:{}", context.node().machine_port);
    let refused = context.cortenctl(&["-n", &machine, "reset"]).err().map(|e| format!("{e:#}")).unwrap_or_default();
    ensure!(refused.contains("the cluster's store"), "reset without confirmation: {refused:?}");
    let requests = || context.console().matches(qemu::bootstrap::WAITS).count();
    let earlier = requests();
    context.cortenctl(&["-n", &machine, "reset", "--destroy-cluster"])?;
    // The configuration is on the kernel command line, so the machine needs only to be bootstrapped again.
    context.eventually("a machine without a cluster", || {
        ensure!(requests() > earlier, "the console says:\n{}", context.console_tail());
        Ok(())
    })?;
    up::wait_until_ready(&context.cluster, &context.artifacts, Instant::now())?;
    ensure!(uid()? != before, "it is still the old cluster");
    let left = context.kubectl("get configmaps -n default -o name")?;
    ensure!(!left.contains("kept"), "{left}");
    let report = context.cortenctl(&["boot-report"])?;
    ensure!(report.contains(", new"), "the disk was not reformatted:\n{report}");
    Ok(())
}
