//! Copies the shipped and the imported images from containerd to CRI-O, on a machine whose pods CRI-O runs.
//!
//! The CRI can only pull. So `registry/imported.rs` offers the images on loopback, and CRI-O's configuration names that
//! registry as the first mirror of their repositories. The same configuration pins them. containerd keeps the
//! originals, from which they are exported to other machines, and copied again if CRI-O's storage is lost.
//!
//! No kubelet collects containerd's garbage on such a machine, so this module removes its other images, and the pods
//! that it ran before the machine changed to CRI-O.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cri_api::v1::{
    ImageSpec, ListImagesRequest, ListPodSandboxRequest, PullImageRequest, RemovePodSandboxRequest,
    StopPodSandboxRequest, VersionRequest,
};
use daemon::Outcome;
use daemon::backoff::Backoff;
use init_api::{Reply, Request, State};
use machine_config::Config;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::name::Reference;
use super::registry::ADDRESS;
use super::store::{Store, failed};
use super::{ImportError, SPACE_FACTOR, room_for_image, shipped};
use crate::crio;
use crate::host::files;
use crate::machine::Machine;
use crate::machine::events::Kind;

const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(60));
/// CRI-O does not report the end of a reload, so a copy is checked and repeated this often, over about half a minute.
const COPY_ATTEMPTS: u32 = 8;
/// CRI-O listens before it has restored its pods, and answers only afterwards.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Keeps CRI-O supplied with images. Returns at once if the machine does not use CRI-O.
pub(crate) async fn run(machine: Arc<Machine>, config: watch::Receiver<Arc<Config>>) {
    if !crio::is_selected(&machine.paths) {
        return;
    }
    tokio::join!(follow(&machine, config), remove_pods_of_containerd(&machine));
}

/// Converges at the start, and after each change of the catalog or the configuration.
async fn follow(machine: &Machine, mut config: watch::Receiver<Arc<Config>>) {
    let mut catalog = machine.images.catalog.subscribe();
    let mut backoff = RETRY;
    loop {
        catalog.mark_unchanged();
        let registries = config.borrow_and_update().machine.settings.registries.clone();
        machine.images.offer.send_modify(|offer| offer.registries = registries);
        let outcome = converge(machine).await;
        machine.images.offer.send_modify(|offer| offer.problem = outcome.as_ref().err().map(ToString::to_string));
        match &outcome {
            Ok(()) => backoff.reset(),
            Err(error) => tracing::info!("images for CRI-O: {error}"),
        }
        tokio::select! {
            Ok(()) = catalog.changed() => {}
            Ok(()) = config.changed() => {}
            () = sleep(backoff.next_delay()), if outcome.is_err() => {}
            else => return,
        }
    }
}

async fn converge(machine: &Machine) -> Result<(), ImportError> {
    let no_others = BTreeSet::new();
    {
        // CRI-O finds these files if it starts later, as it does once its layer has been fetched.
        let _guard = machine.images.changes.lock().await;
        offer(machine, &no_others).await?;
    }
    daemon::fs::wait_until_exists(&crio::cri_socket(&machine.paths)).await?;
    let _guard = machine.images.changes.lock().await;
    let pinned = offer(machine, &no_others).await?;
    reload(machine).await?;
    // An image that CRI-O refuses must not hold up the others.
    let mut outcome = Ok(());
    for name in &pinned {
        let is_pinned = true;
        let copied = copy(machine, name, is_pinned).await;
        if let Err(error @ ImportError::Runtime { .. }) = &copied {
            machine.events.record(Kind::Warning, &error.to_string());
        }
        outcome = outcome.and(copied);
    }
    outcome.and(remove_unpinned_from_containerd(machine).await)
}

/// Copies an image that has just been imported under `names`. The caller must hold the lock `Images::changes`.
pub(super) async fn adopt(machine: &Machine, names: &BTreeSet<String>) -> Result<(), ImportError> {
    let pinned = offer(machine, names).await?;
    let copied = async {
        reload(machine).await?;
        for name in names {
            copy(machine, name, pinned.contains(name)).await?;
        }
        Ok::<_, ImportError>(())
    };
    let outcome = copied.await;
    // An image that is not to be kept was in containerd only for this copy.
    if !names.is_subset(&pinned) {
        offer(machine, &BTreeSet::new()).await?;
        reload(machine).await?;
        remove_unpinned_from_containerd(machine).await?;
    }
    outcome
}

