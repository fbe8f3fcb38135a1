//! Snapshots of the store (Corten's etcd). `cortenctl store snapshot` saves one to a local file, and `store backup` to
//! the destinations of the scheduled snapshots. `store backups` lists those destinations' snapshots, and `store fetch`
//! downloads one.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;

use anyhow::{Context as _, ensure};
use futures_util::{Stream, TryStreamExt as _};
use machine_api::v1::{Data, StoreBackup, StoreBackupsRequest, StoreBackupsResponse, StoreRequest, VersionRequest};
use sha2::{Digest as _, Sha256};
use tonic::Streaming;

use crate::commands::create_secret;
use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::output::{Output, printable};
use crate::progress::Progress;
use crate::{Global, labels, listing};

pub(super) async fn take(file: &Path, global: &Global) -> anyhow::Result<()> {
    save(connect::control_plane(global).await?.store_snapshot(StoreRequest {}).await?.into_inner(), file).await
}

/// Has one control plane node save a snapshot in each of its destinations.
pub(super) async fn back_up(global: &Global) -> anyhow::Result<()> {
    let mut client = connect::control_plane(global).await?;
    let host = client.version(VersionRequest {}).await?.into_inner().hostname;
    let response = client.store_back_up(StoreRequest {}).await?.into_inner();
    for StoreBackup { name, place, .. } in &response.saved {
        println!("{}", printable(&format!("{host}: saved {name} in {place}")));
    }
    let failures = response.failures.join("; ");
    ensure!(failures.is_empty(), "{}", printable(&format!("{host} cannot save a snapshot in {failures}")));
    Ok(())
}

/// Lists the scheduled snapshots, and the `set-aside` backups: the previous data of a store, which a restore has kept.
pub(super) async fn list(output: Output, global: &Global) -> anyhow::Result<()> {
    let work = async |_: &str, mut client: Client| {
        let found = backups(&mut client).await?;
        let row = |kind: &str, backup: StoreBackup| vec![backup.name, kind.to_owned(), backup.time, backup.place];
        let snapshots = found.snapshots.into_iter().map(|backup| row("snapshot", backup));
        Ok(snapshots.chain(found.set_aside.into_iter().map(|backup| row("set-aside", backup))).collect())
    };
    listing::show(
        output,
        &["NAME", "KIND", "TIME", "PLACE"],
        Machines::of_control_plane(global)?.run_concurrently(work).await,
    )
}

/// Downloads the scheduled snapshot `name`, or by default the newest one.
pub(super) async fn fetch(name: Option<&str>, file: Option<PathBuf>, global: &Global) -> anyhow::Result<()> {
    let mut client = connect::control_plane(global).await?;
    let host = client.version(VersionRequest {}).await?.into_inner().hostname;
    let snapshots = backups(&mut client).await?.snapshots;
    let name = name.or(snapshots.last().map(|newest| newest.name.as_str()));
    let name = name.with_context(|| format!("{host} has no scheduled snapshot: see cortenctl health"))?;
    let backup = snapshots.iter().find(|backup| backup.name == name);
    let backup = backup.with_context(|| format!("{host} has no snapshot {name}: see cortenctl store backups"))?;
    // The name comes from the machine, which must not be able to choose an arbitrary local path.
    let default_file = if name.ends_with(".snapshot") { Path::new(name).file_name().map(PathBuf::from) } else { None };
    let file = file.or(default_file).context("name a file with --output")?;
    eprintln!(
        "{}",
        printable(&format!(
            "fetching the snapshot of {} from {host}: {}",
            labels::with_age(&backup.time),
            backup.place
        ))
    );
    save(client.store_fetch(backup.clone()).await?.into_inner(), &file).await
}

/// Lists a machine's scheduled snapshots and the data that restores have set aside. Warns if the list is incomplete.
async fn backups(client: &mut Client) -> anyhow::Result<StoreBackupsResponse> {
    let found = client.store_backups(StoreBackupsRequest::default()).await?.into_inner();
    for failure in &found.failures {
        eprintln!("cortenctl: cannot list {}", printable(failure));
    }
    Ok(found)
}

/// Downloads to a temporary name, and renames the file only once it is complete and its checksum matches.
async fn save(chunks: Streaming<Data>, file: &Path) -> anyhow::Result<()> {
    ensure!(!file.exists(), "{} already exists", file.display());
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    let chunks = chunks.map_ok(|chunk| chunk.bytes).err_into();
    let saved = download(chunks, part.as_ref()).await.and_then(|()| Ok(std::fs::rename(&part, file)?));
    if saved.is_err() {
        let _ = std::fs::remove_file(&part);
    }
    saved.with_context(|| file.display().to_string())?;
    println!("{}", file.display());
    Ok(())
}

/// Writes a snapshot to a file that only its owner can read, and fails unless its checksum matches.
pub(crate) async fn download(chunks: impl Stream<Item = anyhow::Result<Vec<u8>>>, file: &Path) -> anyhow::Result<()> {
    let mut chunks = pin!(chunks);
    let mut out = create_secret(file)?;
    let progress = Progress::transfer("receiving the snapshot", None);
    let mut digest = Sha256::new();
    // A snapshot ends with the SHA-256 of all preceding bytes. The last 32 bytes received so far may be that checksum,
    // so they stay in `trailer` and are not hashed.
    let mut trailer = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        out.write_all(&chunk)?;
        progress.advance(chunk.len());
        trailer.extend(chunk);
        digest.update(trailer.drain(..trailer.len().saturating_sub(Sha256::output_size())));
    }
    ensure!(trailer == digest.finalize()[..], "the snapshot is damaged: it does not match its checksum");
    Ok(out.sync_all()?)
}
