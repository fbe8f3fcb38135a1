//! Two servers with emulated devices and a real kernel: the way of each device from the bus into a pod, and back.
//!
//! A run takes minutes, so it goes on after a failed step, and reports all failures at the end.

mod functions;
mod slots;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use device_api::{DeviceStatus, Kind};
use qemu::hardware::{Card, Controller, Disk, Expansion, VIRTIO_CARD};
use qemu::{Hardware, Node, up};
use serde_json::{Value, json};

use crate::context::{Context, Run};

const LIMIT: Duration = Duration::from_secs(120);
/// The card with the virtual functions. The slots have the buses after it.
const CARD: &str = "0000:01:00.0";
const SLOTS: [Option<Expansion>; 5] =
    [Some(Expansion::VirtioGpu), Some(Expansion::Vga), Some(Expansion::Nvme), None, None];

const STEPS: [(&str, Run); 14] = [
    ("inventory", inventory),
    ("labels", labels),
    ("functions as configured", functions::as_configured),
    ("a function in a pod on each node", functions::in_pods),
    ("a function whose driver is bound again", functions::rebound),
    ("a function for VFIO", functions::for_vfio),
    ("a cut cable", functions::without_carrier),
    ("drivers of real GPUs", slots::gpu_drivers),
    ("a GPU in a pod", slots::gpu),
    ("the system disk", slots::system_disk),
    ("hot plug and unplug", slots::hot_plug),
    ("a USB device that comes and goes", slots::usb),
    ("a card that is added, changed and dropped", functions::on_new_card),
    ("reboot", functions::after_reboot),
];

pub fn run(context: &Context) -> Result<()> {
    let hardware = Hardware {
        board: "metal-x86_64".to_owned(),
        disks: vec![Disk::new(Controller::Nvme)],
        cards: vec![Card::new(VIRTIO_CARD), Card::new("igb").on("fast").in_slot()],
        iommu: true,
        slots: SLOTS.into(),
        usb: vec!["usb-kbd".to_owned()],
        ..Hardware::default()
    };
    context.on_machines("e2edevices", 2, &hardware, |pair| {
        pair.cluster.nodes.iter().try_for_each(|node| configure(pair, node))?;
        let start = Instant::now();
        up::boot(&pair.cluster, &pair.artifacts, start)?;
        pair.prepare()?;
        let mut failures = Vec::new();
        for (name, step) in STEPS {
            up::progress(start, name);
            if let Err(error) = step(pair) {
                println!("FAILED: {error:#}");
                failures.push(format!("{name}: {error:#}"));
                explain(pair);
                println!("{:?}", remove_pods(pair));
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    })
}

fn configure(pair: &Context, node: &Node) -> Result<()> {
    let file = pair.cluster.machine_config(node);
    let mut config: Value = serde_json::from_slice(&fs::read(&file)?)?;
    let disks = json!({"name": "disk", "selector": "kind == 'nvme'"});
    let tablets = json!({"name": "tablet", "selector": "bus == 'usb' && productName.contains('Tablet')"});
    config["machine"]["devices"] =
        json!({"classes": [functions::class(), disks, tablets], "sriov": functions::entries(node)});
    Ok(fs::write(&file, config.to_string())?)
}

fn explain(pair: &Context) {
    let show = |title: &str, output: Result<String>| {
        println!("--- {title}\n{}", output.unwrap_or_else(|error| format!("{error:#}")));
    };
    for words in ["get pods,resourceclaims -o wide", "get events --field-selector type=Warning"] {
        show(words, pair.kubectl(words));
    }
    for node in &pair.cluster.nodes {
        for words in
            ["get devices", "logs device-manager --tail 30", "logs machined --tail 20", "logs kubelet --tail 10"]
        {
            show(&format!("{}: {words}", node.name), pair.cortenctl_on(node, &words.split(' ').collect::<Vec<_>>()));
        }
    }
}

fn inventory(pair: &Context) -> Result<()> {
    let node = worker(pair);
    wait_for_allocatable(pair, node, "fast", 1)?;
    let table = pair.cortenctl_on(node, &["get", "devices"])?;
    println!("{table}");
    let all = devices(pair, node)?;
    for (kind, driver, name, count) in [
        (Kind::Network, "igb", "82576", 1),
        (Kind::Network, "igbvf", "82576 Virtual Function", 3),
        (Kind::Network, "vfio-pci", "82576 Virtual Function", 1),
        (Kind::Gpu, "virtio", "GPU", 1),
        (Kind::Gpu, "bochs", "", 1),
        (Kind::Nvme, "nvme", "NVM Express", 2),
        (Kind::Usb, "", "Keyboard", 1),
    ] {
        // The name of igbvf begins with that of igb.
        let has_driver = |bound: &str| bound == driver || (kind != Kind::Network && bound.starts_with(driver));
        let of_kind = all.iter().map(|status| &status.device).filter(|device| device.kind == kind);
        let found: Vec<_> = of_kind.filter(|device| has_driver(device.driver.as_deref().unwrap_or_default())).collect();
        let is_listed = found.iter().all(|device| device.product_name.contains(name) && table.contains(&device.name));
        ensure!(found.len() == count && is_listed, "expected {count} of {kind:?} {driver} {name:?}, found {found:?}");
    }
    let firmware = device(pair, node, CARD)?.device.firmware;
    let mut functions = all.iter().filter(|status| status.device.function.is_some());
    let is_inherited = functions.all(|status| status.device.firmware == firmware);
    ensure!(firmware.is_some() && is_inherited, "the firmware of the card is {firmware:?}");
    let described = pair.cortenctl_on(node, &["describe", "device", "pci-0000-01-00-0"])?;
    println!("{described}");
    ["Intel Corporation", "82576", "igb", "iommuGroup", CARD]
        .into_iter()
        .try_for_each(|word| contains(&described, word))
}

fn labels(pair: &Context) -> Result<()> {
    until(pair, "the labels", || {
        let labels = &pair.get(&format!("node {}", worker(pair).name))?["metadata"]["labels"];
        for name in ["pci-0300_1234.present", "network-sriov.capable", "network-sriov.configured"] {
            ensure!(labels[format!("feature.node.kubernetes.io/{name}")] == "true", "no {name} in {labels}");
        }
        Ok(())
    })
}

fn worker(pair: &Context) -> &Node {
    &pair.cluster.nodes[1]
}

fn until(pair: &Context, what: &str, check: impl FnMut() -> Result<()>) -> Result<()> {
    pair.within(LIMIT, what, check).map(drop)
}

fn contains(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "{part:?} is missing from: {text}");
    Ok(())
}

fn devices(pair: &Context, node: &Node) -> Result<Vec<DeviceStatus>> {
    Ok(serde_json::from_str(&pair.cortenctl_on(node, &["get", "devices", "-o", "json"])?)?)
}

fn device(pair: &Context, node: &Node, address: &str) -> Result<DeviceStatus> {
    let found = devices(pair, node)?.into_iter().find(|status| status.device.address == address);
    found.with_context(|| format!("{} has no device {address}", node.name))
}

fn wait_for_allocatable(pair: &Context, node: &Node, class: &str, count: usize) -> Result<()> {
    until(pair, &format!("{count} of class {class} on {}", node.name), || {
        let allocatable = &pair.get(&format!("node {}", node.name))?["status"]["allocatable"];
        ensure!(allocatable[device_api::resource_name(class)] == count.to_string().as_str(), "{allocatable}");
        Ok(())
    })
}

/// A way to ask for devices of a class.
#[derive(Clone, Copy)]
enum Ask {
    Resource(usize),
    Annotation,
    Claim,
}

/// Creates a web server that runs as an ordinary user.
fn create_pod(pair: &Context, name: &str, node: &Node, class: &str, ask: Ask) -> Result<()> {
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "nodeSelector": {"kubernetes.io/hostname": node.name},
        "tolerations": [{"operator": "Exists"}],
        "terminationGracePeriodSeconds": 1,
        "securityContext": {"runAsUser": 1000, "runAsGroup": 1000},
        "containers": [{"name": "web", "image": "corten.local/test-web:v1"}],
    }});
    let mut objects = Vec::new();
    match ask {
        Ask::Resource(count) => {
            pod["spec"]["containers"][0]["resources"] = json!({"limits": {device_api::resource_name(class): count}});
        }
        Ask::Annotation => pod["metadata"]["annotations"] = json!({device_api::NETWORKS_ANNOTATION: class}),
        Ask::Claim => {
            let request = json!({"name": "one", "exactly": {"deviceClassName": device_api::device_class_name(class)}});
            objects.push(json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
                "metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}}));
            pod["spec"]["resourceClaims"] = json!([{"name": "own", "resourceClaimName": name}]);
            pod["spec"]["containers"][0]["resources"] = json!({"claims": [{"name": "own"}]});
        }
    }
    objects.push(pod);
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
    // Pods are refused until their namespace has its service account.
    until(pair, name, || pair.apply(&list).map(drop))
}

