//! `cortenctl store restore` replaces the data of the store (Corten's etcd) by a snapshot. The machine sets the old
//! data aside, and `cortenctl store undo-restore` brings it back.
//!
//! A snapshot is a tar archive followed by its SHA-256. The archive's first entry is a *label*, which names the
//! cluster that the snapshot was taken from.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use machine_api::v1::{Data, GetConfigRequest, StoreBackup, StoreBackupsRequest};
use machine_config::{ClusterIdentity, Document, Label};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;

use super::changed_volumes;
use crate::connect::Client;
use crate::machines::Machines;
use crate::progress::Progress;
use crate::{Global, confirm, labels};

/// How much of a snapshot is searched for its label.
pub(crate) const HEAD_BYTES: u64 = 64 << 10;
const TAR_BLOCK_BYTES: u64 = 512;
const SHA256_BYTES: u64 = 32;
/// How many chunks are read ahead of the upload.
const READ_AHEAD_CHUNKS: usize = 4;
const REVOCATIONS: &str =
    "bootstrap tokens, ServiceAccounts and RBAC bindings that were deleted since then come back: delete them again";

pub(super) async fn from_snapshot(file: &Path, force: bool, global: &Global) -> anyhow::Result<()> {
    let name = || file.display().to_string();
    // The file may be a pipe, which cannot be read twice, so `head` keeps the first bytes for the upload.
    let mut source = tokio::fs::File::open(file).await.with_context(name)?;
    let mut head = Vec::new();
    (&mut source).take(HEAD_BYTES).read_to_end(&mut head).await.with_context(name)?;
    let is_archive = tar::Archive::new(head.as_slice()).entries()?.next().is_some_and(|first| first.is_ok());
    ensure!(is_archive, "{} is not a snapshot, or is a snapshot of etcd, whose format differs", name());
    let size = match source.metadata().await {
        Ok(metadata) if metadata.is_file() => Some(metadata.len()),
        _ => None,
    };
    // A snapshot is an archive of whole blocks, followed by its SHA-256.
    let lacks_checksum = size.is_some_and(|size| size % TAR_BLOCK_BYTES != SHA256_BYTES);
    ensure!(!lacks_checksum, "{} ends without a checksum: it is truncated, or not a snapshot", name());
    let label = label_of(&head);
    eprintln!("{}", labels::describe(file, label.as_ref()));

    let (machine, mut client) = Machines::of_control_plane(global)?.identify_single().await?;
    let config = Document::read("config", &client.get_config(GetConfigRequest {}).await?.into_inner().running)?;
    ensure!(config.tree()["machine"]["type"] != "worker", "{machine} has no store: name a control plane node");
    let cluster = config.cluster_identity().context("the machine's configuration names no cluster")?;
    if let Some(mismatch) = label.as_ref().and_then(|label| mismatch(&label.cluster, &cluster)) {
        ensure!(force, "{}: {mismatch} (--force restores it anyway)", name());
        eprintln!("cortenctl: {}: {mismatch}", name());
    }
    match &label {
        Some(label) => changed_volumes::print(&label.created, global).await,
        None => eprintln!("cortenctl: the snapshot has no time, so changes of volumes since then cannot be shown"),
    }
    eprintln!("cortenctl: {REVOCATIONS}");
    confirm::ask_in_cluster(global, &action(&machine, &format!("those in {}", name())))?;
    println!("{}", send(client, head.as_slice().chain(source), size, ExistingStore::Replace).await?);
    Ok(())
}

pub(super) async fn undo(name: Option<&str>, global: &Global) -> anyhow::Result<()> {
    let (machine, mut client) = Machines::of_control_plane(global)?.identify_single().await?;
    let set_aside = client.store_backups(StoreBackupsRequest { set_aside_only: true }).await?.into_inner().set_aside;
    let backup = choose(&set_aside, name).with_context(|| machine.clone())?;
    changed_volumes::print(&backup.time, global).await;
    eprintln!("cortenctl: {REVOCATIONS}");
    confirm::ask_in_cluster(global, &action(&machine, &format!("those of {}", labels::with_age(&backup.time))))?;
    println!("{}", client.store_undo_restore(backup.clone()).await?.into_inner().message);
    Ok(())
}

