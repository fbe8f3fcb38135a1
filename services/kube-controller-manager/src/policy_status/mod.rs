//! validatingadmissionpolicy-status-controller: checks the types in a policy's validations against the schemas of the
//! kinds that it matches, once for each generation. The warnings in its status do not affect admission.

mod plan;
mod types;

use apimachinery::{meta, tree};
use cel::Type;
use client::{Client, Patch, Resource};
use controller::{Action, Controller, Error, WorkQueue, ignore_not_found};
use serde_json::{Value, json};

use crate::context::Context;
use crate::handlers;

const POLICIES: Resource<'static> = Resource::new(
    "admissionregistration.k8s.io",
    "v1",
    "validatingadmissionpolicies",
    "ValidatingAdmissionPolicy",
    false,
);

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_validating_admission_policy_status_syncs);
    let policies = context.informers.get(POLICIES);
    policies.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&policies, move |change| to.add(meta::name(change.object()).to_owned()));
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(policy) = policies.get("", &name) else { return Ok(Action::AwaitChange) };
        let generation = &policy["metadata"]["generation"];
        if policy["status"]["observedGeneration"] != *generation {
            let checking = json!({"expressionWarnings": check(&context.client, &policy).await?});
            let patch = Patch::Merge(json!({"status": {"observedGeneration": generation, "typeChecking": checking}}));
            ignore_not_found(context.client.patch(POLICIES, None, &name, Some("status"), &patch).await)?;
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("validatingadmissionpolicy-status", queue).workers(workers).run(sync).await;
}

/// Returns the warnings for a policy. Kinds that are not served are left out.
async fn check(client: &Client, policy: &Value) -> Result<Vec<Value>, Error> {
    let mut kinds = Vec::new();
    let resources = Vec::from_iter(plan::resources(policy));
    for same_version in resources.chunk_by(|a, b| a[..2] == b[..2]) {
        let [group, version, _] = same_version[0];
        let discovery = fetch(client, "", group, version).await?;
        let is_matched = |resource: &&Value| same_version.iter().any(|[.., plural]| resource["name"] == *plural);
        let matched = tree::items(&discovery, &["resources"]).iter().filter(is_matched);
        let mut names: Vec<&str> = matched.map(|resource| tree::str_at(resource, &["kind"])).collect();
        names.sort_unstable();
        names.truncate(plan::KINDS_MAX - kinds.len());
        kinds.extend(types_of(client, group, version, &names).await?);
    }
    let params = match tree::at(policy, &["spec", "paramKind"]) {
        None => None,
        Some(kind) => {
            let api_version = tree::str_at(kind, &["apiVersion"]);
            let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
            types_of(client, group, version, &[tree::str_at(kind, &["kind"])]).await?.pop().map(|(_, of)| of)
        }
    };
    Ok(plan::warnings(policy, &kinds, params.as_ref()))
}

async fn types_of(client: &Client, group: &str, version: &str, kinds: &[&str]) -> Result<Vec<(String, Type)>, Error> {
    if kinds.is_empty() {
        return Ok(Vec::new());
    }
    let document = fetch(client, "/openapi/v3", group, version).await?;
    let named = |kind: &&str| {
        Some((format!("{group}/{version}, Kind={kind}"), types::of_kind(&document, group, version, kind)?))
    };
    Ok(kinds.iter().filter_map(named).collect())
}

/// Gets the discovery or OpenAPI document of a group and version, or null if they are not served.
async fn fetch(client: &Client, root: &str, group: &str, version: &str) -> Result<Value, Error> {
    let path =
        if group.is_empty() { format!("{root}/api/{version}") } else { format!("{root}/apis/{group}/{version}") };
    Ok(ignore_not_found(client.get_raw(&path).await)?.unwrap_or_default())
}
