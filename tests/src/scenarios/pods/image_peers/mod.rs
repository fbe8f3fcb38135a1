//! Five nodes pull images from each other, beside real registries that are first up and then down.

mod faults;
mod registry;

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::Ca;
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use qemu::{Node, Size, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::contains;
use registry::{HOST, Image, Registry};

/// The ports of the open registry and of the one with passwords.
const PUBLIC: u16 = 5000;
const PRIVATE: u16 = 5001;
const NO_ACCESS: &str = "no other node has pulled the image anonymously or with the same credentials";

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2eimagepeers", Size { control_planes: 1, workers: 4 }, |context| {
        context.driver().prepare(&context.cluster, &context.artifacts)?;
        let ca = Ca::generate("registries")?;
        context.patch_configs(&json!({"machine": {
            "registries": {"peers": {"enabled": true}},
            "trustedRoots": [STANDARD.encode(ca.cert_pem())],
            "network": {"extraHostEntries": [{"ip": BRIDGE_ADDRESS, "aliases": [HOST]}]},
        }}))?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        steps(context, &ca).inspect_err(|_| {
            for node in &context.cluster.nodes {
                let log = context.cortenctl_on(node, &["logs", "machined", "--tail", "25"]).unwrap_or_default();
                println!("--- machined of {}\n{log}", node.name);
            }
        })
    })
}

fn steps(context: &Context, ca: &Ca) -> Result<()> {
    context.eventually("the service account", || context.kubectl("get serviceaccount default").map(drop))?;
    for (name, user) in [("first", "user"), ("same", "user"), ("other", "other")] {
        let login = format!("--docker-server={HOST}:{PRIVATE} --docker-username={user} --docker-password=right");
        context.kubectl(&format!("create secret docker-registry {name} {login}"))?;
    }
    let public = Registry::start(context, ca, PUBLIC, &[])?;
    let private = Registry::start(context, ca, PRIVATE, &["user", "other"])?;
    let large = public.push("large", 300)?;
    all_at_once(context, &public, &large)?;
    let secret = private.push("team/web", 8)?;
    authorization(context, &public, &private, &secret)?;
    let [open, moved] = before_the_outage(context, &public)?;
    drop((public, private));
    outage(context, &open, &moved, &secret)?;
    faults::run(context, &Registry::start(context, ca, PUBLIC, &[])?, &large)
}

fn workers(context: &Context) -> Result<[&Node; 4]> {
    let [_, a, b, c, d] = &context.cluster.nodes[..] else { bail!("not five machines") };
    Ok([a, b, c, d])
}

fn all_at_once(context: &Context, registry: &Registry, image: &Image) -> Result<()> {
    println!("  five nodes start the same image at once");
    let pods = Vec::from_iter(context.cluster.nodes.iter().map(|node| Pod::new(context, node, &image.by_tag)));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(pods.iter().map(|pod| &pod.object))});
    let sent = registry.bytes_sent_during(|| {
        context.apply(&list.to_string())?;
        pods.iter().try_for_each(Pod::wait_until_done)
    })?;
    println!("    the registry has sent {sent} bytes for an image of {}", image.size);
    ensure!((image.size..=image.size * 3 / 2).contains(&sent), "the registry has sent too much or too little");
    Ok(())
}

fn authorization(context: &Context, public: &Registry, private: &Registry, image: &Image) -> Result<()> {
    println!("  the registry authorizes every pull");
    let [holder, second, third, _] = workers(context)?;
    Pod::new(context, holder, &image.by_tag).with_secret("first").runs()?;
    Pod::new(context, second, &image.by_tag).is_refused("no basic auth credentials")?;
    for node in [holder, second] {
        Pod::new(context, node, &image.by_digest).is_refused("the registry lacks the image or denies access to it")?;
    }
    println!("  another registry on the same host cannot claim a private layer");
    Pod::new(context, third, &public.push_without_layer("team/web", image)?.by_tag).is_refused(&image.layer)?;
    let sent = private.bytes_sent_during(|| Pod::new(context, second, &image.by_digest).with_secret("same").runs())?;
    ensure!(sent < image.size / 10, "the registry has sent {sent} bytes of an image that a peer holds");
    Ok(())
}

/// Returns an image that one node has pulled, and one whose tag has moved between the pulls of two nodes.
fn before_the_outage(context: &Context, registry: &Registry) -> Result<[Image; 2]> {
    let [first, second, ..] = workers(context)?;
    let open = registry.push("open", 8)?;
    Pod::new(context, first, &open.by_tag).runs()?;
    pull(context, first, &registry.push("moved", 1)?)?;
    let moved = registry.push("moved", 1)?;
    pull(context, second, &moved)?;
    Ok([open, moved])
}