/// Describes a restore for the confirmation prompt. `objects` says where the restored objects come from. To *found* a
/// store is to start a new one with `machine` as its only member.
fn action(machine: &str, objects: &str) -> String {
    format!(
        "replace all objects with {objects}, stop the pods that are not among them, and start a new store on {machine}"
    )
}

/// Reads the label from the first bytes of a snapshot.
pub(crate) fn label_of(head: &[u8]) -> Option<Label> {
    let mut archive = tar::Archive::new(head);
    let mut entries = archive.entries().ok()?;
    let first = entries.next()?.ok()?;
    if *first.path_bytes() != *Label::ENTRY.as_bytes() {
        return None;
    }
    Label::find(&std::io::read_to_string(first).ok()?)
}

/// Returns the reason why a snapshot does not fit this cluster, if there is one.
pub(crate) fn mismatch(snapshot: &ClusterIdentity, cluster: &ClusterIdentity) -> Option<String> {
    if !snapshot.is_same(cluster) {
        return Some(format!("it belongs to another cluster than {} (CA {})", cluster.name, cluster.authority));
    }
    if !snapshot.keys.is_empty() && !snapshot.shares_a_key_with(cluster) {
        return Some("the machine has none of its encryption keys, so its Secrets would be unreadable".to_owned());
    }
    None
}

/// Chooses the data to bring back: the data with this `name`, or by default the data from before the last restore.
///
/// An undo also sets the current data aside, under a name that starts with `undone-`. A second undo without a name is
/// rejected, because bringing that data back would redo the restore.
fn choose<'a>(set_aside: &'a [StoreBackup], name: Option<&str>) -> anyhow::Result<&'a StoreBackup> {
    const HINT: &str = "`cortenctl store backups` lists the data that can be named";
    match (name, set_aside.last()) {
        (Some(name), _) => set_aside
            .iter()
            .find(|backup| backup.name == name)
            .with_context(|| format!("no data was set aside as {name}; {HINT}")),
        (None, None) => bail!("no restore has set any data aside"),
        (None, Some(last)) if last.name.starts_with("undone-") => bail!("the last restore is undone already; {HINT}"),
        (None, Some(last)) => Ok(last),
    }
}

/// What a restore does on a machine that has a store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingStore {
    Replace,
    Keep,
}

/// Uploads a snapshot, and returns the machine's response message.
pub(crate) async fn send(
    mut client: Client,
    mut source: impl AsyncRead + Unpin,
    size: Option<u64>,
    existing: ExistingStore,
) -> anyhow::Result<String> {
    let progress = &Progress::transfer("sending the snapshot", size);
    let (sender, receiver) = mpsc::channel(READ_AHEAD_CHUNKS);
    let read_chunks = async move {
        loop {
            let mut bytes = vec![0; machine_api::CHUNK];
            let length = source.read(&mut bytes).await?;
            bytes.truncate(length);
            progress.advance(length);
            // A closed channel means that the RPC has failed; its error has the reason.
            if length == 0 || sender.send(Data { bytes }).await.is_err() {
                return Ok::<(), std::io::Error>(());
            }
        }
    };
    let mut request = tonic::Request::new(ReceiverStream::new(receiver));
    if existing == ExistingStore::Keep {
        request.metadata_mut().insert(machine_api::KEEP_EXISTING_STORE, MetadataValue::from_static("true"));
    }
    let (read_result, response) = tokio::join!(read_chunks, client.store_restore(request));
    let message = response?.into_inner().message;
    read_result?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_needs_its_cluster_and_one_of_its_keys() {
        let identity = |authority: &str, keys: &str| ClusterIdentity {
            name: "demo".to_owned(),
            authority: authority.to_owned(),
            keys: keys.chars().map(String::from).collect(),
        };
        // Each row has the snapshot's CA, its encryption keys (one letter each), and a part of the expected reason. The
        // cluster has the CA "own" and the keys b and c. After a CA rotation, a shared key identifies the cluster.
        // A snapshot that lists no keys needs only the same CA.
        for (authority, keys, part) in [
            ("own", "", None),
            ("rotated", "ab", None),
            ("own", "a", Some("unreadable")),
            ("other", "a", Some("another")),
        ] {
            let found = mismatch(&identity(authority, keys), &identity("own", "bc"));
            assert_eq!(found.is_some(), part.is_some(), "{authority} {keys}");
            assert!(found.unwrap_or_default().contains(part.unwrap_or_default()), "{authority} {keys}");
        }
    }
}
