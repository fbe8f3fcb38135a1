//! An NVIDIA GPU whose driver is a made layer: its libraries in pods, its time slices and its MIG instances.

use std::env::consts::ARCH;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};

use anyhow::{Context as _, Result, ensure};
use device_inventory::fixture::Gpu;
use serde_json::json;

use super::{expect_description, expect_pending};
use crate::scenarios::config::apply::contains;
use crate::support::device_lab::{Lab, Request, name_of, pod};

const ADDRESS: &str = "0000:05:00.0";
const RESOURCE: &str = "nvidia.com/gpu";
const SHARED: (&str, &str) = ("time-slices", "nvidia.com/gpu.shared");
const NODES: [&str; 4] = ["nvidia-uvm-tools=511:1", "nvidia-uvm=511:0", "nvidia2=195:2", "nvidiactl=195:255"];

const MODULE: &str = "
    [proc]
    devices = Character devices:
    | 195 nvidia
    | 236 nvidia-caps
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

const SMI: &str = include_str!("../../../../../services/device-manager/src/nvidia/tests/nvidia-smi.sh");
/// The programs that the script needs and the image lacks.
const TOOLS: [&str; 6] = ["sh", "cat", "mkdir", "rm", "sed", "tr"];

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
    instances(lab)?;
    lab.change(|tree| tree.remove(ADDRESS))?;
    lab.configure(&json!({"classes": null, "mig": null}))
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

/// The GPU is divided in two. One instance has a configured class and is claimed, and the other has its default class.
fn instances(lab: &Lab<'_>) -> Result<()> {
    install_smi(lab)?;
    let small = "nvidia.com/mig-1g.5gb";
    let class = json!({"name": "large", "selector": "profile == '3g.20gb'"});
    let mig = json!({"selector": "driver == 'nvidia'", "profiles": ["1g.5gb", "3g.20gb"]});
    lab.configure(&json!({"classes": [class], "mig": [mig]}))?;
    lab.expect_offer("large", "corten.dev/large", 1)?;
    lab.expect_offer("nvidia-mig-1g-5gb", small, 1)?;
    lab.expect_offer("nvidia-gpu", RESOURCE, 0)?;
    lab.add_claim("instance", "large")?;
    for (name, request, unit, minors) in [
        ("large-instance", Request::Claim("instance"), "3g-20gb-1", [282, 283]),
        ("small-instance", Request::Resource(small, 1), "1g-5gb-2", [291, 292]),
    ] {
        let inside = lab.start(name, request)?;
        let mut nodes = minors.map(|minor| format!("nvidia-caps/nvidia-cap{minor}=236:{minor}")).to_vec();
        nodes.extend(NODES.map(str::to_owned));
        let unit = format!("{}-mig-{unit}", name_of(ADDRESS));
        ensure!(inside.nodes == nodes && inside.units() == [unit], "{name} has {inside:?}");
    }
    lab.delete_pods()
}

/// Puts the stand-in for `nvidia-smi` into the layer, and BusyBox beside its state.
fn install_smi(lab: &Lab<'_>) -> Result<()> {
    let root = lab.tree.root();
    lab.tree.write("[smi]\nmode = Disabled\nbin/\n[run/corten/layers/nvidia/usr/bin]")?;
    let (_, busybox) = image::files_of(&["busybox-static"], &["usr/bin/busybox"])?.pop().context("no BusyBox")?;
    fs::copy(busybox, root.join("smi/bin/busybox"))?;
    TOOLS.into_iter().try_for_each(|tool| symlink("busybox", root.join("smi/bin").join(tool)))?;
    let tools = format!("/var/{}/smi/bin", root.file_name().unwrap_or_default().to_string_lossy());
    let script = root.join("run/corten/layers/nvidia/usr/bin/nvidia-smi");
    fs::write(&script, format!("#!{tools}/sh\nPATH={tools}\n{SMI}"))?;
    Ok(fs::set_permissions(&script, Permissions::from_mode(0o755))?)
}
