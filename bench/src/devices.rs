//! Benchmarks device support. It measures the time to scan the sysfs of a large machine, and three costs of
//! device-manager: its memory, its delay after a hot plug, and the time that it adds to a pod's startup.
//!
//! The devices are simulated by a fake sysfs tree.

use std::cell::OnceCell;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::Resource;
use client::resource::{NODES, PODS};
use controller::{Informer, InformerParams};
use cri_api::device_plugin as api;
use cri_api::device_plugin::device_plugin_client::DevicePluginClient;
use device_inventory::fixture::{Gpu, Tree};
use qemu::Hardware;
use serde_json::Value;
use tests::context::Context;
use tests::report::{line, report_memory};
use tests::support::device_lab::{Lab, Request, TIMEOUT, name_of, pod, with_lab};

use crate::pods::{STARTING, operations};

const TARGET_INVENTORY_MS: f64 = 20.0;
const TARGET_MEMORY_MB: f64 = 6.0;
const TARGET_HOT_PLUG_MS: f64 = 100.0;
const TARGET_ALLOCATION_MS: f64 = 5.0;
/// Together with their SR-IOV virtual functions, these NICs make 8 * (1 + 124) = 1,000 PCI functions.
const NICS: u32 = 8;
const FUNCTIONS_PER_NIC: usize = 124;
const SCANS: usize = 21;
/// The time to wait before idle memory is measured. By then a daemon has unmapped the code that it needed only for
/// its startup.
const SETTLING_TIME: Duration = Duration::from_secs(35);
const GPUS: u32 = 8;
const CLASS: &str = "amd-gpu";
const RESOURCE: &str = "amd.com/gpu";

pub fn run(rounds: usize) -> Result<()> {
    crate::program::warn_unless_release("the device inventory")?;
    inventory()?;
    let add_gpus = |_: &Context, tree: &Tree| Ok((0..GPUS).try_for_each(|number| add_gpu(tree, number))?);
    with_lab("devicebench", crate::program::image(&Hardware::default())?, add_gpus, |lab| {
        lab.expect_offer(CLASS, RESOURCE, GPUS as usize)?;
        println!("a machine with {GPUS} GPUs; medians of {rounds} rounds");
        report_memory(lab.context, "device-manager", "after the boot", TARGET_MEMORY_MB)?;
        std::thread::sleep(SETTLING_TIME);
        report_memory(lab.context, "device-manager", "idle", TARGET_MEMORY_MB)?;
        hot_plug(lab, rounds)?;
        pod_starts(lab, rounds)?;
        plugin_calls(lab, rounds)?;
        report_memory(lab.context, "device-manager", "under load", TARGET_MEMORY_MB)?;
        std::thread::sleep(SETTLING_TIME);
        report_memory(lab.context, "device-manager", "idle again", TARGET_MEMORY_MB)
    })
}

/// Returns the PCI address of a simulated device. Each device has its own bus.
fn address(number: u32) -> String {
    format!("0000:{:02x}:00.0", number + 1)
}

fn add_gpu(tree: &Tree, number: u32) -> std::io::Result<()> {
    tree.add_gpu(&address(number), Gpu::Amd, number)
}

