//! resourceclaim-controller: creates ResourceClaims from the templates that pods refer to, removes terminated pods from
//! `status.reservedFor`, and deallocates claims without consumers.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Instant;

use apimachinery::{meta, tree};
use client::resource::PODS;
use client::{Client, DeleteParams, Patch};
use controller::{Action, Controller, Error, Informer, WorkQueue, ignore_not_found};
use serde_json::{Value, json};

use self::plan::{Claim, Step};
use crate::context::Context;
use crate::devices::claims_of;
use crate::events::Events;
use crate::expectations::Expectations;
use crate::handlers;
use crate::index::{self, Key};
use crate::resource::{RESOURCECLAIMS, RESOURCECLAIMTEMPLATES};

/// Prefixes of the queue's keys.
const POD: &str = "pod/";
const CLAIM: &str = "claim/";

struct Reconciler {
    client: Client,
    events: Events,
    pods: Informer,
    claims: Informer,
    templates: Informer,
    /// Created claims that are not cached yet, by the UID of their pod, which can be synced again sooner.
    expectations: Expectations,
}

pub async fn run(context: Context) {
    let reconciler = Arc::new(Reconciler {
        pods: context.informers.get(PODS),
        claims: context.informers.get(RESOURCECLAIMS),
        templates: context.informers.get(RESOURCECLAIMTEMPLATES),
        client: context.client,
        events: context.events,
        expectations: Expectations::default(),
    });
    for informer in [&reconciler.pods, &reconciler.claims, &reconciler.templates] {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&reconciler.pods, move |change| {
        let pod = change.object();
        if tree::items(pod, &["spec", "resourceClaims"]).is_empty() && claims_of(pod).next().is_none() {
            return;
        }
        to.add(format!("{POD}{}", meta::key(pod)));
        for claim in claims_of(pod) {
            to.add(format!("{CLAIM}{}/{claim}", meta::namespace(pod)));
        }
    });
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.claims, move |change| {
        let claim = change.object();
        this.expectations.remove(meta::uid(claim));
        to.add(format!("{CLAIM}{}", meta::key(claim)));
        if let Some(owner) = meta::controller_of(claim).filter(|owner| owner["kind"] == "Pod") {
            to.add(format!("{POD}{}/{}", meta::namespace(claim), tree::str_at(owner, &["name"])));
        }
    });
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.templates, move |change| {
        let template = change.object();
        let users = index::find(&this.pods, Key::ClaimTemplate(meta::namespace(template), meta::name(template)));
        users.for_each(|pod| to.add(format!("{POD}{}", meta::key(&pod))));
    });
    // A single worker serializes the syncs of a pod and its claims, which avoids duplicate claims.
    Controller::with_queue("resource_claim", queue).run(|key| sync(&reconciler, key)).await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    if let Some(key) = key.strip_prefix(POD) {
        return reconciler.pod(key).await;
    }
    if let Some(key) = key.strip_prefix(CLAIM) {
        reconciler.claim(key).await?;
    }
    Ok(Action::AwaitChange)
}

impl Reconciler {
    async fn pod(&self, key: &str) -> Result<Action, Error> {
        let (namespace, name) = meta::split_key(key);
        let Some(pod) = self.pods.get(namespace, name) else { return Ok(Action::AwaitChange) };
        if plan::is_done(&pod) || meta::deletion_timestamp(&pod).is_some() {
            return Ok(Action::AwaitChange);
        }
        if let Some(left) = self.expectations.pending(meta::uid(&pod), Instant::now()) {
            return Ok(Action::Requeue(left));
        }
        let owned = self.claims.by_owner_uid(meta::uid(&pod));
        let desired = plan::claims(&pod, &owned, |template| self.templates.get(namespace, template));
        let mut statuses = Vec::new();
        for (entry, claim) in desired {
            let name = match claim {
                Ok(Claim::Exists(name)) => name,
                Ok(Claim::Create(claim)) => match self.client.create(RESOURCECLAIMS, Some(namespace), &claim).await {
                    Ok(created) => self.await_claim(&pod, &created),
                    Err(error) => return Err(self.failed(&pod, &entry, &error.to_string())),
                },
                Err(missing) => {
                    // The pod is enqueued again when the template is created.
                    self.failed(&pod, &entry, &missing);
                    continue;
                }
            };
            statuses.push(json!({"name": entry, "resourceClaimName": name}));
        }
        let known = tree::items(&pod, &["status", "resourceClaimStatuses"]);
        if statuses.iter().any(|status| !known.contains(status)) {
            let patch = json!({"metadata": {"uid": meta::uid(&pod)}, "status": {"resourceClaimStatuses": statuses}});
            let response =
                self.client.patch(PODS, Some(namespace), name, Some("status"), &Patch::Strategic(patch)).await;
            ignore_not_found(response)?;
        }
        Ok(Action::AwaitChange)
    }

    /// Makes the pod wait until the informer has its new claim, and returns the claim's name.
    fn await_claim(&self, pod: &Value, claim: &Value) -> String {
        self.expectations.expect_creation(meta::uid(pod), meta::uid(claim), Instant::now());
        if let Some(seen) = self.claims.get(meta::namespace(claim), meta::name(claim)) {
            self.expectations.observe(&seen);
        }
        meta::name(claim).to_owned()
    }

    fn failed(&self, pod: &Value, entry: &str, reason: &str) -> Error {
        let message = format!("PodResourceClaim {entry}: {reason}");
        self.events.record(pod, "Warning", "FailedResourceClaimCreation", message.clone());
        Error::Object(message)
    }

    async fn claim(&self, key: &str) -> Result<(), Error> {
        let (namespace, name) = meta::split_key(key);
        let Some(claim) = self.claims.get(namespace, name) else { return Ok(()) };
        let users = index::find(&self.pods, Key::ResourceClaim(namespace, name));
        match plan::step(&claim, |name| self.pods.get(namespace, name), &users.collect::<Vec<_>>()) {
            None => {}
            Some(Step::Status(status)) => {
                let mut new = Value::clone(&claim);
                new["status"] = status;
                let response = self.client.update_sub(RESOURCECLAIMS, Some(namespace), name, "status", &new).await;
                ignore_not_found(response)?;
            }
            Some(Step::Finalizers(finalizers)) => {
                let metadata = json!({"uid": meta::uid(&claim), "resourceVersion": meta::resource_version(&claim),
                                      "finalizers": finalizers});
                let patch = Patch::Merge(json!({"metadata": metadata}));
                ignore_not_found(self.client.patch(RESOURCECLAIMS, Some(namespace), name, None, &patch).await)?;
            }
            Some(Step::Delete) => {
                let preconditions = DeleteParams { uid: Some(meta::uid(&claim).to_owned()), ..DeleteParams::default() };
                ignore_not_found(self.client.delete(RESOURCECLAIMS, Some(namespace), name, &preconditions).await)?;
            }
        }
        Ok(())
    }
}
