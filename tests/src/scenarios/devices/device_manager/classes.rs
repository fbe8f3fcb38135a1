//! Changes of `machine.devices` on a running machine.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{CLASS, GPUS, RESOURCE, expect_description, expect_pending, index_of, statuses};
use crate::support::device_lab::{Lab, Request, SLICES, name_of, pod};

/// A device that two classes select is offered by neither, and the others by the one that selects them.
pub fn conflict(lab: &Lab<'_>) -> Result<()> {
    let address = GPUS[3].1;
    let far = json!({"name": "far", "selector": "kind == 'gpu' && numaNode == 1"});
    lab.configure(&json!({"classes": [far, {"name": "last", "selector": format!("address == '{address}'")}]}))?;
    lab.expect_event(&lab.context.node().name, "DeviceClassConflict", &[&name_of(address), "far, last"])?;
    expect_description(lab, address, &["Withheld: more than one device class selects it: far, last"])?;
    for (class, resource, count) in [("far", "corten.dev/far", 2), ("last", "corten.dev/last", 0), (CLASS, RESOURCE, 1)]
    {
        lab.expect_offer(class, resource, count)?;
    }
    lab.configure(&json!({"classes": null}))?;
    lab.expect_offer("far", "corten.dev/far", 0)
}

/// The kubelet keeps separate books for each resource, so it would give away a device in use under its new name.
pub fn change_in_use(lab: &Lab<'_>) -> Result<()> {
    let class = "renamed";
    let resource = "corten.dev/renamed";
    let claimant = lab.start("claimant", Request::Claim("first"))?;
    let single = lab.start("single", Request::Resource(RESOURCE, 1))?;
    let selector = "driver == 'amdgpu' && vendor == '1002' && device == '740f' && class == '0380'";
    lab.configure(&json!({"classes": [{"name": class, "selector": selector}]}))?;
    lab.expect_offer(class, resource, 2)?;
    for holder in [&claimant, &single] {
        expect_description(lab, GPUS[index_of(&holder.units())?].1, &["Class: amd-gpu", "Allocated to:"])?;
    }
    let rest = lab.start("rest", Request::Resource(resource, 2))?.units();
    ensure!(claimant.units().iter().chain(&single.units()).all(|unit| !rest.contains(unit)), "{rest:?} were in use");
    lab.create(&pod("one-more", Request::Resource(resource, 1)))?;
    expect_pending(lab, "one-more", "Insufficient corten.dev/renamed")?;
    lab.delete_pods()?;
    lab.expect_offer(class, resource, GPUS.len())?;
    lab.expect_offer(CLASS, RESOURCE, 0)?;
    lab.configure(&json!({"classes": null}))?;
    lab.expect_offer(class, resource, 0)
}

/// Nothing is offered any more, so that another plugin can take over. The devices are still listed.
pub fn disabled(lab: &Lab<'_>) -> Result<()> {
    lab.configure(&json!({"disabled": true}))?;
    lab.expect_offer(CLASS, RESOURCE, 0)?;
    ensure!(lab.list(SLICES)?.is_empty(), "slices are left");
    let listed = statuses(lab)?;
    let is_listed = |address| listed.iter().any(|status| status.device.address == address);
    ensure!(is_listed(GPUS[0].1) && listed.iter().all(|status| status.device_class.is_none()), "{listed:?}");
    lab.configure(&json!({"disabled": null}))
}
