//! Driver layers: fetches the layers in `machine.layers`, mounts them, and loads their kernel modules. A layer is a
//! signed squashfs image with optional drivers, firmware or programs.
//!
//! No layer is unmounted before the machine shuts down, since modules and pods may be using it. If a layer's source
//! changes, the new image is only fetched, and is mounted at the next boot. Until the new source has provided an image
//! for a kernel, the last image for that kernel is used as a fallback. [`store`] keeps the images, and [`plan`] makes
//! the decisions.

mod crio;
mod mount;
mod plan;
mod runtimes;
mod storage;
mod store;
mod victoria_metrics;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use daemon::Failure;
use daemon::backoff::Backoff;
use futures_util::future::join_all;
use machine_api::v1::{self, LayerState};
use machine_config::{Config, ContainerRuntime, Layer};
use release::{LayerManifest, Release};
use tokio::sync::watch;

use crate::config::{LiveProblems, Subscription};
use crate::host::blocking::{DATA_DISK, SYSTEM};
use crate::machine::{Machine, Paths};
use crate::subsystems::kernel;
use crate::upgrade;
use crate::upgrade::record::Record;
use crate::upgrade::source::{self, Download};
pub(crate) use plan::sentence;
use store::Store;

pub(crate) const NAME: &str = "layers";
/// How long `apply-config` waits for the first attempt to set up each layer. That is enough to report an error, but not
/// to finish a long download.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the boot waits for the stored layers to be set up. Any that remain after this time are left to [`run`].
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
const RETRIES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(120));

/// Maps a layer's name to the error of the last attempt to set it up, or to `None` if that attempt succeeded.
type Attempts = watch::Sender<BTreeMap<String, Option<String>>>;

/// The layers that an upgrade would lose, with the reasons.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Missing(String);

/// Mounts the stored layers. This needs no network, so a layer can hold the driver of the machine's NIC.
pub(crate) async fn at_boot(machine: &Machine, config: &Config) {
    remove_unused_images(machine, config).await;
    let layers = &config.machine.settings.layers;
    if layers.is_empty() {
        return;
    }
    // Layers are set up one at a time, so that drivers load in the same order at every boot.
    let all = async {
        let may_fetch = false;
        for layer in layers {
            converge(machine, config, layer, may_fetch).await;
        }
    };
    let _ = tokio::time::timeout(BOOT_TIMEOUT, all).await;
    let states: Vec<_> = list(machine, config).await.iter().map(|report| (report.state(), sentence(report))).collect();
    let detail = states.iter().map(|(_, sentence)| sentence.as_str()).collect::<Vec<_>>().join("; ");
    if states.iter().any(|(state, _)| *state == LayerState::Failed) {
        machine.stages.failed(NAME, detail);
    } else {
        machine.stages.done(NAME, detail);
    }
}

/// Fetches what is missing, retries what has failed, and follows later configurations.
pub(crate) async fn run(machine: Arc<Machine>, mut updates: Subscription) {
    loop {
        let config = updates.begin();
        let layers = &config.machine.settings.layers;
        machine
            .reports
            .layers
            .send_modify(|reports| reports.retain(|name, _| layers.iter().any(|layer| layer.name == *name)));
        let attempts = Attempts::new(BTreeMap::new());
        let problems = LiveProblems::new(None);
        let all = async {
            join_all(layers.iter().map(|layer| converge_with_retry(&machine, &config, layer, &attempts))).await;
            std::future::pending().await
        };
        tokio::select! {
            // Report the problems as the subsystem's status, and start over when the configuration changes.
            () = updates.report_until(&problems, |new| *new != *config) => {}
            () = all => {}
            never = publish_problems(&attempts, &config, &problems) => match never {},
        }
    }
}

/// Copies the problems from `attempts` to `problems`, starting once all layers have had an attempt or
/// [`ATTEMPT_TIMEOUT`] has expired.
async fn publish_problems(attempts: &Attempts, config: &Config, problems: &LiveProblems) -> ! {
    let count = config.machine.settings.layers.len();
    let mut changes = attempts.subscribe();
    let first = async { changes.wait_for(|all| all.len() == count).await.map(drop) };
    let _ = tokio::time::timeout(ATTEMPT_TIMEOUT, first).await;
    loop {
        let mut lines: Vec<String> = changes.borrow_and_update().values().flatten().cloned().collect();
        lines.extend(victoria_metrics::missing_layer(config));
        problems.send_replace(Some(lines));
        let _ = changes.changed().await;
    }
}

