//! A small operator that keeps a ConfigMap for each Widget and reports in its status, and a user who exercises it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams, PostParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::watcher;
use kube::{Api, Client, Resource as _, ResourceExt as _};
use serde_json::json;
use tokio::time::timeout;

use crate::NAMESPACE;

const GROUP: &str = "rust.example.com";
const TIMEOUT: Duration = Duration::from_secs(20);

struct Apis {
    resource: ApiResource,
    widgets: Api<DynamicObject>,
    maps: Api<ConfigMap>,
}

pub async fn run(client: &Client) -> Result<()> {
    install(client).await?;
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", "Widget"));
    let widgets: Api<DynamicObject> = Api::namespaced_with(client.clone(), NAMESPACE, &resource);
    let apis = Arc::new(Apis { resource, widgets, maps: Api::namespaced(client.clone(), NAMESPACE) });
    let operator = Controller::new_with(apis.widgets.clone(), watcher::Config::default(), apis.resource.clone())
        .owns(apis.maps.clone(), watcher::Config::default())
        .run(reconcile, retry, Arc::clone(&apis))
        .for_each(|_| std::future::ready(()));
    tokio::select! {
        () = operator => anyhow::bail!("the operator ended"),
        outcome = timeout(TIMEOUT, exercise(&apis)) => outcome.context("timed out")?,
    }
}

async fn install(client: &Client) -> Result<()> {
    let name = format!("widgets.{GROUP}");
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "default": {}, "properties": {"color": {"type": "string", "default": "grey"}}},
        "status": {"type": "object", "properties": {"observedGeneration": {"type": "integer"}}},
    }});
    let version = json!({
        "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema},
    });
    let definition: CustomResourceDefinition = serde_json::from_value(json!({"metadata": {"name": name}, "spec": {
        "group": GROUP, "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"}, "versions": [version],
    }}))?;
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    definitions.create(&PostParams::default(), &definition).await?;
    timeout(TIMEOUT, await_condition(definitions, &name, conditions::is_crd_established())).await??;
    Ok(())
}

async fn reconcile(widget: Arc<DynamicObject>, apis: Arc<Apis>) -> Result<Action, kube::Error> {
    let name = widget.name_any();
    let manager = PatchParams::apply("operator").force();
    let metadata = json!({"name": name, "ownerReferences": [widget.controller_owner_ref(&apis.resource)]});
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": widget.data["spec"]});
    apis.maps.patch(&name, &manager, &Patch::Apply(&map)).await?;
    let status = json!({"observedGeneration": widget.metadata.generation});
    let status = json!({"apiVersion": apis.resource.api_version, "kind": "Widget", "status": status});
    apis.widgets.patch_status(&name, &manager, &Patch::Apply(&status)).await?;
    Ok(Action::await_change())
}

fn retry(_: Arc<DynamicObject>, error: &kube::Error, _: Arc<Apis>) -> Action {
    eprintln!("  the operator retries: {error}");
    Action::requeue(Duration::from_secs(1))
}

/// The ConfigMap follows the Widget and comes back when it is deleted.
async fn exercise(apis: &Apis) -> Result<()> {
    let mut widget = DynamicObject::new("widget", &apis.resource);
    widget.data = json!({});
    apis.widgets.create(&PostParams::default(), &widget).await?;
    expect(apis, 1, "grey").await?;
    let red = json!({"spec": {"color": "red"}});
    apis.widgets.patch("widget", &PatchParams::default(), &Patch::Merge(&red)).await?;
    expect(apis, 2, "red").await?;
    apis.maps.delete("widget", &DeleteParams::default()).await?;
    expect(apis, 2, "red").await
}

async fn expect(apis: &Apis, generation: i64, color: &str) -> Result<()> {
    let observed = |widget: Option<&DynamicObject>| {
        widget.is_some_and(|widget| widget.data["status"]["observedGeneration"] == generation)
    };
    await_condition(apis.widgets.clone(), "widget", observed).await?;
    let colored = |map: Option<&ConfigMap>| {
        map.and_then(|map| map.data.as_ref()?.get("color")).is_some_and(|found| found == color)
    };
    await_condition(apis.maps.clone(), "widget", colored).await?;
    Ok(())
}
