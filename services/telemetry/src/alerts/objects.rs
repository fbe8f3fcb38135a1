//! The requests that alerting makes to the API server: for the ConfigMap with the notification log, for the alerts of
//! all nodes, for LocalVolumes and claims, and for the subjects of Events.

use std::collections::BTreeMap;
use std::time::Duration;

use api_types::{Object as _, ObjectMeta, impl_object};
use client::resource::{CONFIGMAPS, PERSISTENTVOLUMECLAIMS};
use client::{Client, ListParams, Patch};
use controller::Api;
use serde::Deserialize;
use serde_json::{Value, json};
use storage_api::{BACKUP_LABEL, LocalVolume};
use telemetry_api::alerts::Alert;

use super::facts::{LabeledClaim, Volume};
use super::notify::notification_log::NotificationLog;

const NAMESPACE: &str = "kube-system";
/// The ConfigMap that stores the notification log, so that a new leader knows which alerts have been sent already.
const CONFIG_MAP: &str = "telemetry";
const LOG_KEY: &str = "alerts.json";
const TIMEOUT: Duration = Duration::from_secs(20);
/// How many characters of a backup's error message an alert includes.
const MAX_QUOTED_CHARS: usize = 300;

impl From<Error> for controller::Error {
    fn from(error: Error) -> Self {
        controller::Error::Other(error.into())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error("the API server's answer cannot be read: {0}")]
    Answer(#[from] serde_json::Error),
    #[error("the API server does not answer")]
    Timeout,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ConfigMap {
    metadata: ObjectMeta,
    data: BTreeMap<String, String>,
}

impl_object!(ConfigMap, CONFIGMAPS);

impl ConfigMap {
    /// Parses the log. A missing or malformed log counts as empty, since repeating a message is better than silence.
    pub fn notification_log(&self) -> NotificationLog {
        self.data.get(LOG_KEY).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PersistentVolumeClaim {
    metadata: ObjectMeta,
    status: ClaimStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimStatus {
    phase: String,
}

impl_object!(PersistentVolumeClaim, PERSISTENTVOLUMECLAIMS);

async fn with_timeout<T>(request: impl Future<Output = Result<T, client::Error>>) -> Result<T, Error> {
    Ok(tokio::time::timeout(TIMEOUT, request).await.map_err(|_| Error::Timeout)??)
}

/// Like [`with_timeout`], but maps a NotFound error to `None`.
async fn ignore_not_found<T>(request: impl Future<Output = Result<T, client::Error>>) -> Result<Option<T>, Error> {
    with_timeout(async { controller::ignore_not_found(request.await) }).await
}

/// Reads the log of sent notifications. It is empty if the ConfigMap does not exist.
pub async fn read_notification_log(client: &Client) -> Result<NotificationLog, Error> {
    let config_map = with_timeout(Api::<ConfigMap>::new(client).get(NAMESPACE, CONFIG_MAP)).await?.unwrap_or_default();
    Ok(config_map.notification_log())
}

/// Updates the ConfigMap, or creates it if it does not exist.
pub async fn write_notification_log(client: &Client, notification_log: &NotificationLog) -> Result<(), Error> {
    let data = json!({LOG_KEY: serde_json::to_string(notification_log)?});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CONFIG_MAP}, "data": data});
    let patch = Patch::Merge(object.clone());
    if ignore_not_found(client.patch(CONFIGMAPS, Some(NAMESPACE), CONFIG_MAP, None, &patch)).await?.is_none() {
        // The ConfigMap does not exist, so create it. If its namespace does not exist either, nothing is written.
        ignore_not_found(client.create(CONFIGMAPS, Some(NAMESPACE), &object)).await?;
    }
    Ok(())
}

/// Deletes the ConfigMap, when alerts have been disabled.
pub async fn delete_notification_log(client: &Client) -> Result<(), Error> {
    ignore_not_found(client.delete(CONFIGMAPS, Some(NAMESPACE), CONFIG_MAP, &client::DeleteParams::default())).await?;
    Ok(())
}

/// The alerts of all nodes, as the API server has collected them.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AlertList {
    pub items: Vec<Alert>,
    /// The error for each node that has not responded.
    pub left_out: BTreeMap<String, String>,
}

pub async fn list_alerts(client: &Client) -> Result<AlertList, Error> {
    let path = format!("/apis/{}/v1/alerts", telemetry_api::GROUP);
    let text = with_timeout(client.get_text(&path)).await?;
    Ok(serde_json::from_str(&text)?)
}

/// Lists the LocalVolumes. They are not watched, because their CRD does not exist while local storage is disabled.
pub async fn list_volumes(client: &Client) -> Result<Vec<Volume>, Error> {
    let mut params = ListParams { limit: 100, ..ListParams::default() };
    let mut volumes = Vec::new();
    while let Some(page) = ignore_not_found(client.list(LocalVolume::RESOURCE, None, &params)).await? {
        // Skip a LocalVolume that this release cannot parse, so that the readable volumes still raise their alerts.
        let readable = page.items.iter().filter_map(|object| client::nulls::from_value(object).ok());
        volumes.extend(readable.filter_map(volume));
        if page.continue_token.is_empty() {
            break;
        }
        params.continue_token = page.continue_token;
    }
    Ok(volumes)
}

/// Lists the claims that have the backup label, with any value.
pub async fn list_labeled_claims(client: &Client) -> Result<Vec<LabeledClaim>, Error> {
    let mut params = ListParams { label_selector: BACKUP_LABEL.to_owned(), limit: 100, ..ListParams::default() };
    let mut claims = Vec::new();
    loop {
        let page = with_timeout(client.list(PERSISTENTVOLUMECLAIMS, None, &params)).await?;
        for object in &page.items {
            claims.extend(labeled_claim(client::nulls::from_value(object)?));
        }
        if page.continue_token.is_empty() {
            return Ok(claims);
        }
        params.continue_token = page.continue_token;
    }
}

/// Returns `None` for a claim that has no data yet, or is being deleted.
fn labeled_claim(claim: PersistentVolumeClaim) -> Option<LabeledClaim> {
    let PersistentVolumeClaim { metadata, status } = claim;
    if status.phase == "Pending" || metadata.is_terminating() {
        return None;
    }
    let value = metadata.label(BACKUP_LABEL)?.to_owned();
    Some(LabeledClaim { namespace: metadata.namespace, name: metadata.name, value })
}

/// Extracts the alert rules' input. Returns `None` for a volume that is still being created, is being deleted, or has
/// no claim. An alert names the claim, which may be in order with another volume.
fn volume(object: LocalVolume) -> Option<Volume> {
    let is_lost = object.is_lost();
    let LocalVolume { metadata, spec, status } = object;
    // The control plane sets `spec.erase` to make the node erase the data of a deleted volume.
    if spec.erase || spec.released || metadata.is_terminating() {
        return None;
    }
    let created = status.created?;
    let last_backup = status.backup.last.map(|last| last.time);
    Some(Volume {
        namespace: spec.claim_ref.namespace,
        claim: spec.claim_ref.name,
        node: spec.node_name,
        is_lost,
        backup_failure: status.backup.failure.map(|failure| failure.chars().take(MAX_QUOTED_CHARS).collect()),
        // Only a volume with scheduled backups can be overdue for one, so other volumes get no time.
        last_backup_or_creation: if spec.scheduled_backups {
            last_backup.or_else(|| created.parse().ok())
        } else {
            None
        },
    })
}

/// Returns the object on which an alert's Events are recorded, with the UID by which `kubectl describe` finds them. An
/// alert about the whole cluster is recorded on the Node `leader`.
pub async fn subject(client: &Client, alert: &Alert, leader: &str) -> Value {
    let label = |name: &str| alert.labels.get(name).map(String::as_str);
    let object = |kind: &str, namespace: &str, name: &str, uid: &str| {
        let metadata = json!({"namespace": namespace, "name": name, "uid": uid});
        json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
    };
    match (label("namespace"), label("pod"), label("persistentvolumeclaim")) {
        (Some(namespace), Some(pod), _) => object("Pod", namespace, pod, label("uid").unwrap_or_default()),
        (Some(namespace), _, Some(name)) => {
            let claim = with_timeout(Api::<PersistentVolumeClaim>::new(client).get(namespace, name)).await;
            object("PersistentVolumeClaim", namespace, name, &claim.ok().flatten().unwrap_or_default().metadata.uid)
        }
        _ => {
            // As in the kubelet's Events, the name of a Node also serves as its UID.
            let node = label("node").unwrap_or(leader);
            object("Node", "", node, node)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use storage_api::Spec;

    #[test]
    fn all_fields_exist() {
        controller_testing::schemas::assert_fields_exist::<ConfigMap>();
        controller_testing::schemas::assert_fields_exist::<PersistentVolumeClaim>();
    }

    #[test]
    fn only_a_claim_with_data_needs_backups() {
        for (phase, expected) in [("Pending", false), ("Bound", true), ("Lost", true)] {
            let metadata = json!({"namespace": "shop", "name": "data", "labels": {BACKUP_LABEL: "true"}});
            let claim = json!({"metadata": metadata, "status": {"phase": phase}});
            assert_eq!(labeled_claim(client::nulls::from_value(&claim).unwrap()).is_some(), expected);
        }
    }

    #[test]
    fn a_volume_reports_its_last_backup_time_or_else_its_creation_time() {
        const CREATED: &str = "2026-01-01T00:00:00Z";
        let scheduled = Spec { scheduled_backups: true, ..Spec::default() };
        // The name of a backup ends in its time.
        let backup = json!({"last": "n/shop/data/v/20260202T000000Z"});
        let lost = json!({"reason": "Lost", "message": ""});
        // `expected` is `None` for a volume that is skipped, and otherwise `(is_lost, last_backup_or_creation)`.
        for (spec, status, expected) in [
            (&scheduled, json!({}), None),
            (&Spec { erase: true, ..Spec::default() }, json!({"created": CREATED}), None),
            (&Spec { released: true, ..Spec::default() }, json!({"created": CREATED, "problem": lost}), None),
            (&Spec::default(), json!({"created": CREATED, "problem": lost}), Some((true, None))),
            (&scheduled, json!({"created": CREATED}), Some((false, Some(CREATED)))),
            (&scheduled, json!({"created": CREATED, "backup": backup}), Some((false, Some("2026-02-02T00:00:00Z")))),
        ] {
            let object = LocalVolume {
                spec: spec.clone(),
                status: serde_json::from_value(status.clone()).unwrap(),
                ..LocalVolume::default()
            };
            let got = volume(object).map(|volume| (volume.is_lost, volume.last_backup_or_creation));
            assert_eq!(got, expected.map(|(lost, time)| (lost, time.map(|time| time.parse().unwrap()))), "{status}");
        }
    }
}
