//! A slow disk is named, and the cluster stays readable.

use anyhow::Result;
use qemu::drivers::Qemu;

use crate::context::Context;
use crate::scenarios::operations::health;

/// A synced write takes at least two of them.
const WRITES_PER_SECOND: u32 = 4;
const READS: usize = 20;

pub fn run(context: &Context) -> Result<()> {
    context.kubectl("create configmap before-slow")?;
    Qemu::throttle_writes(&context.cluster, context.node(), Some(WRITES_PER_SECOND))?;
    let outcome = health::expect(context, "disk-latency", "Warning", "the data disk is slow").and_then(|()| {
        (0..READS).try_for_each(|_| context.kubectl("get configmap before-slow --request-timeout=10s").map(drop))
    });
    Qemu::throttle_writes(&context.cluster, context.node(), None)?;
    outcome?;
    health::expect(context, "disk-latency", "OK", "a synced write takes")?;
    context.kubectl("delete configmap before-slow")?;
    context.cortenctl(&["health", "--wait", "3m"]).map(drop)
}
