//! Creates a DeviceClass for each class under which a node offers devices, since nodes may not create them.
//!
//! An existing one is never changed or deleted: its administrator may have edited it, and claims may refer to it.

mod plan;

use std::collections::BTreeSet;
use std::time::Duration;

use apimachinery::meta;
use client::{Client, ListParams, Resource};
use controller::{Change, Changes, Informer, InformerParams};
use daemon::backoff::Backoff;
use device_api::DRIVER;
use tracing::{info, warn};

const SLICES: Resource = Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false);
const CLASSES: Resource = Resource::new("resource.k8s.io", "v1", "deviceclasses", "DeviceClass", false);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Creates the missing DeviceClasses on every change. Only waits while the API server does not serve them.
pub async fn run(client: &Client) {
    let field_selector = format!("spec.driver={DRIVER}");
    let params = InformerParams { field_selector, trim: Some(plan::trim_slice), ..InformerParams::default() };
    let slices = Informer::start(client.clone(), SLICES, params);
    let params = InformerParams { trim: Some(plan::keep_identity), ..InformerParams::default() };
    let classes = Informer::start(client.clone(), CLASSES, params);
    classes.synced().await;
    let mut slice_changes = slices.subscribe();
    let mut class_changes = classes.subscribe();
    let mut retry = RETRY;
    let mut was_full = false;
    loop {
        // Coalesce a burst of changes into one pass.
        while slice_changes.try_recv().is_ok() || class_changes.try_recv().is_ok() {}
        let offered = plan::offered(&slices.list());
        let known = classes.list();
        let cached = plan::plan(&offered, known.iter().map(|class| meta::name(class)));
        if cached.is_full && !was_full {
            warn!("nodes offer devices under more classes than the {} that get a DeviceClass", plan::MAX_CLASSES);
        }
        was_full = cached.is_full;
        let succeeded = cached.create.is_empty() || create_missing(client, &offered).await;
        tokio::select! {
            () = wait_for_class_change(&mut slice_changes) => {}
            change = class_changes.recv() => if change.is_none() { return },
            () = retry.wait_after(succeeded) => {}
        }
    }
}

/// Waits for a change that may offer another class. Most change only the health or the use of a device.
async fn wait_for_class_change(changes: &mut Changes) {
    while let Some(Change::Applied { old: Some(old), new }) = changes.recv().await
        && old["spec"] == new["spec"]
    {}
}

/// Returns false if it must be retried.
async fn create_missing(client: &Client, offered: &BTreeSet<String>) -> bool {
    // The cache may lack what the last pass has created, which would let a node get past the limit.
    let existing = match client.list(CLASSES, None, &ListParams::default()).await {
        Ok(list) => list.items,
        Err(error) => {
            warn!(%error, "failed to list DeviceClasses");
            return false;
        }
    };
    let mut succeeded = true;
    for class in plan::plan(offered, existing.iter().map(meta::name)).create {
        match client.create(CLASSES, None, &plan::device_class(class)).await {
            Ok(_) => info!(class, "created DeviceClass"),
            Err(error) if error.is_already_exists() => {}
            Err(error) => {
                warn!(class, %error, "failed to create DeviceClass");
                succeeded = false;
            }
        }
    }
    succeeded
}
