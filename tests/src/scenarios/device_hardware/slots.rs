//! GPUs and disks: their nodes in pods, and a disk that comes and goes.

use anyhow::{Context as _, Result, ensure};
use device_api::Kind;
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

pub fn system_disk(pair: &Context) -> Result<()> {
    let node = worker(pair);
    wait_for_allocatable(pair, node, "disk", 1)?;
    let is_system = |device: &device_api::Device| device.kind == Kind::Nvme && device.address != SPARE_DISK;
    let system = devices(pair, node)?.into_iter().find(|status| is_system(&status.device)).context("no system disk")?;
    ensure!(system.device.used_by_machine.is_some() && system.replicas == 0, "it is offered: {system:?}");
    let slices = pair.kubectl("get resourceslices -o jsonpath={.items[*].spec.devices[*].name}")?;
    contains(&slices, &device(pair, node, SPARE_DISK)?.device.name)?;
    ensure!(!slices.contains(&system.device.name), "a ResourceSlice has it: {slices}");
    Ok(())
}

pub fn hot_plug(pair: &Context) -> Result<()> {
    let (node, (slot, address)) = (worker(pair), NEW_DISK);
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
    until(pair, "the pod's Event", || {
        let events = pair.kubectl("get events --field-selector involvedObject.name=disks,reason=DeviceUnhealthy")?;
        contains(&events, &disk.name)
    })?;
    ensure!(device(pair, node, address)?.device.problem.is_some(), "the disk that has gone is listed as healthy");
    remove_pods(pair)?;
    until(pair, "the end of the disk's listing", || {
        ensure!(devices(pair, node)?.iter().all(|status| status.device.address != address), "it is listed");
        Ok(())
    })
}
