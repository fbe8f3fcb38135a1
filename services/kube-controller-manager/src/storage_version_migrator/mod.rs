//! storage-version-migrator-controller: makes the API server write every object of a resource again, in the current
//! storage version and with the current encryption key. It sends each object a patch that changes nothing, and then
//! removes the old versions from the `storedVersions` of a CustomResourceDefinition.

mod plan;

use apimachinery::{meta, time, tree};
use client::{Client, ListParams, Patch, Resource};
use controller::{Action, Controller, Error, WorkQueue};
use serde_json::{Value, json};

use crate::context::Context;
use crate::discovery;
use crate::handlers;
use plan::Phase;

const MIGRATIONS: Resource<'static> =
    Resource::new("storagemigration.k8s.io", "v1", "storageversionmigrations", "StorageVersionMigration", false);
const DEFINITIONS: Resource<'static> =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);
const PAGE_SIZE: u32 = 500;

pub async fn run(context: Context) {
    let migrations = context.informers.get(MIGRATIONS);
    migrations.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&migrations, move |change| to.add(meta::name(change.object()).to_owned()));
    let sync = async |name: String| -> Result<Action, Error> {
        if let Some(migration) = migrations.get("", &name).filter(|migration| !plan::is_finished(migration)) {
            let phase = advance(&context.client, &migration).await?;
            if !matches!(phase, Phase::Running(_)) {
                let succeeded = matches!(phase, Phase::Succeeded);
                let end = |crd: &Value, now: &str| plan::end_on_definition(crd, &name, succeeded, now);
                patch_definition(&context.client, &migration, end).await?;
            }
            let next = plan::enter(&migration, &phase, &time::now_rfc3339());
            context.client.update_sub(MIGRATIONS, None, &name, "status", &next).await?;
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("storage-version-migrator", queue).workers(5).run(sync).await;
}

/// Performs the next step of a migration and returns the phase that it has reached.
async fn advance(client: &Client, migration: &Value) -> Result<Phase, Error> {
    let [group, plural] = ["group", "resource"].map(|field| tree::str_at(migration, &["spec", "resource", field]));
    let discovery = discovery::discover(client).await?;
    let found = discovery.resources.iter().find(|d| (d.resource.group, d.resource.plural) == (group, plural));
    let resource = match found {
        Some(found) if found.can(&["list", "patch"]) => found.resource,
        Some(_) => return Ok(Phase::Failed("resource is not migratable")),
        None if discovery.failures.keys().any(|path| path.split('/').next() == Some(group)) => {
            return Err(Error::Object(format!("discovery of group {group} failed")));
        }
        None => return Ok(Phase::Failed("resource does not exist in discovery")),
    };
    let Some(start) = plan::start(migration) else {
        // Before the start is fixed: a storage version that changes later must show in the generation.
        let begin = |crd: &Value, now: &str| Some(plan::begin_on_definition(crd, meta::name(migration), now));
        patch_definition(client, migration, begin).await?;
        let list = client.list(resource, None, &ListParams { limit: 1, ..ListParams::default() }).await?;
        return Ok(Phase::Running(list.resource_version));
    };
    match rewrite(client, resource, start).await {
        Ok(()) => Ok(Phase::Succeeded),
        Err(error) if error.status().is_some_and(|status| plan::is_permanent(status.code)) => {
            tracing::warn!(migration = meta::name(migration), %error, "failed to migrate an object");
            Ok(Phase::Failed("migration encountered unhandled error"))
        }
        Err(error) => Err(error.into()),
    }
}

/// Changes the status of the definition of the migrated resource, if that is a custom one.
async fn patch_definition(
    client: &Client,
    migration: &Value,
    status: impl FnOnce(&Value, &str) -> Option<Value>,
) -> Result<(), client::Error> {
    let [group, plural] = ["group", "resource"].map(|field| tree::str_at(migration, &["spec", "resource", field]));
    let name = format!("{plural}.{group}");
    let crd = match client.get(DEFINITIONS, None, &name).await {
        Err(error) if error.is_not_found() => return Ok(()),
        found => found?,
    };
    let Some(status) = status(&crd, &time::now_rfc3339()) else { return Ok(()) };
    let patch = json!({"metadata": {"resourceVersion": crd["metadata"]["resourceVersion"]}, "status": status});
    client.patch(DEFINITIONS, None, &name, Some("status"), &Patch::Merge(patch)).await.map(drop)
}

async fn rewrite(client: &Client, resource: Resource<'static>, start: u64) -> Result<(), client::Error> {
    let mut params = ListParams { limit: PAGE_SIZE, ..ListParams::default() };
    loop {
        let page = client.list(resource, None, &params).await?;
        for object in page.items.iter().filter(|object| plan::predates(object, start)) {
            let patch = Patch::Merge(json!({"metadata": {"resourceVersion": object["metadata"]["resourceVersion"]}}));
            match client.patch(resource, Some(meta::namespace(object)), meta::name(object), None, &patch).await {
                // Another client has rewritten or deleted it.
                Err(error) if error.is_conflict() || error.is_not_found() => {}
                outcome => drop(outcome?),
            }
        }
        if page.continue_token.is_empty() {
            return Ok(());
        }
        params.continue_token = page.continue_token;
    }
}