/// Offers the shipped images, those of the catalog, and `others`. Returns the names of the first two kinds, which are
/// pinned. The caller must hold the lock `Images::changes`.
async fn offer(machine: &Machine, others: &BTreeSet<String>) -> Result<BTreeSet<String>, ImportError> {
    let mut pinned = shipped::names(machine).await?;
    let catalog = machine.images.catalog.borrow().images.clone();
    pinned.extend(catalog.into_iter().filter(|(_, entry)| !entry.digest.is_empty()).map(|(name, _)| name));
    let names = &pinned | others;
    let repositories = names.iter().filter_map(|name| Some(Reference::parse(name).ok()?.repository)).collect();
    machine.images.offer.send_modify(|offer| offer.names = names);
    let entries = crio::import_files(&machine.images.offer.borrow().registries, ADDRESS, &repositories, &pinned);
    files::write_all(&machine.paths, &entries)?;
    Ok(pinned)
}

/// Has CRI-O read its files again.
async fn reload(machine: &Machine) -> Result<(), ImportError> {
    let signal = async {
        // Until CRI-O answers, it has no handler for the signal, which would end it.
        let mut runtime = cri_api::Runtime::connect(crio::cri_socket(&machine.paths)).runtime;
        timeout(START_TIMEOUT, runtime.version(VersionRequest::default())).await??;
        let Reply::Services(services) = machine.init.call(Request::ServiceList).await? else {
            return Err("unexpected reply from init to ServiceList".into());
        };
        let state = services.into_iter().find(|service| service.name == crio::SERVICE).map(|service| service.state);
        let Some(State::Running { pid, .. }) = state else { return Err("it is stopping".into()) };
        Outcome::Ok(kill(Pid::from_raw(pid.try_into()?), Signal::SIGHUP)?)
    };
    signal.await.map_err(|error| failed("CRI-O is not running", Status::unavailable(error.to_string())))
}

/// Has CRI-O pull an offered image, unless it has that image under this name already.
async fn copy(machine: &Machine, name: &str, is_pinned: bool) -> Result<(), ImportError> {
    let original = Store::connect(&machine.paths.containerd()).find(name).await?;
    let original = original.ok_or_else(|| ImportError::NotFound(name.to_owned()))?;
    let socket = crio::cri_socket(&machine.paths);
    let mut store = Store::connect(&socket);
    let mut images = cri_api::Runtime::connect(&socket).images;
    let mut last_error = Status::deadline_exceeded("it does not list the image as it was imported");
    let mut backoff = RETRY;
    for _ in 0..COPY_ATTEMPTS {
        let found = store.find(name).await?.filter(|found| is_same_id(&found.id, &original.id));
        if found.as_ref().is_some_and(|found| found.pinned || !is_pinned) {
            return Ok(());
        }
        sleep(backoff.next_delay()).await;
        if found.is_none() {
            // No quota keeps CRI-O from filling the disk.
            if room_for_image(machine).await? < original.size {
                let needed = ImportError::NoSpace(original.size.saturating_mul(SPACE_FACTOR));
                last_error = Status::resource_exhausted(needed.to_string());
                break;
            }
            let image = Some(ImageSpec { image: name.to_owned(), ..ImageSpec::default() });
            let mut request = tonic::Request::new(PullImageRequest { image, ..PullImageRequest::default() });
            request.set_timeout(PULL_TIMEOUT);
            if let Err(status) = images.pull_image(request).await {
                last_error = status;
            }
        }
    }
    Err(failed(&format!("CRI-O failed to take over {name}"), last_error))
}

/// An image's ID is the digest of its config, which CRI-O writes without the algorithm.
fn is_same_id(one: &str, other: &str) -> bool {
    one.trim_start_matches("sha256:") == other.trim_start_matches("sha256:")
}

/// Removes what pods, upgrades and layers have pulled into containerd, and the former versions of imported images. The
/// caller must hold the lock `Images::changes`.
async fn remove_unpinned_from_containerd(machine: &Machine) -> Result<(), ImportError> {
    // An upgrade or a layer is being downloaded. Its image goes the next time.
    let Ok(_guard) = machine.images.downloads.try_write() else { return Ok(()) };
    let socket = machine.paths.containerd();
    let listed = cri_api::Runtime::connect(&socket).images.list_images(ListImagesRequest::default()).await;
    let images = listed.map_err(|status| failed("failed to list its images", status))?.into_inner().images;
    for image in images.iter().filter(|image| !image.pinned) {
        Store::connect(&socket).remove(&image.id).await?;
    }
    Ok(())
}

/// Retries until it succeeds, because containerd cannot stop a pod until the pod network is configured.
async fn remove_pods_of_containerd(machine: &Machine) {
    let mut runtime = cri_api::Runtime::connect(machine.paths.containerd()).runtime;
    let mut backoff = RETRY;
    loop {
        let removed = async {
            for pod in runtime.list_pod_sandbox(ListPodSandboxRequest::default()).await?.into_inner().items {
                runtime.stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: pod.id.clone() }).await?;
                runtime.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: pod.id }).await?;
            }
            Ok::<_, Status>(())
        };
        let Err(status) = removed.await else { return };
        tracing::debug!("the former pods of containerd: {}", status.message());
        sleep(backoff.next_delay()).await;
    }
}
