//! endpointslice-controller: publishes a Service's pods in EndpointSlices of at most 100 endpoints.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use apimachinery::{meta, time};
use client::resource::{ENDPOINTSLICES, NODES, PODS, SERVICES};
use client::{Client, DeleteParams};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::Value;

use crate::context::Context;
use crate::expectations::Expectations;
use crate::handlers;
use crate::pods::Pod;
use crate::services;

struct Reconciler {
    client: Client,
    services: Informer,
    pods: Informer,
    slices: Informer,
    nodes: Informer,
    /// Created slices that are not cached yet. Creating them again would duplicate their endpoints.
    expectations: Expectations,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_service_endpoint_syncs);
    let reconciler = Arc::new(Reconciler {
        services: context.informers.get(SERVICES),
        pods: context.informers.get(PODS),
        slices: context.informers.get(ENDPOINTSLICES),
        nodes: context.informers.get(NODES),
        client: context.client,
        expectations: Expectations::default(),
    });
    for informer in [&reconciler.services, &reconciler.pods, &reconciler.slices, &reconciler.nodes] {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    services::watch(&reconciler.services, &reconciler.pods, &queue);
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_later_change(&reconciler.slices, move |change| {
        match &change {
            Change::Applied { new, .. } => this.expectations.observe(new),
            Change::Deleted(slice) => this.expectations.remove(meta::uid(slice)),
        }
        if let Some(service) = plan::service_of(change.object()) {
            to.add(service);
        }
    });
    Controller::with_queue("endpoint_slice", queue).workers(workers).run(|key| sync(&reconciler, key)).await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(service) = reconciler.services.get(namespace, name) else {
        reconciler.expectations.forget(&key);
        return Ok(Action::AwaitChange);
    };
    if !services::is_managed(&service) || meta::deletion_timestamp(&service).is_some() {
        return Ok(Action::AwaitChange);
    }
    if let Some(left) = reconciler.expectations.pending(&key, Instant::now()) {
        return Ok(Action::Requeue(left));
    }
    let pods = services::pods_of(&service, &reconciler.pods);
    let existing = reconciler.existing(&service);
    let zones = reconciler.zones(&pods);
    for change in plan::plan(&service, &pods, &existing, &zones, &time::rfc3339(Timestamp::now())) {
        reconciler.apply(&key, namespace, change).await?;
    }
    Ok(Action::AwaitChange)
}

impl Reconciler {
    /// Returns the Service's slices that this controller manages, sorted by name.
    fn existing(&self, service: &Value) -> Vec<Arc<Value>> {
        let key = meta::key(service);
        let mut slices = self.slices.by_owner_uid(meta::uid(service));
        slices.retain(|slice| plan::service_of(slice).as_deref() == Some(key.as_str()));
        slices.sort_by(|a, b| meta::name(a).cmp(meta::name(b)));
        slices
    }

    fn zones(&self, pods: &[Arc<Pod>]) -> BTreeMap<String, String> {
        let names = pods.iter().map(|pod| &*pod.node);
        let zone = |name: &str| {
            let node = self.nodes.get("", name)?;
            Some((name.to_owned(), meta::label(&node, "topology.kubernetes.io/zone")?.to_owned()))
        };
        names.filter_map(zone).collect()
    }

    async fn apply(&self, service: &str, namespace: &str, change: plan::Change) -> Result<(), Error> {
        match change {
            plan::Change::Create(slice) => {
                let created = self.client.create(ENDPOINTSLICES, Some(namespace), &slice).await?;
                let uid = meta::uid(&created);
                self.expectations.expect_creation(service, uid, Instant::now());
                if self.slices.get(namespace, meta::name(&created)).is_some_and(|seen| meta::uid(&seen) == uid) {
                    self.expectations.remove(uid);
                }
            }
            plan::Change::Update(slice) => {
                self.client.update(ENDPOINTSLICES, Some(namespace), meta::name(&slice), &slice).await?;
            }
            plan::Change::Delete(slice) => {
                let preconditions = DeleteParams { uid: Some(meta::uid(&slice).to_owned()), ..DeleteParams::default() };
                let deleted =
                    self.client.delete(ENDPOINTSLICES, Some(namespace), meta::name(&slice), &preconditions).await;
                ignore_not_found(deleted)?;
            }
        }
        Ok(())
    }
}
