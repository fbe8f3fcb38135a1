//! Imports the container images that ship with the operating system, such as the pause image, into containerd at each
//! boot. They are pinned, so the kubelet never garbage-collects them, and they cannot be removed.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use daemon::backoff::Backoff;

use super::plan::Image;
use super::store::Store;
use super::{ImportError, read};
use crate::machine::Machine;

const DIRECTORY: &str = "/usr/share/corten/images";
/// The maximum number of retries after transient errors. With the backoff, the retries take about two minutes.
const RETRIES: u32 = 60;

fn archives(machine: &Machine) -> BTreeSet<PathBuf> {
    let Ok(entries) = std::fs::read_dir(machine.paths.at(DIRECTORY)) else { return BTreeSet::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "tar")).collect()
}

/// Lists the names of all shipped images.
pub(super) async fn names(machine: &Machine) -> Result<BTreeSet<String>, ImportError> {
    let mut names = BTreeSet::new();
    for path in archives(machine) {
        let (_, plan) = read(File::open(path)?.into(), String::new()).await?;
        names.extend(plan.images.iter().flat_map(Image::names));
    }
    Ok(names)
}

/// Imports all shipped images once containerd is up, and records the outcome as the boot stage `images`.
pub(crate) async fn import_shipped(machine: &Machine) {
    let archives = archives(machine);
    if archives.is_empty() {
        return;
    }
    let socket = machine.paths.containerd();
    if let Err(error) = daemon::fs::wait_until_exists(&socket).await {
        machine.stages.failed("images", error.to_string());
        return;
    }
    let mut names = Vec::new();
    for archive in archives {
        match import_with_retry(&socket, &archive).await {
            Ok(new) => names.extend(new),
            Err(error) => machine.stages.failed("images", format!("{}: {error}", archive.display())),
        }
    }
    machine.stages.done("images", names.join(" "));
}

/// Retries transient errors: containerd creates its socket before loading its plugins and sends no readiness event.
async fn import_with_retry(socket: &Path, archive: &Path) -> Result<Vec<String>, ImportError> {
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
    for _ in 0..RETRIES {
        match import(socket, archive).await {
            Err(error) if error.is_transient() => {
                tracing::debug!("{}: {error}", archive.display());
                tokio::time::sleep(backoff.next_delay()).await;
            }
            other => return other,
        }
    }
    import(socket, archive).await
}

async fn import(socket: &Path, path: &Path) -> Result<Vec<String>, ImportError> {
    let (archive, plan) = read(File::open(path)?.into(), String::new()).await?;
    for image in &plan.images {
        let pinned = image.names();
        Store::connect(socket).import(&archive, image, &pinned).await?;
    }
    Ok(plan.images.iter().flat_map(Image::names).collect())
}
