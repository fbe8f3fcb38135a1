//! The objects of the API that alerts read and write.

use std::collections::BTreeMap;
use std::time::Duration;

use apimachinery::meta;
use apimachinery::tree::{items, str_at};
use client::resource::{CONFIGMAPS, NODES, PERSISTENTVOLUMECLAIMS};
use client::{Client, ListParams, Patch, Resource};
use controller::{Informer, InformerParams};
use serde::Deserialize;
use serde_json::{Value, json};
use storage_api::{Kind, Reason, Spec, Status};
use telemetry_api::alerts::Alert;

use super::facts::Volume;
use super::notify::ledger::Ledger;

/// The ConfigMap that carries the ledger from one leader to the next.
const LEDGER: (Option<&str>, &str) = (Some("kube-system"), "telemetry");
const LEDGER_KEY: &str = "alerts.json";
const LOCAL_VOLUMES: Resource =
    Resource::new(storage_api::GROUP, storage_api::VERSION, Kind::Volume.plural(), Kind::Volume.name(), false);
const TIMEOUT: Duration = Duration::from_secs(20);
/// Characters of a backup's failure that an alert quotes.
const QUOTED: usize = 300;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error("the API server's answer cannot be read: {0}")]
    Answer(#[from] serde_json::Error),
    #[error("the API server does not answer")]
    Timeout,
}

/// Gives `None` for what does not exist.
async fn found<T>(request: impl Future<Output = Result<T, client::Error>>) -> Result<Option<T>, Error> {
    match tokio::time::timeout(TIMEOUT, request).await.map_err(|_| Error::Timeout)? {
        Err(error) if error.is_not_found() => Ok(None),
        outcome => Ok(Some(outcome?)),
    }
}

/// A ledger that cannot be read is begun anew, since silence would be worse than a message too many.
pub async fn read_ledger(client: &Client) -> Result<Ledger, Error> {
    let object = found(client.get(CONFIGMAPS, LEDGER.0, LEDGER.1)).await?.unwrap_or_default();
    Ok(serde_json::from_str(str_at(&object, &["data", LEDGER_KEY])).unwrap_or_default())
}

pub async fn write_ledger(client: &Client, ledger: &Ledger) -> Result<(), Error> {
    let data = json!({LEDGER_KEY: serde_json::to_string(ledger)?});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": LEDGER.1}, "data": data});
    if found(client.patch(CONFIGMAPS, LEDGER.0, LEDGER.1, None, &Patch::Merge(object.clone()))).await?.is_none() {
        found(client.create(CONFIGMAPS, LEDGER.0, &object)).await?;
    }
    Ok(())
}

/// Removes what an earlier leader has kept, when alerts are switched off.
pub async fn delete_ledger(client: &Client) -> Result<(), Error> {
    found(client.delete(CONFIGMAPS, LEDGER.0, LEDGER.1, &client::DeleteParams::default())).await.map(drop)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AlertList {
    pub items: Vec<Alert>,
    /// The nodes that have not answered, with the reasons.
    pub left_out: BTreeMap<String, String>,
}

pub async fn list_alerts(client: &Client) -> Result<AlertList, Error> {
    let path = format!("/apis/{}/v1/alerts", telemetry_api::GROUP);
    let text = tokio::time::timeout(TIMEOUT, client.get_text(&path)).await.map_err(|_| Error::Timeout)??;
    Ok(serde_json::from_str(&text)?)
}

pub fn follow_nodes(client: &Client) -> Informer {
    let trim = |node: &mut Value| {
        let condition = |one: &Value| json!({"type": one["type"], "status": one["status"]});
        let conditions: Vec<_> = items(node, &["status", "conditions"]).iter().map(condition).collect();
        let metadata = json!({"name": meta::name(node), "resourceVersion": node["metadata"]["resourceVersion"]});
        *node = json!({"metadata": metadata, "status": {"conditions": conditions}});
    };
    Informer::start(client.clone(), NODES, InformerParams { trim: Some(trim), compact: true, ..Default::default() })
}

/// Lists instead of watching, since the kind is not defined while local storage is switched off.
pub async fn list_volumes(client: &Client) -> Result<Vec<Volume>, Error> {
    let mut params = ListParams { limit: 100, ..ListParams::default() };
    let mut volumes = Vec::new();
    while let Some(page) = found(client.list(LOCAL_VOLUMES, None, &params)).await? {
        volumes.extend(page.items.iter().filter_map(volume));
        if page.continue_token.is_empty() {
            break;
        }
        params.continue_token = page.continue_token;
    }
    Ok(volumes)
}

/// Leaves out those that are still being made, or are on their way out.
fn volume(object: &Value) -> Option<Volume> {
    let (spec, status) = (Spec::deserialize(&object["spec"]).ok()?, Status::deserialize(&object["status"]).ok()?);
    let created = status.created.filter(|_| !spec.erase && object["metadata"]["deletionTimestamp"].is_null())?;
    let safe_until = status.backup.last.map(|last| last.time).or_else(|| created.parse().ok());
    Some(Volume {
        namespace: spec.claim_ref.namespace,
        claim: spec.claim_ref.name,
        node: spec.node_name,
        is_lost: status.problem.is_some_and(|problem| problem.reason == Reason::Lost),
        backup_failure: status.backup.failure.map(|failure| failure.chars().take(QUOTED).collect()),
        safe_until: safe_until.filter(|_| spec.scheduled_backups),
    })
}

/// Returns the object that an alert's Events are about, with the UID by which `kubectl describe` finds them. What
/// concerns the whole cluster is put on the Node `leader`.
pub async fn subject(client: &Client, alert: &Alert, leader: &str) -> Value {
    let label = |name: &str| alert.labels.get(name).map(String::as_str);
    let object = |kind: &str, namespace: &str, name: &str, uid: &str| {
        let metadata = json!({"namespace": namespace, "name": name, "uid": uid});
        json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
    };
    match (label("namespace"), label("pod"), label("persistentvolumeclaim")) {
        (Some(namespace), Some(pod), _) => object("Pod", namespace, pod, label("uid").unwrap_or_default()),
        (Some(namespace), _, Some(name)) => {
            let claim = found(client.get(PERSISTENTVOLUMECLAIMS, Some(namespace), name)).await;
            object("PersistentVolumeClaim", namespace, name, meta::uid(&claim.ok().flatten().unwrap_or_default()))
        }
        _ => {
            // As in the kubelet's Events, the name stands for the UID.
            let node = label("node").unwrap_or(leader);
            object("Node", "", node, node)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_safe_until_its_last_backup_or_else_its_creation() {
        const CREATED: &str = "2026-01-01T00:00:00Z";
        let scheduled = json!({"scheduledBackups": true});
        let backup = json!({"last": "n/shop/data/v/20260202T000000Z"});
        let lost = json!({"reason": "Lost", "message": ""});
        for (spec, status, expected) in [
            (&scheduled, json!({}), None),
            (&json!({"erase": true}), json!({"created": CREATED}), None),
            (&json!({}), json!({"created": CREATED, "problem": lost}), Some((true, None))),
            (&scheduled, json!({"created": CREATED}), Some((false, Some(CREATED)))),
            (&scheduled, json!({"created": CREATED, "backup": backup}), Some((false, Some("2026-02-02T00:00:00Z")))),
        ] {
            let got = volume(&json!({"spec": spec, "status": status})).map(|it| (it.is_lost, it.safe_until));
            assert_eq!(got, expected.map(|(lost, time)| (lost, time.map(|time| time.parse().unwrap()))), "{status}");
        }
    }
}
