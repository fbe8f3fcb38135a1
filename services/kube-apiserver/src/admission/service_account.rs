//! Defaults a pod's service account and mounts its token at the well-known path.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use serde_json::{Value, json};

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, mountable_secrets};
use crate::authz::node::references;
use crate::context::Context;
use crate::storage::{Stored, keys};
use api_resources::errors::ApiError;
use api_resources::generic::generate_name;
use api_resources::strategy::tree::{at, each, has, items, object, set, str_at};

const MIRROR: &str = "kubernetes.io/config.mirror";
const MOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const PREFIX: &str = "kube-api-access-";
/// Time to wait for a missing account. A pod can race with the controller that creates a new namespace's default
/// account.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub struct ServiceAccount;

impl Plugin for ServiceAccount {
    fn name(&self) -> &'static str {
        "ServiceAccount"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.is("", "pods") || request.operation != Operation::Create {
                return Ok(());
            }
            if meta::annotation(request.object, MIRROR).is_some() {
                return Ok(());
            }
            let spec = object(request.object, "spec");
            api_resources::strategy::pod_defaults::service_account_alias(spec);
            if str_at(spec, &["serviceAccountName"]).is_empty() {
                set(spec, "serviceAccountName", "default");
                set(spec, "serviceAccount", "default");
            }
            let name = str_at(spec, &["serviceAccountName"]).to_owned();
            let Some(account) = wait_for_account(cx, request.namespace, &name).await? else {
                let reason = format!(
                    "error looking up service account {}/{name}: serviceaccount {name:?} not found",
                    request.namespace
                );
                return Err(request.forbidden(&reason));
            };
            apply(request.object, &account.object());
            Ok(())
        })
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let pods = request.resource.group().is_empty() && request.resource.plural() == "pods";
            let lists: &[(&str, &str)] = match (request.subresource, request.operation) {
                (None, Operation::Create) if pods => mountable_secrets::ON_CREATE,
                (Some("ephemeralcontainers"), Operation::Update) if pods => mountable_secrets::ON_UPDATE,
                _ => return Ok(()),
            };
            if request.subresource.is_none() && meta::annotation(request.object, MIRROR).is_some() {
                return check_mirror_pod(request.object).map_or(Ok(()), |reason| Err(request.forbidden(reason)));
            }
            let name = str_at(request.object, &["spec", "serviceAccountName"]);
            let Some(account) = wait_for_account(cx, request.namespace, name).await?.map(|a| a.object()) else {
                return Ok(());
            };
            match mountable_secrets::forbidden_reference(request.object, &account, lists) {
                Some(reason) => Err(request.forbidden(&reason)),
                None => Ok(()),
            }
        })
    }
}

/// Returns the reason for rejection if a mirror pod references API objects.
fn check_mirror_pod(pod: &Value) -> Option<&'static str> {
    let names = |kind: &str| !references(&pod["spec"], kind).is_empty();
    let mut sources = items(pod, &["spec", "volumes"]).iter().flat_map(|v| items(v, &["projected", "sources"]));
    if names("serviceaccounts") {
        return Some("a mirror pod may not reference service accounts");
    }
    if names("secrets") {
        return Some("a mirror pod may not reference secrets");
    }
    if names("persistentvolumeclaims") {
        return Some("a mirror pod may not reference persistentvolumeclaims");
    }
    let token = sources.any(|s| at(s, &["serviceAccountToken"]).is_some());
    token.then_some("a mirror pod may not use ServiceAccountToken volume projections")
}

async fn wait_for_account(cx: &Context<'_>, namespace: &str, name: &str) -> Result<Option<Arc<Stored>>, ApiError> {
    let Some(accounts) = cx.state.resource("", "v1", "serviceaccounts") else { return Ok(None) };
    let storage = &cx.state.storage;
    let cache = super::current_cache(cx, accounts).await;
    let mut changes = cache.subscribe();
    let key = keys::relative(accounts, namespace, name);
    if let Some(found) = cache.get(&key) {
        return Ok(Some(found));
    }
    if let Some(found) = storage.get(accounts, namespace, name).await? {
        return Ok(Some(found));
    }
    let appears = async {
        while changes.changed().await.is_ok() {
            if let Some(found) = cache.get(&key) {
                return Some(found);
            }
        }
        None
    };
    Ok(tokio::time::timeout(LOOKUP_TIMEOUT, appears).await.unwrap_or_default())
}

/// Adds the account's image pull secrets and, unless automounting is disabled, the token volume.
pub fn apply(pod: &mut Value, account: &Value) {
    let spec = object(pod, "spec");
    if items(spec, &["imagePullSecrets"]).is_empty() && !items(account, &["imagePullSecrets"]).is_empty() {
        set(spec, "imagePullSecrets", account["imagePullSecrets"].clone());
    }
    let own = at(spec, &["automountServiceAccountToken"]).and_then(Value::as_bool);
    let theirs = at(account, &["automountServiceAccountToken"]).and_then(Value::as_bool);
    if own.or(theirs).unwrap_or(true) {
        mount_token(spec);
    }
}

fn mount_token(spec: &mut Value) {
    let existing = items(spec, &["volumes"]).iter().map(|v| str_at(v, &["name"])).find(|n| n.starts_with(PREFIX));
    let name = existing.map_or_else(|| generate_name(PREFIX), str::to_owned);
    let new_volume = existing.is_none();
    let mut used = false;
    for list in ["initContainers", "containers"] {
        each(spec, list, |c| {
            // Leave an existing mount at that path alone.
            if items(c, &["volumeMounts"]).iter().any(|m| str_at(m, &["mountPath"]) == MOUNT) {
                return;
            }
            push(c, "volumeMounts", json!({"name": name, "readOnly": true, "mountPath": MOUNT}));
            used = true;
        });
    }
    if used && new_volume {
        push(spec, "volumes", token_volume(&name));
    }
}

fn push(v: &mut Value, key: &str, item: Value) {
    if !has(v, key) {
        set(v, key, json!([]));
    }
    if let Some(list) = v[key].as_array_mut() {
        list.push(item);
    }
}

/// Builds the projected volume with token, cluster CA and namespace. The lifetime of 3607 seconds marks the token as
/// injected.
fn token_volume(name: &str) -> Value {
    json!({"name": name, "projected": {"defaultMode": 420, "sources": [
        {"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}
