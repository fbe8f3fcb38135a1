//! The offers of a machine without configuration, and what pods get of them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, ensure};
use client::DeleteParams;
use client::resource::PODS;
use qemu::drivers::namespace::node_namespace;

use super::{CLASS, DISK, GPUS, RESOURCE, WITHOUT_DRIVER, expect_description, expect_pending, index_of, statuses};
use crate::scenarios::config::apply::contains;
use crate::support::device_lab::{CLASSES, Inside, Lab, Request, TIMEOUT, name_of, pod};

pub fn by_default(lab: &Lab<'_>) -> Result<()> {
    lab.expect_offer(CLASS, RESOURCE, GPUS.len())?;
    let capacity = lab.node()?["status"]["capacity"].take();
    let extended: Vec<_> = capacity.as_object().into_iter().flatten().filter(|(name, _)| name.contains('/')).collect();
    ensure!(extended.len() == 1 && capacity[RESOURCE] == "4", "the capacity is {capacity}");
    let published = lab.published(CLASS)?.remove(&name_of(GPUS[1].1)).unwrap_or_default();
    let attributes = &published["attributes"];
    ensure!(attributes["numaNode"]["int"] == 1 && attributes["driver"]["string"] == "amdgpu", "{published}");
    ensure!(published["capacity"]["memory"]["value"].is_string(), "{published}");
    lab.until("the DeviceClass", || lab.get(CLASSES, "amd-gpu.corten.dev"))?;
    lab.until("the Node's labels", || {
        let labels = lab.node()?["metadata"]["labels"].take();
        ensure!(labels["feature.node.kubernetes.io/pci-0380_1002.present"] == "true", "{labels}");
        Ok(())
    })?;
    listing(lab)?;
    expect_description(lab, GPUS[0].1, &["Resource: amd.com/gpu", "/dev/dri/renderD128 (226:128)", "41 °C", "90 W"])?;
    expect_description(lab, WITHOUT_DRIVER, &["Health: no driver", "machine.layers", "Class: none"])?;
    let gauges = [
        ("healthy", "1"),
        ("allocations", "0"),
        ("temperature_celsius", "41"),
        ("power_watts", "90"),
        ("utilization_ratio", "0.25"),
        ("memory_used_bytes", "1073741824"),
    ];
    expect_gauges(lab, GPUS[0].1, &gauges)
}

/// Checks the metrics of a GPU, given by their names without `corten_device_`.
pub fn expect_gauges(lab: &Lab<'_>, address: &str, gauges: &[(&str, &str)]) -> Result<()> {
    let page = metrics(lab)?;
    let gpu = format!(r#"{{class="{CLASS}",device="{}",kind="gpu"}}"#, name_of(address));
    gauges.iter().try_for_each(|(name, value)| contains(&page, &format!("corten_device_{name}{gpu} {value}\n")))
}

fn listing(lab: &Lab<'_>) -> Result<()> {
    let table = lab.context.cortenctl(&["get", "devices"])?;
    for (address, cells) in [
        (GPUS[0].1, &["Instinct MI210", "amdgpu", CLASS, "healthy"][..]),
        (WITHOUT_DRIVER, &["A100", "no driver"]),
        (DISK, &["nvme", "healthy"]),
    ] {
        let row = table.lines().find(|row| row.contains(&name_of(address))).unwrap_or_default();
        ensure!(cells.iter().all(|cell| row.contains(cell)), "{address} lacks one of {cells:?} in\n{table}");
    }
    Ok(())
}

fn metrics(lab: &Lab<'_>) -> Result<String> {
    let network = node_namespace(&lab.context.cluster, lab.context.node());
    let mut stream = linux::netns::run_in(&network, || TcpStream::connect("127.0.0.1:9400"))??;
    let mut page = String::new();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut page)?;
    Ok(page)
}

/// Pods take all four GPUs, some in each way. Further pods wait, in whichever way they ask.
pub fn both_ways(lab: &Lab<'_>) -> Result<()> {
    let pair = lab.start("pair", Request::Resource(RESOURCE, 2))?;
    let addresses = pair.variables.get("PCIDEVICE_AMD_COM_GPU");
    ensure!(addresses == Some(&format!("{},{}", GPUS[1].1, GPUS[2].1)), "the GPUs share no switch: {pair:?}");
    let single = lab.start("single", Request::Resource(RESOURCE, 1))?;
    expect_own_nodes(&single)?;
    lab.until("slices without the kubelet's devices", || {
        let published = lab.published(CLASS)?;
        ensure!(published.len() == 1, "they have {:?}", published.keys());
        Ok(())
    })?;
    lab.add_claim("first", CLASS)?;
    let claimant = lab.start("claimant", Request::Claim("first"))?;
    expect_own_nodes(&claimant)?;
    let by_resource = index_of(&single.units())?;
    let by_claim = index_of(&claimant.units())?;
    ensure!(matches!((by_resource, by_claim), (0, 3) | (3, 0)), "the pods have {single:?} and {claimant:?}");
    expect_description(lab, GPUS[by_resource].1, &["Allocated to: pod default/single"])?;
    expect_description(lab, GPUS[by_claim].1, &["Allocated to: ResourceClaim default/first for default/claimant"])?;
    let plain = lab.start("plain", Request::Nothing)?;
    ensure!(plain.nodes.is_empty() && plain.units().is_empty(), "a pod that asks for nothing has {plain:?}");
    lab.expect_allocatable(RESOURCE, 3)?;
    across(lab, &single, &claimant)
}

