//! persistentvolume-binder-controller: binds PersistentVolumeClaims to PersistentVolumes and maintains their phases.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use apimachinery::{meta, tree};
use client::Client;
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES};
use component_helpers::storage;
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use serde_json::Value;

use crate::context::Context;
use crate::events::Events;
use crate::handlers;
use crate::index::{self, Key};
use crate::resource::STORAGECLASSES;

use plan::{Observed, Step};

struct Reconciler {
    client: Client,
    events: Events,
    claims: Informer,
    volumes: Informer,
    classes: Informer,
    /// Claim keys contain a slash and volume names do not. A single worker keeps claims from racing for a volume.
    queue: WorkQueue<String>,
}

pub async fn run(context: Context) {
    let reconciler = Arc::new(Reconciler {
        claims: context.informers.get(PERSISTENTVOLUMECLAIMS),
        volumes: context.informers.get(PERSISTENTVOLUMES),
        classes: context.informers.get(STORAGECLASSES),
        client: context.client,
        events: context.events,
        queue: WorkQueue::new(),
    });
    for informer in [&reconciler.claims, &reconciler.volumes, &reconciler.classes] {
        informer.synced().await;
    }
    let this = Arc::clone(&reconciler);
    handlers::on_change(&reconciler.claims, move |change| {
        let claim = change.object();
        this.queue.add(meta::key(claim));
        let volume = plan::volume_name(claim);
        if !volume.is_empty() {
            this.queue.add(volume.to_owned());
        }
        // A volume may have been made for the claim that the claim does not name.
        if strands_volumes(&change) {
            let held = index::find(&this.volumes, Key::VolumeClaim(meta::namespace(claim), meta::name(claim)));
            held.for_each(|volume| this.queue.add(meta::name(&volume).to_owned()));
        }
    });
    let this = Arc::clone(&reconciler);
    handlers::on_change(&reconciler.volumes, move |change| {
        let volume = change.object();
        this.queue.add(meta::name(volume).to_owned());
        this.enqueue_claims(Key::Volume(meta::name(volume)));
        match &volume["spec"]["claimRef"] {
            Value::Null => this.enqueue_claims(Key::Unbound(storage::class_of(volume))),
            held => {
                let claim = this.claims.get(tree::str_at(held, &["namespace"]), tree::str_at(held, &["name"]));
                if let Some(claim) = claim.filter(|claim| plan::volume_name(claim).is_empty()) {
                    this.queue.add(meta::key(&claim));
                }
            }
        }
    });
    let this = Arc::clone(&reconciler);
    handlers::on_change(&reconciler.classes, move |change| {
        this.enqueue_claims(Key::Unbound(meta::name(change.object())));
        if storage::is_default_class(change.object()) {
            this.enqueue_claims(Key::Unbound(""));
        }
    });
    Controller::with_queue("persistentvolume-binder", reconciler.queue.clone()).run(|key| sync(&reconciler, key)).await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let Some((namespace, name)) = key.split_once('/') else {
        let Some(volume) = reconciler.volumes.get("", &key) else { return Ok(Action::AwaitChange) };
        let holder = reconciler.holder(&volume).await?;
        let steps = plan::volume(&volume, holder.as_deref());
        return reconciler.apply(&volume, steps).await;
    };
    let Some(claim) = reconciler.claims.get(namespace, name) else { return Ok(Action::AwaitChange) };
    let class = reconciler.classes.get("", storage::class_of(&claim));
    let volumes = reconciler.candidates(&claim, class.as_deref());
    let classes = index::find(&reconciler.classes, Key::DefaultClass).collect::<Vec<_>>();
    let observed =
        Observed { volumes: &volumes, class: class.as_deref(), default_class: plan::default_class(&classes) };
    let steps = plan::claim(&claim, &observed);
    reconciler.apply(&claim, steps).await
}

/// Tells whether a claim is gone or has just got its volume, so that it will take no other.
fn strands_volumes(change: &Change) -> bool {
    match change {
        Change::Deleted(_) => true,
        Change::Applied { old: None, .. } => false,
        Change::Applied { old: Some(old), new } => plan::volume_name(old) != plan::volume_name(new),
    }
}

impl Reconciler {
    fn enqueue_claims(&self, key: Key<'_>) {
        index::find(&self.claims, key).for_each(|claim| self.queue.add(meta::key(&claim)));
    }

    /// Returns the volumes that a claim has or may take.
    fn candidates(&self, claim: &Value, class: Option<&Value>) -> Vec<Arc<Value>> {
        let named = plan::volume_name(claim);
        if !named.is_empty() {
            return self.volumes.get("", named).into_iter().collect();
        }
        let mut found = Vec::new();
        // Free ones first: one that is reserved for the claim between the two reads is then never missed.
        if !plan::delays_binding(class) {
            found.extend(index::find(&self.volumes, Key::Unbound(storage::class_of(claim))));
        }
        found.extend(index::find(&self.volumes, Key::VolumeClaim(meta::namespace(claim), meta::name(claim))));
        found
    }

    /// Finds the claim in a volume's claimRef. A released volume may be deleted with its data, so only the server can
    /// say that the claim is gone: the cache may not have it yet.
    async fn holder(&self, volume: &Value) -> Result<Option<Arc<Value>>, Error> {
        let [namespace, name, uid] =
            ["namespace", "name", "uid"].map(|field| tree::str_at(volume, &["spec", "claimRef", field]));
        let cached = self.claims.get(namespace, name).filter(|claim| meta::uid(claim) == uid);
        if cached.is_some() || [namespace, name, uid].contains(&"") || plan::is_released(volume) {
            return Ok(cached);
        }
        Ok(ignore_not_found(self.client.get(PERSISTENTVOLUMECLAIMS, Some(namespace), name).await)?.map(Arc::new))
    }

    async fn apply(&self, about: &Value, steps: Vec<Step>) -> Result<Action, Error> {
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
        Ok(Action::AwaitChange)
    }
}