fn milliseconds(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn inventory() -> Result<()> {
    let folder = tempfile::tempdir_in("/dev/shm")?;
    let tree = Tree::new(folder.path())?;
    for nic in 0..NICS {
        let names: Vec<String> = (0..FUNCTIONS_PER_NIC).map(|number| format!("ens{nic}v{number}")).collect();
        tree.add_card(&address(nic), &format!("ens{nic}"), &names.iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    let (count, time) = scan(tree.root());
    println!("inventory; medians of {SCANS} scans");
    line(&format!("{count} fake PCI functions in tmpfs, ms"), time, TARGET_INVENTORY_MS);
    // Also scan this host's real sysfs, which differs from tmpfs in that the kernel computes each file when it is read.
    // If the host has few devices, the fixed cost of a scan dominates the time per device.
    let (count, time) = scan(Path::new("/"));
    let each = time * 1e3 / f64::from(u32::try_from(count)?.max(1));
    println!("    this host's {count} devices: {time:.2} ms, or {each:.0} µs for each");
    Ok(())
}

/// Returns the number of devices, and the milliseconds that it takes to list them.
fn scan(root: &Path) -> (usize, f64) {
    let once = |_| {
        let start = Instant::now();
        let _devices = device_inventory::scan(root);
        milliseconds(start)
    };
    (device_inventory::scan(root).len(), median((0..SCANS).map(once).collect()))
}

fn watch(lab: &Lab<'_>, resource: Resource<'static>) -> Informer {
    lab.runtime.block_on(async {
        let informer = Informer::start(lab.client.clone(), resource, InformerParams::default());
        informer.synced().await;
        informer
    })
}

/// Calls `cause`, and returns the milliseconds until the watch shows an object for which `has_effect` is true.
fn time_until(
    lab: &Lab<'_>,
    watched: &Informer,
    cause: impl FnOnce() -> Result<()>,
    has_effect: impl Fn(&Value) -> bool,
) -> Result<f64> {
    let mut changes = watched.subscribe();
    // Discard the changes that happened earlier.
    while changes.try_recv().is_ok() {}
    let start = Instant::now();
    cause()?;
    let effect = async {
        loop {
            let change = changes.recv().await.context("the watch ended")?;
            if has_effect(change.object()) {
                break;
            }
        }
        Ok(milliseconds(start))
    };
    lab.runtime.block_on(async { tokio::time::timeout(TIMEOUT, effect).await })?
}

fn hot_plug(lab: &Lab<'_>, rounds: usize) -> Result<()> {
    let nodes = watch(lab, NODES);
    let mut times = Vec::new();
    // Each round plugs in one more GPU, waits until the Node offers it, and removes it again.
    let one_more = (GPUS + 1).to_string();
    for _ in 0..rounds {
        add_gpu(&lab.tree, GPUS)?;
        let is_allocatable = |node: &Value| node["status"]["allocatable"][RESOURCE] == *one_more;
        times.push(time_until(lab, &nodes, || lab.machine.send_uevent(), is_allocatable)?);
        lab.change(|tree| tree.remove(&address(GPUS)))?;
        lab.expect_offer(CLASS, RESOURCE, GPUS as usize)?;
    }
    let slowest = times.iter().copied().fold(0.0, f64::max);
    line("from uevent to allocatable, ms", median(times), TARGET_HOT_PLUG_MS);
    println!("    the slowest round took {slowest:.1} ms");
    Ok(())
}

/// The parts of one pod's startup time, in milliseconds.
struct StartTimes {
    /// From the binding until the pod is Running.
    on_node: f64,
    scheduling: f64,
    /// The part of `on_node` that is not spent in the container runtime.
    outside_runtime: f64,
    /// The time in each of the container runtime's operations in [`STARTING`].
    in_runtime: [f64; 3],
}

/// Starts pods without a device, with an extended resource and with a claim. The kinds alternate, so that variations in
/// the host's speed affect all of them equally.
fn pod_starts(lab: &Lab<'_>, rounds: usize) -> Result<()> {
    lab.add_claim("measured", CLASS)?;
    let requests = [Request::Nothing, Request::Resource(RESOURCE, 1), Request::Claim("measured")];
    let pods = watch(lab, PODS);
    let mut times = requests.map(|_| Vec::new());
    // Round 0 is a warm-up whose times are discarded.
    for round in 0..=rounds {
        for (request, times) in requests.iter().zip(&mut times) {
            // The time at which the pod is first seen bound to a node.
            let bound = OnceCell::new();
            let before = time_in_runtime(lab)?;
            let is_running = |pod: &Value| {
                if pod["spec"]["nodeName"].is_string() {
                    bound.get_or_init(Instant::now);
                }
                pod["status"]["phase"] == "Running"
            };
            let whole = time_until(lab, &pods, || lab.create(&pod("measured", *request)), is_running)?;
            let on_node = milliseconds(*bound.get().context("the pod runs on no node")?);
            let after = time_in_runtime(lab)?;
            let [sandbox, create, start] = [0, 1, 2].map(|operation| after[operation] - before[operation]);
            let outside_runtime = on_node - sandbox - create - start;
            let scheduling = whole - on_node;
            if round > 0 {
                times.push(StartTimes { on_node, scheduling, outside_runtime, in_runtime: [sandbox, create, start] });
            }
            lab.delete_pods()?;
            lab.expect_offer(CLASS, RESOURCE, GPUS as usize)?;
        }
    }
    let [plain, by_resource, by_claim] = times;
    for (what, times) in [("an extended resource", by_resource), ("a claim", by_claim)] {
        // Returns how much longer one part of the startup takes than without a device, and the standard error.
        let added = |part: &dyn Fn(&StartTimes) -> f64| {
            trimmed_mean(times.iter().zip(&plain).map(|(with, without)| part(with) - part(without)).collect())
        };
        let (on_node, error) = added(&|start| start.on_node);
        let (scheduling, _) = added(&|start| start.scheduling);
        let (own, own_error) = added(&|start| start.outside_runtime);
        line(&format!("{what} adds to a start, ms"), on_node, TARGET_ALLOCATION_MS);
        println!("    standard error {error:.1} ms; in addition, scheduling takes {scheduling:.1} ms longer");
        println!("    {own:.1} ± {own_error:.1} ms of the added time is spent outside the container runtime");
        for (index, operation) in STARTING.iter().enumerate() {
            let (time, error) = added(&|start| start.in_runtime[index]);
            println!("    {time:.1} ± {error:.1} ms is spent in {operation}");
        }
    }
    let usual = median(plain.iter().map(|start| start.on_node).collect());
    println!("    without a device, a start takes {usual:.1} ms from the binding to Running");
    Ok(())
}

/// Returns the milliseconds that the runtime has spent on each of [`STARTING`] so far.
fn time_in_runtime(lab: &Lab<'_>) -> Result<[f64; 3]> {
    let path = format!("/api/v1/nodes/{}/proxy/metrics", lab.context.node().name);
    let seconds = operations(&lab.runtime.block_on(lab.client.get_text(&path))?);
    Ok(STARTING.map(|operation| seconds.get(operation).map_or(0.0, |seconds| seconds * 1e3)))
}

/// Returns the trimmed mean (without the lowest and highest 10 %) and its standard error. The container runtime's
/// latency varies by far more than an allocation takes, so the mean says little without its error.
fn trimmed_mean(mut values: Vec<f64>) -> (f64, f64) {
    values.sort_by(f64::total_cmp);
    let cut = values.len() / 10;
    let middle = &values[cut..values.len() - cut];
    let count = middle.len() as f64;
    let mean = middle.iter().sum::<f64>() / count;
    // The standard error is computed from the winsorized sample, in which each trimmed value is replaced by the nearest
    // remaining value (Tukey and McLaughlin).
    let squares = values.iter().map(|value| (value.clamp(middle[0], middle[middle.len() - 1]) - mean).powi(2));
    (mean, squares.sum::<f64>().sqrt() / count)
}

/// Times the three device plugin calls that the kubelet makes for a container, without involving the container runtime.
fn plugin_calls(lab: &Lab<'_>, rounds: usize) -> Result<()> {
    // device-manager numbers its plugin sockets, one for each resource, in the order in which it starts serving them.
    let socket = lab.on_node("/var/lib/kubelet/device-plugins/corten-1.sock")?;
    let preference = api::ContainerPreferredAllocationRequest {
        available_device_i_ds: (0..GPUS).map(|number| name_of(&address(number))).collect(),
        must_include_device_i_ds: Vec::new(),
        allocation_size: 1,
    };
    let times = lab.runtime.block_on(async {
        let mut plugin = DevicePluginClient::new(cri_api::connect_unix(socket));
        let mut times = Vec::new();
        plugin.get_device_plugin_options(api::Empty {}).await?;
        for _ in 0..rounds {
            let start = Instant::now();
            let asked = api::PreferredAllocationRequest { container_requests: vec![preference.clone()] };
            let preferred = plugin.get_preferred_allocation(asked).await?.into_inner().container_responses.pop();
            let devices_ids = preferred.unwrap_or_default().device_i_ds;
            ensure!(devices_ids.len() == 1, "the plugin prefers {devices_ids:?}");
            let container_requests = vec![api::ContainerAllocateRequest { devices_ids: devices_ids.clone() }];
            plugin.allocate(api::AllocateRequest { container_requests }).await?;
            plugin.pre_start_container(api::PreStartContainerRequest { devices_ids }).await?;
            times.push(milliseconds(start));
        }
        Ok(times)
    })?;
    line("the plugin's three calls alone, ms", median(times), TARGET_ALLOCATION_MS);
    Ok(())
}