/// The scheduler makes the claim for a pod that names a DeviceClass as a resource.
pub fn by_class(lab: &Lab<'_>) -> Result<()> {
    let resource = format!("deviceclass.resource.kubernetes.io/{CLASS}.corten.dev");
    let inside = lab.start("implicit", Request::Resource(&resource, 1))?;
    expect_own_nodes(&inside)?;
    let address = GPUS[index_of(&inside.units())?].1;
    expect_description(lab, address, &["ResourceClaim default/implicit-extended-resources-", "for default/implicit"])?;
    lab.until("the health of the resource", || {
        let container = lab.get(PODS, "implicit")?["status"]["containerStatuses"][0].clone();
        ensure!(container["allocatedResourcesStatus"][0]["name"] == resource.as_str(), "{container}");
        Ok(())
    })
}

/// A device that is released in one way goes to the pod that waits for it in the other.
fn across(lab: &Lab<'_>, single: &Inside, claimant: &Inside) -> Result<()> {
    lab.add_claim("second", CLASS)?;
    for (name, request, reason, predecessor, had) in [
        ("late-claimant", Request::Claim("second"), "cannot allocate all claims", "single", single),
        ("late-single", Request::Resource(RESOURCE, 1), "Insufficient amd.com/gpu", "claimant", claimant),
    ] {
        lab.create(&pod(name, request))?;
        expect_pending(lab, name, reason)?;
        lab.runtime.block_on(lab.client.delete(PODS, Some("default"), predecessor, &DeleteParams::default()))?;
        let units = lab.until(name, || lab.inside(name))?.units();
        ensure!(units == had.units(), "{name} has {units:?}, but {predecessor} had {had:?}");
        lab.expect_allocatable(RESOURCE, if predecessor == "single" { 2 } else { 3 })?;
    }
    Ok(())
}

/// The first GPU is alone on its NUMA node, which makes it the choice for a single one unless its link is slower.
pub fn slow_link(lab: &Lab<'_>) -> Result<()> {
    let address = GPUS[0].1;
    for (lanes, is_chosen) in [(4_u8, false), (16, true)] {
        lab.change(|tree| tree.set(address, "current_link_width", &lanes.to_string()))?;
        lab.until(&format!("a link of {lanes} lanes and free GPUs"), || {
            let all = statuses(lab)?;
            let link = all.iter().find(|status| status.device.address == address).and_then(|status| status.device.link);
            let is_free = all.iter().all(|status| status.allocations.is_empty());
            ensure!(is_free && link.is_some_and(|link| link.lanes == lanes), "{all:?}");
            Ok(())
        })?;
        let index = index_of(&lab.start(&format!("lanes-{lanes}"), Request::Resource(RESOURCE, 1))?.units())?;
        ensure!((index == 0) == is_chosen, "with {lanes} lanes to GPU 0, the pod has GPU {index}");
        lab.delete_pods()?;
    }
    Ok(())
}

/// A device that is no GPU has a class without configuration too.
pub fn accelerator(lab: &Lab<'_>) -> Result<()> {
    let address = "0000:06:00.0";
    let class = "accelerator";
    let resource = "corten.dev/accelerator";
    lab.change(|tree| tree.add_accelerator(address, 0))?;
    lab.expect_offer(class, resource, 1)?;
    let inside = lab.start("accelerated", Request::Resource(resource, 1))?;
    ensure!(inside.units() == [name_of(address)] && inside.nodes == ["accel/accel0=261:0"], "{inside:?}");
    lab.delete_pods()?;
    lab.expect_offer(class, resource, 1)?;
    lab.change(|tree| tree.remove(address))?;
    lab.expect_offer(class, resource, 0)
}

/// Checks that a user other than root can use the nodes of the pod's GPU, and no others.
fn expect_own_nodes(inside: &Inside) -> Result<()> {
    let (card, render) = index_of(&inside.units()).map(|index| (index, index + 128))?;
    let expected =
        [format!("dri/card{card}=226:{card}"), format!("dri/renderD{render}=226:{render}"), "kfd=238:0".into()];
    ensure!(!inside.is_root && inside.nodes == expected, "expected {expected:?} in {inside:?}");
    Ok(())
}
