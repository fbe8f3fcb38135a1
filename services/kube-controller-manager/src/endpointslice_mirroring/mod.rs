//! endpointslice-mirroring-controller: mirrors the Endpoints of Services without a selector to EndpointSlices.

mod plan;

use std::sync::Arc;

use apimachinery::meta;
use client::resource::{ENDPOINTS, ENDPOINTSLICES, SERVICES};
use client::{Client, DeleteParams};
use controller::{Action, Controller, Error, Informer, WorkQueue, ignore_not_found};

use crate::context::Context;
use crate::handlers;
use crate::index::{self, Key};

use plan::Change;

struct Reconciler {
    client: Client,
    endpoints: Informer,
    services: Informer,
    slices: Informer,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.mirroring_concurrent_service_endpoint_syncs);
    let reconciler = Arc::new(Reconciler {
        endpoints: context.informers.get(ENDPOINTS),
        services: context.informers.get(SERVICES),
        slices: context.informers.get(ENDPOINTSLICES),
        client: context.client,
    });
    let queue = WorkQueue::new();
    for informer in [&reconciler.endpoints, &reconciler.services, &reconciler.slices] {
        informer.synced().await;
    }
    for informer in [&reconciler.endpoints, &reconciler.services] {
        let to = queue.clone();
        handlers::on_change(informer, move |change| to.add(meta::key(change.object())));
    }
    let to = queue.clone();
    handlers::on_change(&reconciler.slices, move |change| {
        if let Some(service) = plan::service_of(change.object()) {
            to.add(service);
        }
    });
    Controller::with_queue("endpoint_slice_mirroring", queue).workers(workers).run(|key| sync(&reconciler, key)).await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let mut existing: Vec<_> =
        index::find(&reconciler.slices, Key::Label(namespace, plan::SERVICE_NAME, name)).collect();
    existing.retain(|slice| plan::service_of(slice).as_deref() == Some(key.as_str()));
    let endpoints = reconciler.endpoints.get(namespace, name);
    let service = reconciler.services.get(namespace, name);
    for change in plan::plan(endpoints.as_deref(), service.as_deref(), &existing) {
        match change {
            Change::Create(slice) => {
                reconciler.client.create(ENDPOINTSLICES, Some(namespace), &slice).await?;
            }
            Change::Update(slice) => {
                reconciler.client.update(ENDPOINTSLICES, Some(namespace), meta::name(&slice), &slice).await?;
            }
            Change::Delete(slice) => {
                let preconditions = DeleteParams { uid: Some(meta::uid(&slice).to_owned()), ..DeleteParams::default() };
                let name = meta::name(&slice);
                ignore_not_found(
                    reconciler.client.delete(ENDPOINTSLICES, Some(namespace), name, &preconditions).await,
                )?;
            }
        }
    }
    Ok(Action::AwaitChange)
}