fn wait_for_pods(pair: &Context) -> Result<()> {
    pair.kubectl(&format!("wait --for=condition=Ready pod --all --timeout={}s", LIMIT.as_secs())).map(drop)
}

fn remove_pods(pair: &Context) -> Result<()> {
    pair.kubectl(&format!("delete pods,resourceclaims --all --timeout={}s", LIMIT.as_secs())).map(drop)
}

/// Runs the test program in a pod.
fn exec(pair: &Context, pod: &str, words: &[&str]) -> Result<String> {
    pair.kubectl_args(&[&["exec", pod, "--", "/test-web"], words].concat())
}

/// Checks that a pod can open the nodes of its own device, and has none of any other.
fn has_only_nodes_of(pair: &Context, pod: &str, node: &Node, address: &str) -> Result<()> {
    let own = device(pair, node, address)?.device.nodes;
    ensure!(!own.is_empty(), "{address} has no nodes");
    for file in &own {
        // Unlike writing nothing, which opens the node, this cannot create a file.
        exec(pair, pod, &["stat", &file.path])?;
        exec(pair, pod, &["write", &file.path, ""])?;
    }
    let others =
        devices(pair, node)?.into_iter().filter(|status| matches!(status.device.kind, Kind::Gpu | Kind::Network));
    for file in others.flat_map(|status| status.device.nodes).filter(|file| !own.contains(file)) {
        let error = exec(pair, pod, &["stat", &file.path]).err().with_context(|| format!("{pod} has {}", file.path))?;
        contains(&format!("{error:#}"), "No such file")?;
    }
    Ok(())
}
