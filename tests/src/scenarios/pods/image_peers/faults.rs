//! Peers that lie, hang, die or are revoked. A node avoids a holder that has failed it, so each step has its own pair.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use machine_api::v1::PeerReadRequest;
use nix::sys::signal::Signal;
use qemu::Node;
use tonic::Code;

use super::registry::{Image, Registry};
use super::{Pod, pull, workers};
use crate::context::Context;
use crate::scenarios::cluster::repair::signal;
use crate::scenarios::config::apply::contains;
use crate::scenarios::security::peers::revocation::Keys;
use crate::support::plugin;

const CONTENT: &str = "var/lib/containerd/io.containerd.content.v1.content/blobs";
/// The limit for a small pull with a dead peer. That peer costs one second, and the rest allows for a busy host.
const LIMIT: Duration = Duration::from_secs(5);

pub(super) fn run(context: &Context, registry: &Registry, large: &Image) -> Result<()> {
    let [first, second, third, fourth] = workers(context)?;
    let held_by = |holder: &Node, path: &str| -> Result<Image> {
        let image = registry.push(path, 1)?;
        pull(context, holder, &image)?;
        Ok(image)
    };
    println!("  a peer sends wrong bytes");
    let image = held_by(first, "corrupt")?;
    fs::File::options()
        .write(true)
        .open(layer_file(context, first, &image)?)?
        .write_all_at(b"wrong", image.size / 2)?;
    pull(context, second, &image)?;
    contains(&log(context, second)?, &format!("the data does not have the digest {}", image.layer))?;

    println!("  a peer is frozen");
    let image = held_by(first, "frozen")?;
    signal(context, first, "machined", Signal::SIGSTOP)?;
    let outcome = pull_past_dead_peer(context, third, &image, first);
    signal(context, first, "machined", Signal::SIGCONT)?;
    outcome?;

    println!("  a peer stalls, because its containerd is frozen");
    let image = held_by(second, "stalled")?;
    signal(context, second, "containerd", Signal::SIGSTOP)?;
    let outcome = pull(context, third, &image);
    signal(context, second, "containerd", Signal::SIGCONT)?;
    outcome?;
    contains(&log(context, third)?, &format!("from {}: the transfer failed: timed out", second.name))?;

    println!("  a peer dies in the middle of a layer, and then the machined of the node that pulls");
    for node in context.cluster.nodes.iter().filter(|node| node.name != third.name) {
        context.cortenctl_on(node, &["images", "remove", &large.by_tag])?;
    }
    let sent = registry.bytes_sent_during(|| kill_during_transfer(context, fourth, large, third, third))?;
    ensure!(sent >= large.size, "the peer has finished the transfer");
    context.cortenctl_on(fourth, &["images", "remove", &large.by_tag])?;
    kill_during_transfer(context, first, large, third, first)?;
    println!("  a restarted machined asks its peers again");
    let image = held_by(fourth, "access")?;
    let sent = registry.bytes_sent_during(|| Pod::new(context, first, &image.by_tag).runs())?;
    ensure!(sent < image.size / 10, "the registry has sent {sent} bytes of an image that a peer holds");
    access(context, fourth, third, &image)
}

fn layer_file(context: &Context, node: &Node, image: &Image) -> Result<String> {
    Ok(format!("/proc/{}/root/{CONTENT}/{}", plugin::init_process_of(context, node)?, image.layer.replace(':', "/")))
}

fn log(context: &Context, node: &Node) -> Result<String> {
    context.cortenctl_on(node, &["logs", "machined"])
}

fn pull_past_dead_peer(context: &Context, node: &Node, image: &Image, holder: &Node) -> Result<()> {
    let start = Instant::now();
    pull(context, node, image)?;
    let took = start.elapsed();
    println!("    the pull has taken {took:.1?}");
    ensure!(took < LIMIT, "that is too long");
    let failure = format!("from {}: the transfer failed", holder.name);
    ensure!(log(context, node)?.matches(&failure).count() == 1, "{} was not tried exactly once", holder.name);
    Ok(())
}

/// Runs a pod on `node`, and kills the machined of `victim` while `holder` sends the image's layer.
fn kill_during_transfer(context: &Context, node: &Node, image: &Image, holder: &Node, victim: &Node) -> Result<()> {
    let line = format!("sending {}@{} to {:?}", image.repository, image.layer, node.name);
    let transfers = || anyhow::Ok(log(context, holder)?.matches(&line).count());
    let before = transfers()?;
    // containerd fetches no layer that it still has, and it collects the layers of a removed image in the background.
    let blob = layer_file(context, node, image)?;
    context.eventually("the layer's removal", || if fs::exists(&blob)? { bail!("{blob}") } else { Ok(()) })?;
    let pod = Pod::new(context, node, &image.by_tag);
    pod.create()?;
    context.eventually("the transfer", || if transfers()? > before { Ok(()) } else { bail!("no {line:?}") })?;
    signal(context, victim, "machined", Signal::SIGKILL)?;
    pod.wait_until_done()
}

/// Reads a layer from `holder` with the keys of `reader`, which stops working when `reader` is removed.
fn access(context: &Context, holder: &Node, reader: &Node, image: &Image) -> Result<()> {
    let keys = Keys::of(context, reader)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let expect = |repository: &str, expected: Code| {
        let request = PeerReadRequest { repository: repository.into(), digest: image.layer.clone(), is_image: false };
        let read = async || {
            let status = keys.machine_api(holder).await?.peer_read(request.clone()).await.err();
            ensure!(status.as_ref().map_or(Code::Ok, tonic::Status::code) == expected, "{status:?}");
            Ok(())
        };
        context.within(Duration::from_secs(15), &format!("{expected:?}"), || runtime.block_on(read())).map(drop)
    };
    println!("  a node serves a layer only for its repository, while it has the setting, and to no revoked machine");
    expect(&image.repository, Code::Ok)?;
    expect("registry.test/access", Code::NotFound)?;
    for (enabled, expected) in [(false, Code::FailedPrecondition), (true, Code::Ok)] {
        let patch = format!("machine: {{registries: {{peers: {{enabled: {enabled}}}}}}}");
        context.cortenctl_on(holder, &["patch", "-p", &patch])?;
        expect(&image.repository, expected)?;
        Pod::new(context, holder, &image.by_tag).always().runs()?;
    }
    context.cortenctl_on(context.node(), &["remove-worker", &reader.name])?;
    expect(&image.repository, Code::Unauthenticated)
}
