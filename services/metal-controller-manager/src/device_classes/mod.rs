//! Creates a DeviceClass for each class of devices that a node offers in its ResourceSlices, so that a ResourceClaim
//! can request such a device. This is done on the control plane because nodes may not create DeviceClasses.
//!
//! An existing DeviceClass is never changed or deleted: an administrator may have edited it, and claims may refer to
//! it.

mod objects;
mod plan;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api_types::{Meta as _, Object as _};
use client::{Client, ListParams};
use controller::{Action, All, Change, Controller, Error, Informer};
use daemon::backoff::Backoff;
use device_api::DRIVER;
use tracing::{info, warn};

use self::objects::{DeviceClass, ResourceSlice};

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Creates the missing DeviceClasses until the future is dropped. It does nothing while the API server does not serve
/// `resource.k8s.io`.
pub async fn run(client: &Client) {
    let reconciler = Reconciler {
        client,
        slices: Informer::builder(client).fields(format!("spec.driver={DRIVER}")).trim(ResourceSlice::trim).start(),
        classes: Informer::builder(client).trim(DeviceClass::trim).start(),
        was_over_limit: AtomicBool::new(false),
    };
    Controller::singleton("device-classes")
        .triggered_by(&reconciler.classes)
        .watches_changes(&reconciler.slices, |change| if may_change_classes(change) { Some(All) } else { None })
        .backoff(RETRY)
        .run(|_| reconciler.reconcile())
        .await;
}

/// Returns false for most updates of a slice, which only change the health or the use of a device.
fn may_change_classes(change: &Change<ResourceSlice>) -> bool {
    change.old().is_none_or(|old| old.classes != change.object().classes)
}

struct Reconciler<'a> {
    client: &'a Client,
    slices: Informer<ResourceSlice>,
    classes: Informer<DeviceClass>,
    /// Keeps the warning about the limit from being repeated in each pass.
    was_over_limit: AtomicBool,
}

impl Reconciler<'_> {
    async fn reconcile(&self) -> Result<Action, Error> {
        let offered = plan::offered(&self.slices.list());
        let cached = self.classes.list();
        let plan = plan::plan(&offered, cached.iter().map(|class| class.name()));
        let was_over_limit = self.was_over_limit.swap(plan.is_over_limit, Ordering::Relaxed);
        if plan.is_over_limit && !was_over_limit {
            warn!("some device classes get no DeviceClass, because the limit of {} is reached", plan::MAX_CLASSES);
        }
        if !plan.create.is_empty() {
            self.create_missing(&offered).await?;
        }
        Ok(Action::AwaitChange)
    }

    /// Tries to create all missing classes, even if some fail, and returns the last error.
    async fn create_missing(&self, offered: &BTreeSet<String>) -> Result<(), client::Error> {
        // Plan again with a fresh list. The cache may lack the classes that the last pass has created, and trusting it
        // could create more than `MAX_CLASSES` DeviceClasses.
        let existing = self.client.list(DeviceClass::RESOURCE, None, &ListParams::default()).await?.items;
        let missing = plan::plan(offered, existing.iter().map(|class| class.name())).create;
        let mut result = Ok(());
        for class in missing {
            match self.client.create(DeviceClass::RESOURCE, None, &plan::device_class(class)).await {
                Ok(_) => info!(class, "created DeviceClass"),
                Err(error) if error.is_already_exists() => {}
                Err(error) => {
                    warn!(class, %error, "failed to create DeviceClass");
                    result = Err(error);
                }
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use controller_testing::{schemas, simulate};
    use device_api::{CLASS_ATTRIBUTE, device_class_name};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_fields_exist() {
        schemas::assert_fields_exist::<ResourceSlice>();
        schemas::assert_fields_exist::<DeviceClass>();
    }

    #[test]
    fn a_new_class_in_a_slice_gets_a_device_class_despite_api_faults() {
        simulate(0..5, async |cluster| {
            cluster.start_replicas(2, |client| async move { run(&client).await });
            cluster.create(ResourceSlice::RESOURCE, json!({"metadata": {"name": "s"}, "spec": {"driver": DRIVER}}));
            for class in ["gpu", "fpga"] {
                let devices = json!([{"name": "d", "attributes": {CLASS_ATTRIBUTE: {"string": class}}}]);
                cluster.patch(ResourceSlice::RESOURCE, "", "s", &json!({"spec": {"devices": devices}}));
                let name = device_class_name(class);
                cluster.wait_until("the class exists", || cluster.get::<DeviceClass>("", &name).is_some()).await;
            }
        });
    }
}