fn outage(context: &Context, open: &Image, moved: &Image, secret: &Image) -> Result<()> {
    let [holder, second, third, fourth] = workers(context)?;
    println!("  a pod moves while the registry is down, unless its policy is Always");
    Pod::new(context, third, &open.by_tag).always().is_refused("connection refused")?;
    Pod::new(context, third, &open.by_tag).runs()?;
    Pod::new(context, third, &open.by_digest).always().is_refused("the policy IfNotPresent")?;
    Pod::new(context, fourth, &open.by_digest).runs()?;
    let images = context.cortenctl_on(third, &["images", "list"])?;
    let line = images.lines().find(|line| line.contains(&open.by_tag)).unwrap_or_default();
    ensure!(line.trim_end().ends_with("no"), "the image is missing or pinned:\n{images}");
    println!("  a tag on which the nodes disagree is not resolved");
    Pod::new(context, third, &moved.by_tag).is_refused("the nodes have different images under this name")?;
    Pod::new(context, third, &moved.by_digest).runs()?;
    println!("  a private image needs the same credentials");
    for (node, name) in [(third, &secret.by_tag), (fourth, &secret.by_digest)] {
        Pod::new(context, node, name).is_refused(NO_ACCESS)?;
        Pod::new(context, node, name).with_secret("other").is_refused(NO_ACCESS)?;
        Pod::new(context, node, name).with_secret("same").runs()?;
        Pod::new(context, node, name).is_refused(NO_ACCESS)?;
    }
    Pod::new(context, holder, &secret.by_tag).is_refused(NO_ACCESS)?;
    Pod::new(context, second, &secret.by_digest).is_refused(NO_ACCESS)
}

fn pull(context: &Context, node: &Node, image: &Image) -> Result<()> {
    context.cortenctl_on(node, &["images", "pull", &image.by_tag]).map(drop)
}

/// A pod that ends as soon as it has started. It is deleted once its outcome is known.
struct Pod<'a> {
    context: &'a Context,
    name: String,
    object: Value,
}

impl<'a> Pod<'a> {
    fn new(context: &'a Context, node: &Node, image: &str) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("pod-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let container = json!({"name": "c", "image": image, "imagePullPolicy": "IfNotPresent"});
        let spec = json!({"nodeName": node.name, "restartPolicy": "Never", "containers": [container]});
        let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        Self { context, name, object }
    }

    fn with_secret(mut self, name: &str) -> Self {
        self.object["spec"]["imagePullSecrets"] = json!([{"name": name}]);
        self
    }

    fn always(mut self) -> Self {
        self.object["spec"]["containers"][0]["imagePullPolicy"] = json!("Always");
        self
    }

    fn create(&self) -> Result<()> {
        self.context.apply(&self.object.to_string()).map(drop)
    }

    fn runs(&self) -> Result<()> {
        self.create()?;
        self.wait_until_done()
    }

    /// Fails unless the first pull succeeds.
    fn wait_until_done(&self) -> Result<()> {
        match self.outcome()? {
            None => Ok(()),
            Some(failure) => bail!("{}: {failure}", self.object["spec"]),
        }
    }

    fn is_refused(&self, reason: &str) -> Result<()> {
        self.create()?;
        let Some(failure) = self.outcome()? else { bail!("this pod has run: {}", self.object["spec"]) };
        contains(&failure, reason)
    }

    /// Waits until the pod has succeeded or a pull has failed, and returns the message of that failure.
    fn outcome(&self) -> Result<Option<String>> {
        let Self { context, name, .. } = self;
        let mut failure = None;
        context.eventually(&format!("the pull of {name}"), || {
            let status = context.get(&format!("pod {name}"))?["status"].take();
            let waiting = status["containerStatuses"][0]["state"]["waiting"]["reason"].as_str().unwrap_or_default();
            ensure!(status["phase"] == "Succeeded" || waiting.contains("ImagePull"), "{status}");
            let events = context.get(&format!("events --field-selector=involvedObject.name={name}"))?;
            let mut messages = events["items"].as_array().into_iter().flatten().filter_map(|it| it["message"].as_str());
            failure = messages.find(|message| message.starts_with("Failed to pull")).map(str::to_owned);
            ensure!(status["phase"] == "Succeeded" || failure.is_some(), "no Event has the failure");
            Ok(())
        })?;
        context.kubectl(&format!("delete pod {name} --wait=false"))?;
        Ok(failure)
    }
}
