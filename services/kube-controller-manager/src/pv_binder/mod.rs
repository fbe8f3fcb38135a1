//! persistentvolume-binder-controller: binds PersistentVolumeClaims to PersistentVolumes and maintains their phases.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use apimachinery::{meta, tree};
use client::resource::{NODES, PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES};
use client::{Client, Informer, WorkQueue};
use component_helpers::storage;
use serde_json::Value;

use crate::context::Context;
use crate::error::Error;
use crate::events::Events;
use crate::resource::STORAGECLASSES;
use crate::worker::{self, Next};

use plan::{Observed, Step};

struct Controller {
    client: Client,
    events: Events,
    claims: Informer,
    volumes: Informer,
    classes: Informer,
    nodes: Informer,
    /// Claim keys contain a slash and volume names do not. A single worker keeps claims from racing for a volume.
    queue: WorkQueue<String>,
}

pub async fn run(context: Context) {
    let controller = Arc::new(Controller {
        claims: context.informers.get(PERSISTENTVOLUMECLAIMS),
        volumes: context.informers.get(PERSISTENTVOLUMES),
        classes: context.informers.get(STORAGECLASSES),
        nodes: context.informers.get(NODES),
        client: context.client,
        events: context.events,
        queue: WorkQueue::new(),
    });
    for informer in [&controller.claims, &controller.volumes, &controller.classes, &controller.nodes] {
        informer.synced().await;
    }
    let this = Arc::clone(&controller);
    worker::on_change(&controller.claims, move |change| {
        let claim = change.object();
        this.queue.add(meta::key(claim));
        let volume = tree::str_at(claim, &["spec", "volumeName"]);
        if !volume.is_empty() {
            this.queue.add(volume.to_owned());
        }
    });
    let this = Arc::clone(&controller);
    worker::on_change(&controller.volumes, move |change| {
        this.queue.add(meta::name(change.object()).to_owned());
        this.enqueue_waiting_claims(meta::name(change.object()));
    });
    let this = Arc::clone(&controller);
    worker::on_change(&controller.classes, move |_| this.enqueue_waiting_claims(""));
    worker::run("persistentvolume-binder", controller.queue.clone(), 1, |key| sync(&controller, key)).await;
}

async fn sync(controller: &Controller, key: String) -> Result<Next, Error> {
    let Some((namespace, name)) = key.split_once('/') else {
        let Some(volume) = controller.volumes.get("", &key) else { return Ok(Next::Done) };
        let held = &volume["spec"]["claimRef"];
        let holder = controller.claims.get(tree::str_at(held, &["namespace"]), tree::str_at(held, &["name"]));
        let steps = plan::volume(&volume, holder.as_deref());
        return controller.apply(&volume, steps).await;
    };
    let Some(claim) = controller.claims.get(namespace, name) else { return Ok(Next::Done) };
    let class = controller.classes.get("", storage::class_of(&claim));
    let node = plan::selected_node(&claim).and_then(|node| controller.nodes.get("", node));
    let volumes = controller.volumes.list();
    let classes = controller.classes.list();
    let observed = Observed {
        volumes: &volumes,
        class: class.as_deref(),
        default_class: plan::default_class(&classes),
        node: node.as_deref(),
    };
    let steps = plan::claim(&claim, &observed);
    controller.apply(&claim, steps).await
}

impl Controller {
    /// Enqueues the claims that have no volume or refer to this one.
    fn enqueue_waiting_claims(&self, volume: &str) {
        for claim in self.claims.list() {
            let named = tree::str_at(&claim, &["spec", "volumeName"]);
            if named.is_empty() || named == volume {
                self.queue.add(meta::key(&claim));
            }
        }
    }

    async fn apply(&self, about: &Value, steps: Vec<Step>) -> Result<Next, Error> {
        for step in steps {
            match step {
                Step::Claim(claim) => {
                    let namespace = Some(meta::namespace(&claim));
                    let name = meta::name(&claim);
                    self.client.update(PERSISTENTVOLUMECLAIMS, namespace, name, &claim).await?;
                }
                Step::ClaimStatus(claim) => {
                    let namespace = Some(meta::namespace(&claim));
                    let name = meta::name(&claim);
                    self.client.update_sub(PERSISTENTVOLUMECLAIMS, namespace, name, "status", &claim).await?;
                }
                Step::Volume(volume) => {
                    self.client.update(PERSISTENTVOLUMES, None, meta::name(&volume), &volume).await?;
                }
                Step::VolumeStatus(volume) => {
                    let name = meta::name(&volume);
                    self.client.update_sub(PERSISTENTVOLUMES, None, name, "status", &volume).await?;
                }
                // Enqueue the waiting claim now instead of relying on a volume update.
                Step::EnqueueClaim(key) => self.queue.add(key),
                Step::ClaimEvent(kind, reason, message) | Step::VolumeEvent(kind, reason, message) => {
                    self.events.record(about, kind, reason, message);
                }
            }
        }
        Ok(Next::Done)
    }
}