async fn converge_with_retry(machine: &Machine, config: &Config, layer: &Layer, attempts: &Attempts) {
    let mut backoff = RETRIES;
    loop {
        let may_fetch = true;
        let is_done = converge(machine, config, layer, may_fetch).await;
        let report = machine.reports.layers.borrow().get(&layer.name).cloned();
        let problem = match &report {
            Some(report) if !is_done || report.state() == LayerState::Failed => {
                Some(format!("layer {}", sentence(report)))
            }
            _ => None,
        };
        attempts.send_modify(|all| {
            all.insert(layer.name.clone(), problem);
        });
        if is_done {
            return;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Fetches, mounts and activates a layer, and reports its state. Returns false if fetching or mounting has failed and
/// should be retried.
async fn converge(machine: &Machine, config: &Config, layer: &Layer, may_fetch: bool) -> bool {
    let provided = provide(machine, config, layer, may_fetch).await.map_err(|error| daemon::chain(&*error));
    // Without an image from the configured source, try the image from an earlier source.
    let has_fallback = !matches!(provided, Ok(Some(_))) && mount_fallback(machine, config, layer).await;
    let mounted = {
        let name = layer.name.clone();
        SYSTEM.run_with(&machine.paths, move |paths| mount::manifest(paths, &name)).await
    };
    let activated = if mounted.is_some() { activate(machine, config, layer).await } else { Ok(()) };
    let driver_error = activated.err().map(|error| error.to_string());
    let stored = provided.as_ref().map(Option::as_ref).map_err(String::as_str);
    let report = plan::report(layer, stored, mounted.as_ref(), driver_error.as_deref(), has_fallback);
    let mut earlier = None;
    machine.reports.layers.send_modify(|reports| earlier = reports.insert(layer.name.clone(), report.clone()));
    if earlier.as_ref() != Some(&report) {
        let message = format!("layer {}", sentence(&report));
        if report.state() == LayerState::Failed {
            machine.console_warn(&message);
        } else {
            machine.console_info(&message);
        }
    }
    provided.is_ok()
}

/// Puts a mounted layer to use.
async fn activate(machine: &Machine, config: &Config, layer: &Layer) -> Result<(), Failure> {
    runtimes::restart_containerd_if_needed(machine, &layer.name).await?;
    if layer.name == ContainerRuntime::CRIO_LAYER {
        crio::start_if_failed(machine).await?;
    }
    if layer.name == victoria_metrics::NAME {
        victoria_metrics::start(machine, config).await?;
    }
    // A machine that shares its kernel, as in a container, must not load modules.
    if !machine.owns_kernel {
        return Ok(());
    }
    let root = mount::mount_point(&machine.paths, &layer.name);
    kernel::load_layer(machine, config, &layer.name, &root).await?;
    if layer.name == storage::NAME { storage::prepare(machine, &root).await } else { Ok(()) }
}

/// Ensures that the layer's image is stored, and mounts it unless a layer of that name is already mounted. Returns the
/// stored image's manifest, or `None` if there is no image and `may_fetch` is false.
async fn provide(
    machine: &Machine,
    config: &Config,
    layer: &Layer,
    may_fetch: bool,
) -> Result<Option<LayerManifest>, Failure> {
    let system = upgrade::release(machine)?;
    let stored = match find(machine, config, layer, &system).await {
        // A stored image that cannot be read or verified is fetched again, like a missing one.
        Ok(None) | Err(_) if may_fetch => Some(fetch(machine, config, layer, &system).await?),
        found => found?,
    };
    let Some(stored) = stored else { return Ok(None) };
    let paths = machine.paths.clone();
    let manifest = stored.manifest.clone();
    tokio::task::spawn_blocking(move || mount::ensure_mounted(&paths, &stored)).await??;
    Ok(Some(manifest))
}

/// Looks for the layer's stored image for `system`.
async fn find(
    machine: &Machine,
    config: &Config,
    layer: &Layer,
    system: &Release,
) -> Result<Option<store::Stored>, store::Error> {
    let store = Store::of(&machine.paths, layer);
    let system = system.clone();
    let keys = config.machine.settings.upgrade_keys.clone();
    DATA_DISK.run(move || store.find(&system, &keys)).await
}

/// Mounts the image from an earlier source, unless a layer of that name is already mounted. Returns false if there is
/// no usable image.
async fn mount_fallback(machine: &Machine, config: &Config, layer: &Layer) -> bool {
    let Ok(system) = upgrade::release(machine) else { return false };
    let paths = machine.paths.clone();
    let store = Store::of(&paths, layer);
    let keys = config.machine.settings.upgrade_keys.clone();
    let Some(stored) = DATA_DISK.run(move || store.fallback_image(&system, &keys)).await else { return false };
    let mounting = tokio::task::spawn_blocking(move || mount::ensure_mounted(&paths, &stored));
    let Ok(mounted) = mounting.await else { return false };
    if let Err(error) = &mounted {
        tracing::warn!("layer {}: cannot mount its earlier image: {error}", layer.name);
    }
    mounted.is_ok()
}

/// Downloads and stores the layer's image for `system`.
async fn fetch(machine: &Machine, config: &Config, layer: &Layer, system: &Release) -> Result<store::Stored, Failure> {
    let (signed, manifest, download) = open(machine, config, layer, system).await?;
    let store = Store::of(&machine.paths, layer);
    let kernel = system.kernel.clone();
    Ok(tokio::task::spawn_blocking(move || store.add(&kernel, &signed, manifest, download)).await??)
}

/// Begins the download if the source has a manifest that is trusted and fits `system`. Returns the manifest's signed
/// text, the parsed manifest, and the download.
async fn open(
    machine: &Machine,
    config: &Config,
    layer: &Layer,
    system: &Release,
) -> Result<(String, LayerManifest, Download), Failure> {
    let address = plan::address(layer, &system.kernel);
    let opened = async {
        let (signed, download) = match address.strip_prefix("oci://") {
            Some(reference) => source::from_registry(machine, reference).await?,
            None => source::from_url(machine, &address).await?,
        };
        let manifest: LayerManifest = release_signing::verify(&signed, &config.machine.settings.upgrade_keys)?;
        manifest.layer.fits(&layer.name, system)?;
        Ok::<_, Failure>((signed, manifest, download))
    };
    opened.await.map_err(|error| format!("{address}: {}", daemon::chain(&*error)).into())
}

/// Stores every layer for `next`, the release to which the machine will upgrade. A dry run only checks that the layers
/// could be fetched.
///
/// # Errors
/// Names each layer that cannot be fetched or verified. The others are stored.
pub(crate) async fn prepare(machine: &Machine, config: &Config, next: &Release, dry_run: bool) -> Result<(), Missing> {
    let mut missing = Vec::new();
    for layer in absent(machine, config, next).await {
        let outcome = if dry_run {
            open(machine, config, layer, next).await.map(drop)
        } else {
            fetch(machine, config, layer, next).await.map(drop)
        };
        let name = &layer.name;
        if let Err(error) = outcome {
            missing.push(format!("layer {name}: {}", daemon::chain(&*error)));
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(Missing(format!("layers are missing for the kernel {:?}: {}", next.kernel, missing.join("; "))))
}

/// Downloads and stores the images of the layers whose source differs between `old` and `new`. The download cannot wait
/// until the next boot, which mounts these images, because the machine may need a layer to reach the network at all.
pub(crate) async fn prefetch(machine: &Machine, old: &Config, new: &Config, dry_run: bool) -> Result<(), Missing> {
    let mut replacing = new.clone();
    let is_replaced = |layer: &Layer, other: &Layer| other.name == layer.name && other.source != layer.source;
    let earlier = &old.machine.settings.layers;
    replacing.machine.settings.layers.retain(|layer| earlier.iter().any(|other| is_replaced(layer, other)));
    if replacing.machine.settings.layers.is_empty() {
        return Ok(());
    }
    let system = upgrade::release(machine).map_err(|error| Missing(error.to_string()))?;
    prepare(machine, &replacing, &system, dry_run).await
}

/// Lists the layers that have no stored image from their source for `system`.
pub(crate) async fn absent<'a>(machine: &Machine, config: &'a Config, system: &Release) -> Vec<&'a Layer> {
    let mut absent = Vec::new();
    for layer in &config.machine.settings.layers {
        if !matches!(find(machine, config, layer, system).await, Ok(Some(_))) {
            absent.push(layer);
        }
    }
    absent
}

/// Removes the images that neither the running system nor the system in the other A/B slot would mount.
pub(crate) async fn remove_unused_images(machine: &Machine, config: &Config) {
    let Ok(running) = upgrade::release(machine) else { return };
    let settings = config.machine.settings.clone();
    let remove = move |paths: &Paths| {
        if !store::exists(paths) {
            return;
        }
        let slots = Record::load(paths).slots.into_values().map(|image| image.release);
        let systems: Vec<Release> = slots.chain([running]).collect();
        if let Err(error) = store::remove_unused(paths, &settings.layers, &systems, &settings.upgrade_keys) {
            tracing::warn!("{error}");
        }
    };
    DATA_DISK.run_with(&machine.paths, remove).await;
}

/// Describes the configured layers, followed by the layers that are no longer configured but still mounted.
pub(crate) async fn list(machine: &Machine, config: &Config) -> Vec<v1::Layer> {
    let mounted = SYSTEM.run_with(&machine.paths, mount::all).await;
    let reports = machine.reports.layers.borrow().clone();
    let layers = &config.machine.settings.layers;
    let current = |layer: &Layer| {
        let report = reports.get(&layer.name).filter(|report| report.source == layer.source).cloned();
        // A layer that has had no attempt yet is described as neither stored nor mounted.
        let has_fallback = false;
        report.unwrap_or_else(|| plan::report(layer, Ok(None), None, None, has_fallback))
    };
    let removed = mounted.into_iter().filter(|manifest| layers.iter().all(|l| l.name != manifest.layer.name));
    layers.iter().map(current).chain(removed.map(|manifest| plan::removed(&manifest))).collect()
}
