//! Both APIs take new connections while the kernel's table of connection tracking is full, as pods can arrange.

use anyhow::Result;

use crate::context::Context;
use crate::scenarios::config::apply::contains;

/// A limit below the present number of entries spares an emulated machine a hundred thousand connections.
const LIMIT: &str = "machine: {sysctls: {net.netfilter.nf_conntrack_max: '1'}}";

pub fn run(context: &Context) -> Result<()> {
    context.cortenctl(&["patch", "--mode", "try", "--timeout", "10m", "-p", LIMIT])?;
    let tracked = format!("get --raw /api/v1/nodes/{}:9/proxy/ --request-timeout=3s", context.node().name);
    context.eventually("a dropped packet", || {
        context.kubectl_fails(&tracked)?;
        contains(&context.cortenctl(&["dmesg"])?, "table full")
    })?;
    context.kubectl("create configmap while-full")?;
    context.kubectl("delete configmap while-full")?;
    context.cortenctl(&["apply-config", "--revert"]).map(drop)
}
