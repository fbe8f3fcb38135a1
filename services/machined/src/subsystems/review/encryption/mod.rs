//! Rejects changes of the API server's encryption at rest, or of its storage flags, after which the API server could
//! not read the stored objects. A key that is dropped from the configuration may have no other copy.
//!
//! A configuration lists keys for each resource. The first key encrypts new objects, and any listed key can decrypt.
//! The provider `identity`, which means no encryption, counts as a key. A key is *lost* if a change removes it.

mod keys;

use std::time::Duration;

use api_resources::registry::Registry;
use serde_json::Value;
use store_api::etcdserverpb::RangeRequest;
use store_api::etcdserverpb::kv_client::KvClient;
use tonic::Status;

use super::{CheckResult, refuse, refuse_trial};
use crate::config::apply::Proposal;
use crate::config::apply::plan::Action;
use crate::machine::Machine;
use crate::subsystems::membership::{self, peers};
use keys::Key;

const FIELD: &str = "cluster.apiServer.encryptionConfiguration";
/// Flags that select which data the API server reads, or with which keys.
const STORAGE_FLAGS: [&str; 3] = ["etcd-prefix", "etcd-servers", "encryption-provider-config"];
/// The number of objects to read per request. It is small, since each object can have a megabyte or two.
const PAGE: i64 = 16;
const STORE_CLIENT_PORT: u16 = 2379;
const SCAN_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a field of `cluster.apiServer` before and after the change.
fn field<'a>(proposal: &'a Proposal, name: &str) -> [&'a Value; 2] {
    [&proposal.old_tree, proposal.new.document.tree()].map(|tree| &tree["cluster"]["apiServer"][name])
}

/// Rejects changing the keys with `--mode try`. Such a change is reverted unless it is confirmed, and objects that were
/// written with a new key would then be unreadable.
pub(crate) fn not_on_trial(proposal: &Proposal) -> CheckResult {
    let [old, new] = field(proposal, "encryptionConfiguration");
    if old != new && proposal.action == Action::Try {
        return Err(refuse_trial(
            "a trial cannot change encryptionConfiguration: reverting it would leave objects unreadable",
        ));
    }
    Ok(Vec::new())
}

/// Rejects a change that drops a key which is still needed. To find out, this scans the store (Corten's etcd).
pub(crate) async fn check(machine: &Machine, proposal: &Proposal) -> CheckResult {
    let mut notes = Vec::new();
    // Nothing can be lost with a first configuration, or on a machine without a store.
    if proposal.old_tree.is_null() || !membership::has_store(machine).await {
        return Ok(notes);
    }
    let [old_flags, new_flags] = field(proposal, "extraArgs");
    if let Some(flag) = STORAGE_FLAGS.into_iter().find(|flag| old_flags[flag] != new_flags[flag]) {
        return Err(refuse(format!("cluster.apiServer.extraArgs.{flag}: a change would hide the stored objects")));
    }
    let [old, new] = field(proposal, "encryptionConfiguration");
    let mut loses_keys = false;
    // It is enough to check the resources that either configuration names. A resource that neither names is either
    // matched by a wildcard, which is checked here like a name, or is unencrypted in both configurations.
    for resource in [keys::resources(old), keys::resources(new)].concat() {
        let mut lost = keys::lost(old, new, resource);
        loses_keys |= !lost.is_empty();
        // `identity` has no secret that could be lost. The scan below finds the objects that still need it.
        lost.retain(|key| *key != Key::Identity);
        let old_keys = keys::of(old, resource);
        // The first of the old keys is the current encryption key. It is assumed to be in use, so its loss is rejected
        // without a scan.
        if let Some(key) = old_keys.first()
            && lost.contains(key)
        {
            let advice = "list it after the new key until they are rewritten";
            return Err(refuse(format!("{FIELD}: {resource} are encrypted with {key} and would be lost: {advice}")));
        }
        notes.extend(lost.iter().map(|key| format!("keep a copy of {key}: earlier snapshots need it")));
        // Warn if a key starts to encrypt in the same change that introduces it.
        if let Some(key) = keys::of(new, resource).first()
            && !old_keys.contains(key)
        {
            notes.push(format!("other control-plane machines cannot read new objects until they have {key} too"));
        }
    }
    if loses_keys {
        let root = old_flags["etcd-prefix"].as_str().unwrap_or("registry").trim_matches('/');
        let scanned = tokio::time::timeout(SCAN_TIMEOUT, first_unreadable(machine, root, old, new)).await;
        let scanned = scanned.unwrap_or_else(|_| Err(Status::deadline_exceeded("the store takes too long")));
        let unknown =
            |status: Status| refuse(format!("{FIELD}: cannot tell which keys are in use: {}", status.message()));
        if let Some(reason) = scanned.map_err(unknown)? {
            return Err(refuse(format!("{FIELD}: {reason}: keep it configured until all objects are rewritten")));
        }
    }
    // Several resources can produce the same note. Sorting lets `dedup` find the duplicates.
    notes.sort_unstable();
    notes.dedup();
    Ok(notes)
}

/// Searches the store for an object that only the `old` configuration can read, and describes the first such object.
/// `root` is the API server's `etcd-prefix` without its outer slashes. Resources that lose no key are skipped.
async fn first_unreadable(machine: &Machine, root: &str, old: &Value, new: &Value) -> Result<Option<String>, Status> {
    let channel = peers::connect(&machine.paths, "127.0.0.1", STORE_CLIENT_PORT).await?;
    let mut store = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let registry = Registry::with_beta(|_| true);
    let prefix = format!("/{root}/");
    let mut next = prefix.clone();
    loop {
        // `0` follows `/` in ASCII, so the range ends just after the last key below the prefix.
        let range_end = format!("/{root}0").into();
        let request = RangeRequest { key: next.clone().into(), range_end, limit: PAGE, ..RangeRequest::default() };
        let page = store.range(request).await?.into_inner();
        for object in &page.kvs {
            let path = String::from_utf8_lossy(&object.key);
            let path = path.strip_prefix(&prefix).unwrap_or_default();
            // Appending a NUL byte gives the smallest key after this one.
            next = format!("{prefix}{path}\0");
            let Some((directory, resource)) = resource_at(&registry, path) else { continue };
            let lost = keys::lost(old, new, &resource);
            if let Some(key) = lost.iter().find(|key| key.has_written(&object.value)) {
                return Ok(Some(format!("{path} still needs {key}")));
            }
            if lost.is_empty() {
                // This resource loses no key, so start the next page after its last object.
                next = format!("{prefix}{directory}0");
            }
        }
        if !page.more {
            return Ok(None);
        }
    }
}

/// Returns the key prefix under which an object's resource is stored, and that resource as `plural.group`.
fn resource_at(registry: &Registry, path: &str) -> Option<(String, String)> {
    let is_in = |directory: &str| path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'));
    if let Some(builtin) = registry.resources().iter().find(|resource| is_in(&resource.storage)) {
        return Some((builtin.storage.to_string(), format!("{}.{}", builtin.gvr.resource, builtin.storage_group)));
    }
    // Custom resources are stored under `GROUP/PLURAL/`, and their group always contains a dot.
    let (group, rest) = path.split_once('/').filter(|(group, _)| group.contains('.'))?;
    let (plural, _) = rest.split_once('/')?;
    Some((format!("{group}/{plural}"), format!("{plural}.{group}")))
}
