//! A cluster wakes up after all its CAs have expired.

use std::fs;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use qemu::Node;

use super::{LIMIT, authority};
use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};

pub fn run(context: &Context) -> Result<()> {
    println!("  expired CAs are renewed");
    expire(context)?;
    let nodes = &context.cluster.nodes;
    for node in nodes {
        context.within(LIMIT, "the advice", || refused(context.cortenctl_on(node, &["memory"]), "renew-ca"))?;
    }
    let all = nodes.iter().map(Node::machine_endpoint).collect::<Vec<_>>().join(",");
    contains(&context.cortenctl_on(context.node(), &["renew-ca"])?, "updated")?;
    contains(&context.cortenctl(&["-n", &all, "renew-ca"])?, "renewed")?;
    refused(context.cortenctl(&["-n", &all, "renew-ca"]), "no CA of these machines has expired")?;
    // Even a dry run requires that every machine is healthy.
    let secrets = format!("--secrets={}", context.cluster.folder.join("new-secrets.yaml").display());
    let rotate = || context.cortenctl(&["rotate-ca", "--until=drop", "--dry-run", "--timeout=5s", &secrets]).map(drop);
    context.within(LIMIT, "a cluster that can be rotated", rotate).map(drop)
}

/// Changes the dates on the disks, since a node in namespaces has its host's clock.
fn expire(context: &Context) -> Result<()> {
    let Context { cluster, artifacts } = context;
    let mut files = vec![cluster.machine_credentials()];
    for node in &cluster.nodes {
        context.driver().power_off(cluster, node)?;
        files.push(cluster.folder.join(format!("{}.var/lib/corten/config.yaml", node.name)));
    }
    for pointer in ["/machine/ca", "/cluster/ca", "/cluster/etcd/ca"] {
        let ca = authority(context, pointer)?;
        let expired = STANDARD.encode(ca.renewed(pki::now() - 1)?);
        for file in &files {
            fs::write(file, fs::read_to_string(file)?.replace(&STANDARD.encode(ca.cert_pem()), &expired))?;
        }
    }
    cluster.nodes.iter().try_for_each(|node| context.driver().power_on(cluster, node, artifacts))
}
