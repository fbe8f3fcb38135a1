//! Devices that come, fall ill and go while the machine runs.

use anyhow::{Result, ensure};
use client::resource::PODS;
use device_inventory::fixture::Gpu;

use super::offers::expect_gauges;
use super::{CLASS, GPUS, RESOURCE, add_gpu, expect_description, expect_pending, index_of};
use crate::support::device_lab::{CLASSES, Lab, Request, name_of, pod};

const SLOT: &str = "0000:04:00.0";
const INTEL: (&str, &str) = ("intel-gpu", "gpu.intel.com/i915");

/// The first device of a class arrives, for a pod that has been waiting.
pub fn hot_plug(lab: &Lab<'_>) -> Result<()> {
    let (class, resource) = INTEL;
    lab.create(&pod("early", Request::Resource(resource, 1)))?;
    expect_pending(lab, "early", resource)?;
    lab.change(|tree| tree.add_gpu(SLOT, Gpu::Intel, 9))?;
    let early = lab.until("the pod that has waited", || lab.inside("early"))?;
    let by_path = [("card", 9), ("render", 137)].map(|(kind, n)| format!("dri/by-path/pci-{SLOT}-{kind}=226:{n}"));
    ensure!(early.nodes == [&by_path[0], &by_path[1], "dri/card9=226:9", "dri/renderD137=226:137"], "{early:?}");
    lab.delete_pods()?;
    lab.expect_offer(class, resource, 1)?;
    lab.until("the new DeviceClass", || lab.get(CLASSES, &device_api::device_class_name(class)))?;
    lab.change(|tree| tree.remove(SLOT))?;
    lab.expect_offer(class, resource, 0)?;
    lab.until("a Node without the device's label", || {
        let labels = lab.node()?["metadata"]["labels"].take();
        ensure!(labels["feature.node.kubernetes.io/pci-0380_8086.present"].is_null(), "{labels}");
        Ok(())
    })
}

/// The GPUs of two pods are pulled and put back. The pods are told, and keep running.
pub fn removal_in_use(lab: &Lab<'_>) -> Result<()> {
    let mut pods = Vec::new();
    for (name, request) in [("claimant", Request::Claim("first")), ("single", Request::Resource(RESOURCE, 1))] {
        pods.push((name, index_of(&lab.start(name, request)?.units())?));
    }
    lab.change(|tree| pods.iter().try_for_each(|(_, index)| tree.remove(GPUS[*index].1)))?;
    lab.expect_allocatable(RESOURCE, 2)?;
    for (name, index) in &pods {
        let address = GPUS[*index].1;
        for object in [*name, lab.context.node().name.as_str()] {
            lab.expect_event(object, "DeviceUnhealthy", &[&name_of(address), "removed"])?;
        }
        expect_description(lab, address, &["Health: it has been removed", &format!("default/{name}")])?;
        expect_health_in_status(lab, name, "Unhealthy")?;
        expect_gauges(lab, address, &[("healthy", "0"), ("allocations", "1")])?;
    }
    lab.until("a taint on the claim's device", || {
        let device = lab.published(CLASS)?.remove(&name_of(GPUS[pods[0].1].1)).unwrap_or_default();
        let taint = &device["taints"][0];
        ensure!(taint["key"] == "devices.corten.dev/unhealthy" && taint["effect"] == "NoSchedule", "{device}");
        Ok(())
    })?;
    lab.change(|tree| pods.iter().try_for_each(|(_, index)| add_gpu(tree, *index)))?;
    lab.expect_allocatable(RESOURCE, 3)?;
    for (name, index) in pods {
        lab.expect_event(name, "DeviceHealthy", &[])?;
        expect_health_in_status(lab, name, "Healthy")?;
        expect_gauges(lab, GPUS[index].1, &[("healthy", "1")])?;
        let container = lab.get(PODS, name)?["status"]["containerStatuses"][0].clone();
        ensure!(container["ready"] == true && container["restartCount"] == 0, "{name} has {container}");
    }
    Ok(())
}

/// Waits until the kubelet reports this health for the device of a pod.
fn expect_health_in_status(lab: &Lab<'_>, name: &str, health: &str) -> Result<()> {
    lab.until(&format!("the health in the status of {name}"), || {
        let container = lab.get(PODS, name)?["status"]["containerStatuses"][0].clone();
        let device = &container["allocatedResourcesStatus"][0]["resources"][0];
        // Device plugins cannot say why.
        let message = (name == "claimant" && health == "Unhealthy").then_some("it has been removed");
        ensure!(device["health"] == health && device["message"].as_str() == message, "{container}");
        Ok(())
    })
}
