//! GPUs, disks and USB devices: their nodes in pods, and devices that come and go.

use anyhow::{Context as _, Result, ensure};
use device_api::{Device, Kind};
use qemu::drivers::Qemu;
use qemu::hardware::Expansion;

use super::{Ask, contains, create_pod, device, devices, exec, has_only_nodes_of, remove_pods, until};
use super::{wait_for_allocatable, wait_for_pods, worker};
use crate::context::Context;

const GPU: &str = "0000:02:00.0";
const SPARE_DISK: &str = "0000:04:00.0";
/// An empty slot, and the address of what is plugged into it.
const NEW_DISK: (usize, &str) = (3, "0000:05:00.0");

/// Only the GPU with a render node is offered.
pub fn gpu(pair: &Context) -> Result<()> {
    let pods = [("by-resource", pair.node(), Ask::Resource(1)), ("by-claim", worker(pair), Ask::Claim)];
    for (name, node, ask) in pods {
        wait_for_allocatable(pair, node, "gpu", 1)?;
        create_pod(pair, name, node, "gpu", ask)?;
    }
    wait_for_pods(pair)?;
    for (name, node, _) in pods {
        exec(pair, name, &["stat", "/dev/dri/renderD128"])?;
        has_only_nodes_of(pair, name, node, GPU)?;
    }
    remove_pods(pair)
}

/// QEMU has no device for these drivers and takes long to load them, so this only looks into the image.
pub fn gpu_drivers(pair: &Context) -> Result<()> {
    let root = &pair.artifacts.image.root_folder;
    let read = |name: &str| std::fs::read_to_string(root.join("usr/lib/modules/corten").join(name));
    let modules = read("modules.dep")?;
    let aliases = read("modules.alias")?;
    for driver in ["amdgpu", "i915", "xe"] {
        let mut files = modules.lines().filter_map(|line| line.split(':').next());
        ensure!(files.any(|file| file.contains(&format!("/{driver}.ko"))), "the image has no module {driver}");
        let is_alias = |line: &str| line.starts_with("alias pci:") && line.ends_with(&format!(" {driver}"));
        ensure!(aliases.lines().any(is_alias), "no PCI device would load {driver}");
        let firmware = root.join("usr/lib/firmware").join(driver);
        ensure!(firmware.read_dir().is_ok_and(|mut files| files.next().is_some()), "no firmware for {driver}");
    }
    Ok(())
}

pub fn system_disk(pair: &Context) -> Result<()> {
    let node = worker(pair);
    wait_for_allocatable(pair, node, "disk", 1)?;
    let is_system = |device: &Device| device.kind == Kind::Nvme && device.address != SPARE_DISK;
    let system = devices(pair, node)?.into_iter().find(|status| is_system(&status.device)).context("no system disk")?;
    ensure!(system.device.used_by_machine.is_some() && system.replicas == 0, "it is offered: {system:?}");
    let slices = pair.kubectl("get resourceslices -o jsonpath={.items[*].spec.devices[*].name}")?;
    contains(&slices, &device(pair, node, SPARE_DISK)?.device.name)?;
    ensure!(!slices.contains(&system.device.name), "a ResourceSlice has it: {slices}");
    Ok(())
}

pub fn hot_plug(pair: &Context) -> Result<()> {
    let node = worker(pair);
    let (slot, address) = NEW_DISK;
    Qemu::plug(&pair.cluster, node, slot, Expansion::Nvme)?;
    wait_for_allocatable(pair, node, "disk", 2)?;
    create_pod(pair, "disks", node, "disk", Ask::Resource(2))?;
    wait_for_pods(pair)?;
    let disk = device(pair, node, address)?.device;
    let block = disk.nodes.iter().find(|node| node.is_block).with_context(|| format!("no block device: {disk:?}"))?;
    exec(pair, "disks", &["stat", &block.path])?;
    exec(pair, "disks", &["write", &block.path, "data"])?;
    Qemu::unplug(&pair.cluster, node, slot)?;
    wait_for_allocatable(pair, node, "disk", 1)?;
    has_lost(pair, "disks", &disk)
}

pub fn usb(pair: &Context) -> Result<()> {
    let node = worker(pair);
    let model = "usb-tablet";
    Qemu::plug_usb(&pair.cluster, node, model)?;
    wait_for_allocatable(pair, node, "tablet", 1)?;
    create_pod(pair, "tablet", node, "tablet", Ask::Resource(1))?;
    wait_for_pods(pair)?;
    let found = devices(pair, node)?.into_iter().find(|status| status.device.product_name.contains("Tablet"));
    let tablet = found.context("no tablet")?.device;
    let file = tablet.nodes.iter().find(|file| file.path.starts_with("/dev/bus/usb/"));
    let file = file.with_context(|| format!("no node on the bus: {tablet:?}"))?;
    exec(pair, "tablet", &["stat", &file.path])?;
    exec(pair, "tablet", &["write", &file.path, ""])?;
    Qemu::unplug_usb(&pair.cluster, node, model)?;
    wait_for_allocatable(pair, node, "tablet", 0)?;
    has_lost(pair, "tablet", &tablet)
}

/// Checks that the pod is told of its unplugged device, which is listed as unhealthy until the pod is removed.
fn has_lost(pair: &Context, pod: &str, lost: &Device) -> Result<()> {
    let node = worker(pair);
    let address = lost.address.as_str();
    until(pair, "the pod's Event", || {
        let selector = format!("involvedObject.name={pod},reason=DeviceUnhealthy");
        contains(&pair.kubectl(&format!("get events --field-selector {selector}"))?, &lost.name)
    })?;
    ensure!(device(pair, node, address)?.device.problem.is_some(), "the device that has gone is listed as healthy");
    remove_pods(pair)?;
    until(pair, "the end of the device's listing", || {
        ensure!(devices(pair, node)?.iter().all(|status| status.device.address != address), "it is listed");
        Ok(())
    })
}
