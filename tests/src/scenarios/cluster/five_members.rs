//! Five control planes survive the loss of any two, and stop writing without three.

use std::time::Instant;

use anyhow::{Result, anyhow};
use qemu::{Node, Size, up};

use crate::context::Context;
use crate::scenarios::config::apply::contains;

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2efive", Size { control_planes: 5, workers: 0 }, |context| {
        let Context { cluster, artifacts } = context;
        let [a, b, c, _, e] = &cluster.nodes[..] else { return Err(anyhow!("not five nodes")) };
        let power_off = |node| context.driver().power_off(cluster, node);
        let create = |name: &str| context.kubectl(&format!("create configmap {name} --request-timeout=2s"));
        up::boot(cluster, artifacts, Instant::now())?;
        all_healthy(context, e)?;
        context.use_api_server_of(e)?;

        println!("  without the founder and another member");
        [a, b].into_iter().try_for_each(power_off)?;
        // A create that has timed out may still have been committed.
        let exists = || context.kubectl("get configmap kept --request-timeout=2s");
        context.eventually("a write", || create("kept").or_else(|_| exists()).map(drop))?;

        println!("  without a third, and with all again");
        power_off(c)?;
        context.kubectl_fails("create configmap refused --request-timeout=2s")?;
        [a, b, c].into_iter().try_for_each(|node| context.driver().power_on(cluster, node, artifacts))?;
        all_healthy(context, a)?;
        context.use_api_server_of(a)?;
        context.eventually("the write on the founder", || exists().map(drop)).map(drop)
    })
}

fn all_healthy(context: &Context, node: &Node) -> Result<()> {
    let check = || contains(&context.cortenctl_on(node, &["health"])?, "5 of 5 voters are healthy");
    context.eventually("five healthy voters", check).map(drop)
}
