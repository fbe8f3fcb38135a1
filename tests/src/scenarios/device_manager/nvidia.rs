//! An NVIDIA GPU whose driver is a made layer: its libraries in pods, and its time slices.

use std::env::consts::ARCH;

use anyhow::{Result, ensure};
use device_inventory::fixture::Gpu;
use serde_json::json;

use super::{expect_description, expect_pending};
use crate::device_lab::{Lab, Request, name_of, pod};
use crate::scenarios::apply::contains;

const ADDRESS: &str = "0000:05:00.0";
const RESOURCE: &str = "nvidia.com/gpu";
const SHARED: (&str, &str) = ("time-slices", "nvidia.com/gpu.shared");
const NODES: [&str; 4] = ["nvidia-uvm-tools=511:1", "nvidia-uvm=511:0", "nvidia2=195:2", "nvidiactl=195:255"];

const MODULE: &str = "
    [proc]
    devices = Character devices:
    | 195 nvidia
    | 511 nvidia-uvm
    [proc/driver/nvidia]
    version = NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  550.163.01  Release Build
    gpus/0000:05:00.0/information = Model: NVIDIA A100-SXM4-40GB
    | Device Minor: 2";

const LAYER: &str = "
    [run/corten/layers/nvidia/usr/lib/ARCH-linux-gnu/nvidia/current]
    libcuda.so.550.163.01 = made CUDA
    libcuda.so.1 -> libcuda.so.550.163.01
    libnvidia-ml.so.550.163.01 = made NVML
    libnvidia-ml.so.1 -> libnvidia-ml.so.550.163.01";

pub fn run(lab: &Lab<'_>) -> Result<()> {
    lab.change(|tree| tree.write(MODULE).and_then(|()| tree.add_gpu(ADDRESS, Gpu::Nvidia, 0)))?;
    expect_description(lab, ADDRESS, &["Health: no layer has libcuda.so.1", "Remedy:"])?;
    lab.change(|tree| tree.write(&LAYER.replace("ARCH", ARCH)))?;
    lab.expect_offer("nvidia-gpu", RESOURCE, 1)?;
    let inside = lab.start("cuda", Request::Resource(RESOURCE, 1))?;
    ensure!(inside.nodes == NODES, "{inside:?}");
    let libraries = format!("/usr/lib/{ARCH}-linux-gnu/libcuda.so.1 /usr/lib64/libnvidia-ml.so.1");
    contains(&lab.context.kubectl(&format!("exec cuda -- /test-web cat {libraries}"))?, "made CUDA\nmade NVML\n")?;
    lab.delete_pods()?;
    time_slices(lab)?;
    lab.change(|tree| tree.remove(ADDRESS))?;
    lab.configure(&json!({"classes": null}))
}

/// Two pods share the GPU, one in each way, and a third finds no replica.
fn time_slices(lab: &Lab<'_>) -> Result<()> {
    let (class, resource) = SHARED;
    let shared = json!({"name": class, "selector": "driver == 'nvidia'", "resourceName": resource, "replicas": 2});
    lab.configure(&json!({"classes": [shared]}))?;
    lab.expect_offer(class, resource, 2)?;
    lab.add_claim("slice", class)?;
    let mut units = Vec::new();
    for (name, request) in [("sharing-claimant", Request::Claim("slice")), ("sharing", Request::Resource(resource, 1))]
    {
        let inside = lab.start(name, request)?;
        ensure!(inside.nodes == NODES, "{name} has {inside:?}");
        units.extend(inside.units());
    }
    units.sort();
    ensure!(units == [0, 1].map(|number| format!("{}-replica-{number}", name_of(ADDRESS))), "the pods have {units:?}");
    lab.expect_allocatable(resource, 1)?;
    lab.create(&pod("third", Request::Resource(resource, 1)))?;
    expect_pending(lab, "third", resource)?;
    lab.delete_pods()
}
