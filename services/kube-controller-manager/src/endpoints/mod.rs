//! endpoints-controller: one Endpoints object per Service with a selector, for clients that still read those.

mod plan;

use apimachinery::{meta, time};
use client::WorkQueue;
use client::resource::{ENDPOINTS, PODS, SERVICES};
use jiff::Timestamp;

use crate::context::Context;
use crate::error::{Error, ignore_not_found};
use crate::services;
use crate::worker::{self, Next};

pub async fn run(context: Context) {
    let all = context.informers.get(SERVICES);
    let pods = context.informers.get(PODS);
    let endpoints = context.informers.get(ENDPOINTS);
    for informer in [&all, &pods, &endpoints] {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    services::watch(&all, &pods, &queue);
    // Clean up after Services deleted while the controller was down. Do this only at startup, because users can create
    // Endpoints before their Service.
    endpoints.iter().filter(|found| !plan::is_lock(found)).for_each(|found| queue.add(meta::key(&found)));
    let services = all.clone();
    let to = queue.clone();
    worker::on_change(&endpoints, move |change| {
        let found = change.object();
        if plan::is_managed(found) || services.get(meta::namespace(found), meta::name(found)).is_some() {
            to.add(meta::key(found));
        }
    });
    let sync = async |key: String| -> Result<Next, Error> {
        let (namespace, name) = meta::split_key(&key);
        let found = endpoints.get(namespace, name);
        let Some(service) = all.get(namespace, name) else {
            // Endpoints have no owner reference. They are deleted with their Service regardless of who created them.
            if found.is_some() {
                ignore_not_found(context.client.delete(ENDPOINTS, Some(namespace), name, &Default::default()).await)?;
            }
            return Ok(Next::Done);
        };
        if !services::is_managed(&service) || meta::deletion_timestamp(&service).is_some() {
            return Ok(Next::Done);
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
        Ok(Next::Done)
    };
    worker::run("endpoints", queue, 5, sync).await;
}
