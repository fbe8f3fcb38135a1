//! Replicates the imported images of the control-plane machines. Each control-plane machine has a catalog, which lists
//! the latest import or removal of every image name. The local machine streams these catalogs, fetches the images that
//! it lacks, and repeats the removals. So a machine that is new or was offline misses nothing.
//!
//! Images are never replicated from a worker, which could otherwise choose the code that runs on other machines.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use daemon::Failure;
use daemon::backoff::Backoff;
use futures_util::TryStreamExt as _;
use futures_util::future::{join, join_all};
use machine_api::v1::{CatalogEntry, ImageCatalogRequest, ImageExportRequest};
use machine_client::Client;
use tokio::time::sleep;

use super::catalog::{self, Step};
use super::{ImportError, Origin, SPACE_FACTOR, exclusively, remove};
use crate::identity::discovery;
use crate::machine::Machine;
use crate::machine::events::Kind;

const RECONNECT: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// The backoff after a failed fetch. It grows long, since each attempt may transfer gigabytes.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));

/// Catalog entries by image name.
type Entries = HashMap<String, CatalogEntry>;

/// Follows the catalogs of the hosts that `sources` returns.
pub(crate) async fn follow(machine: &Arc<Machine>, sources: impl Fn() -> BTreeSet<String>) {
    with_each_host(machine, sources, "following images", |host| subscribe(machine, host)).await;
}

/// Runs a `session` with each host that `sources` returns, and repeats it whenever it ends. `sources` is called again
/// whenever the API servers change.
pub(super) async fn with_each_host<F: Future<Output = Result<(), Failure>>>(
    machine: &Machine,
    sources: impl Fn() -> BTreeSet<String>,
    purpose: &str,
    session: impl Fn(String) -> F,
) {
    let mut api_servers = machine.membership.api_servers.subscribe();
    loop {
        let hosts = sources();
        let streams = join_all(hosts.iter().map(|host| repeat(host, purpose, &session)));
        let hosts_changed = async {
            while api_servers.changed().await.is_ok() {
                if sources() != hosts {
                    break;
                }
            }
        };
        tokio::select! {
            // Without hosts, `streams` finishes at once. `pending` keeps the loop from spinning in that case.
            _ = join(streams, std::future::pending::<()>()) => {}
            () = hosts_changed => {}
        }
    }
}

async fn repeat<F: Future<Output = Result<(), Failure>>>(host: &str, purpose: &str, session: &impl Fn(String) -> F) {
    let mut backoff = RECONNECT;
    loop {
        if let Err(error) = session(host.to_owned()).await {
            tracing::debug!("{purpose} at {host}: {}", daemon::chain(&*error));
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Applies each catalog that a host sends, and retries what fails. Returns when the stream ends.
async fn subscribe(machine: &Arc<Machine>, host: String) -> Result<(), Failure> {
    let mut client = discovery::connect(&machine.paths, &host).await?;
    let mut stream = client.image_catalog(ImageCatalogRequest {}).await?.into_inner();
    let mut theirs = stream.message().await?;
    let mut backoff = RETRY;
    while let Some(catalog) = &theirs {
        let problems = converge(machine, &mut client, &catalog.images).await;
        for problem in &problems {
            let text = format!("cannot replicate the images of {host}: {problem}");
            tracing::info!("{text}");
            machine.events.record(Kind::Warning, &text);
        }
        if problems.is_empty() {
            backoff.reset();
        }
        tokio::select! {
            next = stream.message() => theirs = next?,
            () = sleep(backoff.next_delay()), if !problems.is_empty() => {}
        }
    }
    Ok(())
}

/// Adopts all entries of `theirs` that are newer than this machine's. Returns a message for each failure.
async fn converge(machine: &Arc<Machine>, client: &mut Client, theirs: &Entries) -> Vec<String> {
    let _guard = machine.images.replicating.lock().await;
    // Wait for uploads in progress, since cortenctl may be sending the same images to this machine. Each upload holds a
    // receiver of the channel `uploads`, and `closed` returns once no receiver is left.
    machine.images.uploads.closed().await;
    let mut problems = Vec::new();
    // Removals come first, since they free disk space.
    if let Err(error) = exclusively(machine, adopt_without_transfer(machine.clone(), theirs.clone())).await {
        problems.push(error.to_string());
    }
    // Grouped by digest, so that an image with several names is fetched only once.
    let mut missing: BTreeMap<String, Entries> = BTreeMap::new();
    for (name, entry) in theirs {
        if catalog::step(&catalog::get(machine, name), entry) == Step::Fetch {
            missing.entry(entry.digest.clone()).or_default().insert(name.clone(), entry.clone());
        }
    }
    for (digest, entries) in missing {
        let names = Vec::from_iter(entries.keys().cloned()).join(", ");
        match fetch(machine, client, digest, entries).await {
            Ok(()) => tracing::info!("fetched {names} from the control plane"),
            Err(error) => problems.push(format!("{names}: {error}")),
        }
    }
    problems
}

/// Adopts the entries that need no transfer: removals, and new versions of unchanged images.
async fn adopt_without_transfer(machine: Arc<Machine>, theirs: Entries) -> Result<(), ImportError> {
    let mut new_versions = Entries::new();
    for (name, entry) in theirs {
        let own = catalog::get(&machine, &name);
        match catalog::step(&own, &entry) {
            Step::RecordVersion => {
                // The image stays as it is, and only its version advances.
                new_versions.insert(name, CatalogEntry { version: entry.version, ..own });
            }
            Step::Remove => {
                remove::remove_name(&machine, &name).await?;
                catalog::record(&machine, [(name, entry)].into()).await?;
            }
            Step::Fetch | Step::Ignore => {}
        }
    }
    Ok(catalog::record(&machine, new_versions).await?)
}

/// Transfers an image once, and imports it under each of its names.
async fn fetch(
    machine: &Arc<Machine>,
    client: &mut Client,
    digest: String,
    entries: Entries,
) -> Result<(), ImportError> {
    let size = entries.values().map(|entry| entry.size_bytes).max().unwrap_or_default();
    if size > super::room_for_image(machine).await? {
        return Err(ImportError::NoSpace(size.saturating_mul(SPACE_FACTOR)));
    }
    let chunks = client.image_export(ImageExportRequest { digest }).await.map_err(Box::new)?.into_inner();
    let file = super::spool(machine, chunks.map_ok(|data| data.bytes)).await?;
    for (name, entry) in entries {
        super::import(machine, file.clone(), name, Origin::ControlPlane { version: entry.version }).await?;
    }
    Ok(())
}
