//! store snapshot, store backups and store fetch.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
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

pub(super) async fn list(output: Output, global: &Global) -> anyhow::Result<()> {
    let work = async |_: &str, mut client: Client| {
        let found = backups(&mut client).await?;
        let row = |kind: &str, one: StoreBackup| vec![one.name, kind.to_owned(), one.time, one.place];
        let snapshots = found.snapshots.into_iter().map(|one| row("snapshot", one));
        Ok(snapshots.chain(found.set_aside.into_iter().map(|one| row("set-aside", one))).collect())
    };
    listing::show(output, &["NAME", "KIND", "TIME", "PLACE"], Machines::of_control_plane(global)?.together(work).await)
}

pub(super) async fn fetch(name: Option<&str>, file: Option<PathBuf>, global: &Global) -> anyhow::Result<()> {
    let mut client = connect::control_plane(global).await?;
    let host = client.version(VersionRequest {}).await?.into_inner().hostname;
    let snapshots = backups(&mut client).await?.snapshots;
    let name = name.or(snapshots.last().map(|newest| newest.name.as_str()));
    let name = name.with_context(|| format!("{host} has no scheduled snapshot: see cortenctl health"))?;
    let backup = snapshots.iter().find(|backup| backup.name == name);
    let backup = backup.with_context(|| format!("{host} has no snapshot {name}: see cortenctl store backups"))?;
    // A machine must not choose just any path on this computer.
    let own_name = Path::new(name).file_name().filter(|_| name.ends_with(".snapshot")).map(PathBuf::from);
    let file = file.or(own_name).context("name a file with --output")?;
    eprintln!(
        "{}",
        printable(&format!("fetching the snapshot of {} from {host}: {}", labels::dated(&backup.time), backup.place))
    );
    save(client.store_fetch(backup.clone()).await?.into_inner(), &file).await
}

async fn backups(client: &mut Client) -> anyhow::Result<StoreBackupsResponse> {
    let found = client.store_backups(StoreBackupsRequest::default()).await?.into_inner();
    for failure in &found.failures {
        eprintln!("cortenctl: cannot list {}", printable(failure));
    }
    Ok(found)
}

/// Gives the file its name only once it is complete and intact.
async fn save(chunks: Streaming<Data>, file: &Path) -> anyhow::Result<()> {
    ensure!(!file.exists(), "{} already exists", file.display());
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    let saved = download(chunks, part.as_ref()).await.and_then(|()| Ok(std::fs::rename(&part, file)?));
    saved.inspect_err(|_| drop(std::fs::remove_file(&part))).with_context(|| file.display().to_string())?;
    println!("{}", file.display());
    Ok(())
}

async fn download(mut chunks: Streaming<Data>, file: &Path) -> anyhow::Result<()> {
    let mut out = create_secret(file)?;
    let progress = Progress::transfer("receiving the snapshot", None);
    let mut digest = Sha256::new();
    // A snapshot ends with the digest of the rest.
    let mut trailer = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        out.write_all(&chunk.bytes)?;
        progress.advance(chunk.bytes.len());
        trailer.extend(chunk.bytes);
        digest.update(trailer.drain(..trailer.len().saturating_sub(Sha256::output_size())));
    }
    ensure!(trailer == digest.finalize()[..], "the snapshot is damaged: it does not match its checksum");
    Ok(out.sync_all()?)
}
