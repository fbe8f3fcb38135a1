//! Devices of a made machine on their way from boot to pods, as extended resources and by claims.
//!
//! Each step starts and ends with four free GPUs, no pods and no configured class.

mod classes;
mod faults;
mod health;
mod nvidia;
mod offers;
mod orphans;
mod race;
pub mod upstream;

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use device_api::DeviceStatus;
use device_inventory::fixture::{Gpu, Tree};

use crate::context::Context;
use crate::support::device_lab::{Lab, name_of, with_lab};

const CLASS: &str = "amd-gpu";
const RESOURCE: &str = "amd.com/gpu";
/// The bridges above each GPU, its address and its NUMA node. The two in the middle share a switch.
const GPUS: [(&str, &str, u8); 4] = [
    ("0000:00:01.0", "0000:01:00.0", 0),
    ("0000:80:01.0/0000:81:00.0/0000:82:00.0", "0000:83:00.0", 1),
    ("0000:80:01.0/0000:81:00.0/0000:82:01.0", "0000:84:00.0", 1),
    ("0000:80:02.0", "0000:88:00.0", 1),
];
const WITHOUT_DRIVER: &str = "0000:02:00.0";
const DISK: &str = "0000:03:00.0";

type Step = fn(&mut Lab<'_>) -> Result<()>;

const STEPS: &[(&str, Step)] = &[
    ("offers without configuration", |lab| offers::by_default(lab)),
    ("drivers that go", |lab| orphans::leave(lab)),
    ("a GPU in each way", |lab| offers::both_ways(lab)),
    ("a GPU by the name of its class", |lab| offers::by_class(lab)),
    ("claims that lose their GPU", |lab| race::lost_by_claim(lab)),
    ("a slow link", |lab| offers::slow_link(lab)),
    ("an accelerator", |lab| offers::accelerator(lab)),
    ("hot plug", |lab| health::hot_plug(lab)),
    ("allocated devices that go", |lab| health::removal_in_use(lab)),
    ("two classes for one device", |lab| classes::conflict(lab)),
    ("a class changed under use", |lab| classes::change_in_use(lab)),
    ("NVIDIA's driver as a layer", |lab| nvidia::run(lab)),
    ("the slices of drivers that have gone", |lab| orphans::expect_wiped(lab)),
    ("kills", |lab| faults::kills(lab)),
    ("a power cut", faults::power_cut),
    ("switched off", |lab| classes::disabled(lab)),
];

pub fn run(context: &Context) -> Result<()> {
    let equip = |_: &Context, tree: &Tree| {
        add_gpus(tree)?;
        tree.add_pci(WITHOUT_DRIVER, "10de:20b0", 0x03_02_00, None)?;
        Ok(tree.add_nvme(DISK, 0)?)
    };
    with_lab("e2edevices", context.artifacts.clone(), equip, |lab| {
        for (name, step) in STEPS {
            let start = Instant::now();
            step(lab).and_then(|()| clear(lab)).context(*name)?;
            println!("  {name}: {:.1} s", start.elapsed().as_secs_f64());
        }
        Ok(())
    })
}

fn add_gpus(tree: &Tree) -> std::io::Result<()> {
    (0..GPUS.len()).try_for_each(|index| add_gpu(tree, index))
}

fn add_gpu(tree: &Tree, index: usize) -> std::io::Result<()> {
    let (bridges, address, numa_node) = GPUS[index];
    tree.add_gpu(&format!("{bridges}/{address}"), Gpu::Amd, u32::try_from(index).unwrap_or_default())?;
    tree.set(address, "numa_node", &numa_node.to_string())
}

/// Finds the only unit of a pod among the [`GPUS`].
fn index_of(units: &[String]) -> Result<usize> {
    let index = GPUS.iter().position(|(_, address, _)| units == [name_of(address)]);
    index.with_context(|| format!("{units:?} is not one of the GPUs"))
}

/// Deletes all pods. Everything must then become free.
fn clear(lab: &Lab<'_>) -> Result<()> {
    lab.delete_pods()?;
    lab.expect_offer(CLASS, RESOURCE, GPUS.len())?;
    lab.until("devices without allocations", || {
        let held: Vec<_> = statuses(lab)?.into_iter().filter(|status| !status.allocations.is_empty()).collect();
        ensure!(held.is_empty(), "{held:?}");
        Ok(())
    })
}

fn statuses(lab: &Lab<'_>) -> Result<Vec<DeviceStatus>> {
    Ok(serde_json::from_str(&lab.context.cortenctl(&["get", "devices", "-o", "json"])?)?)
}

/// Waits until `cortenctl describe device` has all of these texts, with runs of spaces taken as one.
fn expect_description(lab: &Lab<'_>, address: &str, texts: &[&str]) -> Result<()> {
    lab.until(&format!("the description of {address}"), || {
        let described = lab.context.cortenctl(&["describe", "device", address])?;
        let words = described.split_whitespace().collect::<Vec<_>>().join(" ");
        let missing: Vec<_> = texts.iter().filter(|text| !words.contains(**text)).collect();
        ensure!(missing.is_empty(), "{missing:?} is not in\n{described}");
        Ok(())
    })
}

/// Waits until the scheduler has found no place for a pod, for this reason.
fn expect_pending(lab: &Lab<'_>, pod: &str, reason: &str) -> Result<()> {
    lab.expect_event(pod, "FailedScheduling", &[reason])
}
