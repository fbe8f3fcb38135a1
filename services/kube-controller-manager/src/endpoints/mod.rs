//! endpoints-controller: one Endpoints object per Service with a selector, for clients that still read those.

mod plan;

use apimachinery::{meta, time};
use client::resource::{ENDPOINTS, PODS, SERVICES};
use client::{Client, DeleteParams};
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::Value;

use crate::context::Context;
use crate::handlers;
use crate::services;

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_endpoint_syncs);
    let all = context.informers.get(SERVICES);
    let pods = context.informers.get(PODS);
    let endpoints = context.informers.get(ENDPOINTS);
    for informer in [&all, &pods, &endpoints] {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    services::watch(&all, &pods, &queue);
    let (services, to) = (all.clone(), queue.clone());
    handlers::on_later_change(&endpoints, move |change| {
        let found = change.object();
        if plan::is_managed(found) || services.get(meta::namespace(found), meta::name(found)).is_some() {
            to.add(meta::key(found));
        }
    });
    // Clean up after Services deleted while the controller was down. Do this only at startup, because users can create
    // Endpoints before their Service.
    let start = Timestamp::now();
    endpoints
        .iter()
        .filter(|found| plan::is_managed(found) || plan::may_be_left_over(found, start))
        .for_each(|found| queue.add_with_low_priority(meta::key(&found)));
    let sync = async |key: String| -> Result<Action, Error> {
        let (namespace, name) = meta::split_key(&key);
        let found = endpoints.get(namespace, name);
        let Some(service) = all.get(namespace, name) else {
            if let Some(found) = found {
                delete_without_service(&context.client, &found).await?;
            }
            return Ok(Action::AwaitChange);
        };
        if !services::is_managed(&service) || meta::deletion_timestamp(&service).is_some() {
            return Ok(Action::AwaitChange);
        }
        let now = time::rfc3339(Timestamp::now());
        let desired = plan::endpoints(&service, &services::pods_of(&service, &pods), found.as_deref(), &now);
        match (desired, found) {
            (None, _) => {}
            (Some(desired), None) => {
                context.client.create(ENDPOINTS, Some(namespace), &desired).await?;
            }
            (Some(desired), Some(_)) => {
                context.client.update(ENDPOINTS, Some(namespace), name, &desired).await?;
            }
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("endpoint", queue).workers(workers).run(sync).await;
}

/// Endpoints have no owner reference. They are deleted with their Service regardless of who created them. Nobody would
/// restore a user's, so the server is asked whether the Service is only missing from the cache.
async fn delete_without_service(client: &Client, endpoints: &Value) -> Result<(), Error> {
    let namespace = Some(meta::namespace(endpoints));
    let name = meta::name(endpoints);
    if ignore_not_found(client.get(SERVICES, namespace, name).await)?.is_none() {
        let preconditions = DeleteParams { uid: Some(meta::uid(endpoints).to_owned()), ..DeleteParams::default() };
        ignore_not_found(client.delete(ENDPOINTS, namespace, name, &preconditions).await)?;
    }
    Ok(())
}
