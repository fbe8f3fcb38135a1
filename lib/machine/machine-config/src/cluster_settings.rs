//! The settings under `cluster`, in a form in which those of several machines can be compared.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::change::{CONTROL_PLANE_ONLY, covers, reason_to_ignore, with_defaults};
use crate::document::Document;
use crate::redact::redact;

/// Sections with the keys of the control plane. These are random, so a digest does not give them away.
const KEYS: [&str; 5] = [
    "cluster.ca.key",
    "cluster.etcd",
    "cluster.serviceAccount",
    "cluster.apiServer.encryptionConfiguration",
    "cluster.snapshots.recoveryKey",
];
/// Like [`KEYS`], on workers too. A machine with another one could not restore the backups of the others.
const BACKUP_KEYS: [&str; 2] =
    ["cluster.storage.backups.encryptionKey", "cluster.storage.backups.previousEncryptionKeys"];

/// Returns true for a path, such as `cluster.scheduler.config`, that workers do not use.
#[must_use]
pub fn is_for_control_planes(path: &str) -> bool {
    CONTROL_PLANE_ONLY.iter().chain(&KEYS).any(|field| covers(field, path))
}

impl Document {
    /// Returns the values by path. They include keys, but no password, which could be guessed from a digest.
    ///
    /// # Panics
    /// Possibly, if the document is not a valid configuration.
    #[must_use]
    pub fn cluster_settings(&self) -> BTreeMap<String, String> {
        let tree = with_defaults(self);
        let mut redacted = tree["cluster"].clone();
        redact(&mut redacted, false, &mut Vec::new());
        let mut keys = leaves("cluster", &tree["cluster"]);
        keys.retain(|(path, _)| BACKUP_KEYS.contains(&path.as_str()) || KEYS.iter().any(|field| covers(field, path)));
        let mut settings = BTreeMap::from_iter(leaves("cluster", &redacted));
        settings.extend(keys);
        let is_worker = tree["machine"]["type"] == "worker";
        let is_unused =
            |path: &str| reason_to_ignore(path, false).is_some() || (is_worker && is_for_control_planes(path));
        settings.retain(|path, _| !is_unused(path));
        // Even an empty section makes the machine part of a drill.
        if tree["cluster"]["drill"].is_object() {
            settings.insert("cluster.drill".to_owned(), true.to_string());
        }
        // Each machine has its own names for its cards.
        settings.remove("cluster.machines.netboot.link");
        settings
    }
}

fn leaves(path: &str, value: &Value) -> Vec<(String, String)> {
    let text = match value {
        Value::Object(fields) => {
            return fields.iter().flat_map(|(name, value)| leaves(&format!("{path}.{name}"), value)).collect();
        }
        Value::Null => return Vec::new(),
        Value::Array(items) if items.is_empty() => return Vec::new(),
        // The switches of services, such as `cluster.dns.disabled`, are false by default.
        Value::Bool(false) if is_switch(path) => return Vec::new(),
        Value::Bool(false) if path == "cluster.storage.backups.readOnly" => return Vec::new(),
        Value::Bool(true) if path == "cluster.storage.snapshotController" => return Vec::new(),
        Value::String(text) => text.clone(),
        other => {
            let mut sorted = other.clone();
            sorted.sort_all_objects();
            sorted.to_string()
        }
    };
    vec![(path.to_owned(), text)]
}

fn is_switch(path: &str) -> bool {
    let depth = if covers("cluster.telemetry", path) || covers("cluster.machines.netboot", path) { 4 } else { 3 };
    matches!(path.splitn(depth, '.').last(), Some("disabled" | "enabled" | "discovery"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::documents;

    #[test]
    fn only_settings_that_count_are_compared() {
        let documents = documents();
        let of = |text: &str, patch| Document::read("c", text).unwrap().patch("p", patch).unwrap().cluster_settings();
        let mut shared = of(&documents.controlplane, "cluster: {network: null, dns: {disabled: false}}");
        shared.retain(|path, _| !is_for_control_planes(path));
        assert_eq!(shared, of(&documents.worker, "cluster: {scheduler: {extraArgs: {v: 2}}}"));
        let own = of(&documents.controlplane, "cluster: {serviceAccount: {key: a}, snapshots: {password: b}}");
        assert_eq!(own["cluster.serviceAccount.key"], "a");
        assert_eq!(own["cluster.snapshots.password"], crate::REDACTED);
    }
}
