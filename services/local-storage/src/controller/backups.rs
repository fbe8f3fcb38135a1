//! Tells the node of a volume what it needs to know for backups: whether to make them, which cluster and claim they
//! belong to, and which backups a restore still needs. All functions are pure.

use std::collections::BTreeMap;

use api_types::{Meta as _, Object as _};
use serde_json::{Value, json};
use storage_api::{BACKUP_LABEL, BackupId, ClaimTemplate, LocalVolume};

use super::indexes;
use super::kinds::{Claim, Namespace};
use super::plan::Plan;

/// The namespace whose UID identifies the cluster.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// Returns a merge patch for the spec of `local`. `claim` is the claim that is bound to the volume. A volume without
/// one keeps the template of its last claim.
pub fn spec_patch(plan: &mut Plan<'_>, local: &LocalVolume, claim: Option<&Claim>) -> Value {
    let in_use = backups_in_use(plan, local);
    let mut patch = json!({
        "scheduledBackups": claim.is_some_and(|claim| claim.metadata.label(BACKUP_LABEL) == Some("true")),
        "backupsInUse": if in_use.is_empty() { Value::Null } else { json!(in_use) },
    });
    // kube-system cannot be deleted, so its UID never changes. An untracked read, which the API server does not
    // confirm, is therefore enough.
    if let Some(namespace) = plan.untracked::<Namespace>().iter().find_map(|cache| cache.get("", SYSTEM_NAMESPACE)) {
        patch["clusterUid"] = namespace.uid().into();
    }
    if let Some(claim) = claim {
        let old = local.spec.claim_template.clone().unwrap_or_default();
        patch["claimTemplate"] = json!(claim.template);
        patch["claimTemplate"]["labels"] = map_patch(&old.labels, &claim.template.labels);
        patch["claimTemplate"]["annotations"] = map_patch(&old.annotations, &claim.template.annotations);
        if claim.is_template_truncated {
            let limit = ClaimTemplate::MAX_METADATA_BYTES;
            let message = format!("The labels and annotations exceed {limit} bytes; a restored PVC will lack some");
            plan.warn(claim.identity(), "MetadataTooLarge", message);
        }
    }
    patch
}

/// Returns the merge patch that turns `old` into `new`.
fn map_patch(old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Value {
    let mut patch = json!(new);
    for removed in old.keys().filter(|key| !new.contains_key(*key)) {
        patch[removed] = Value::Null;
    }
    patch
}

/// Lists the backups of `local` that an unbound claim or an unfinished volume is to be filled from.
fn backups_in_use(plan: &mut Plan<'_>, local: &LocalVolume) -> Vec<BackupId> {
    let namespace = &local.spec.claim_ref.namespace;
    let key = indexes::restores_from(namespace, local.name());
    let mut backups = Vec::new();
    // `by_index` discards the plan if any object of the kind cannot be deserialized. Count first, so that one
    // unreadable object does not block the reconciliation of volumes from which nothing is being restored.
    if plan.count_by_index::<Claim>(&key) > 0 {
        for claim in plan.by_index::<Claim>(namespace, &key) {
            backups.extend(indexes::backup_awaited_by_claim(&claim));
        }
    }
    if plan.count_by_index::<LocalVolume>(&key) > 0 {
        for volume in plan.by_index::<LocalVolume>("", &key) {
            backups.extend(indexes::backup_awaited_by_data(volume.as_ref()).cloned());
        }
    }
    backups.sort_by_cached_key(ToString::to_string);
    backups.dedup();
    backups
}
