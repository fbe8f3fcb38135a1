//! storageversion-garbage-collector-controller: removes the StorageVersion entries of API servers that no longer exist
//! (KEP-2339). It idles if the API server does not serve StorageVersions, as ours does not.

mod plan;

use apimachinery::{meta, time};
use client::resource::LEASES;
use client::{DeleteParams, Resource};
use controller::{Action, Change, Controller, Error, WorkQueue, ignore_not_found};
use serde_json::Value;

use crate::context::Context;
use crate::handlers;

use plan::Step;

const GROUP: &str = "internal.apiserver.k8s.io";
const PLURAL: &str = "storageversions";
/// The namespace of the API servers' identity Leases.
const NAMESPACE: &str = "kube-system";

pub async fn run(context: Context) {
    context.resources.start().await;
    let Some(resource) = context.resources.of_plural(GROUP, PLURAL) else { return context.shutdown.wait().await };
    let versions = context.informers.get(resource);
    let leases = context.informers.get(LEASES);
    versions.synced().await;
    leases.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&versions, move |change| to.add(meta::name(change.object()).to_owned()));
    let all = versions.clone();
    let to = queue.clone();
    handlers::on_change(&leases, move |change| {
        if let Change::Deleted(lease) = &change
            && plan::is_identity(lease)
        {
            all.iter().for_each(|version| to.add(meta::name(&version).to_owned()));
        }
    });
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(version) = versions.get("", &name) else { return Ok(Action::AwaitChange) };
        let is_alive = |server: &str| leases.get(NAMESPACE, server).is_some_and(|lease| plan::is_identity(&lease));
        if let Some(step) = plan::plan(&version, is_alive, &time::now_rfc3339()) {
            apply(&context, resource, &version, step).await?;
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("storage-version-garbage-collector", queue).run(sync).await;
}

async fn apply(context: &Context, resource: Resource<'static>, version: &Value, step: Step) -> Result<(), Error> {
    let name = meta::name(version);
    match step {
        Step::Delete => {
            let preconditions = DeleteParams {
                uid: Some(meta::uid(version).to_owned()),
                resource_version: Some(meta::resource_version(version).to_owned()),
                ..DeleteParams::default()
            };
            ignore_not_found(context.client.delete(resource, None, name, &preconditions).await)?;
        }
        Step::Status(status) => {
            let mut new = version.clone();
            new["status"] = status;
            ignore_not_found(context.client.update_sub(resource, None, name, "status", &new).await)?;
        }
    }
    Ok(())
}
