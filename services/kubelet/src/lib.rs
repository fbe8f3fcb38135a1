//! The kubelet: runs the pods bound to its node through CRI and reports pod and node status to the API server.
//!
//! Owns pods' containers, volumes, probes, logs and the Node object. It must never schedule, never talk to the store
//! and never touch containers that belong to no pod.
//!
//! Start reading at [`run`], then [`pod_workers`] (one task per pod), [`sync`] (the work each task does) and
//! [`sync::plan`] (its decisions). [`pleg`] wakes workers on runtime events and [`status`] reports the results. Modules
//! whose state lives in [`shared`] never import it; the loops and servers above them do.

mod actions;
mod admission;
mod allocation;
mod allowance;
mod backoff;
mod ballast;
mod blocking;
mod certificates;
mod cgroups;
mod config;
mod cpuset;
mod downward_api;
mod drill;
mod eviction;
mod exec_exits;
mod expansion;
mod file_tree;
mod finished_pods;
mod image_reference;
mod images;
mod log_format;
mod log_links;
mod log_rotation;
mod machine_info;
mod memory_qos;
mod metrics;
mod node_ip;
mod node_shutdown;
mod node_status;
mod objects;
mod observed;
mod path_error;
mod pleg;
mod plugins;
mod pod;
mod pod_allocations;
mod pod_cidr;
mod pod_resources;
mod pod_workers;
mod preemption;
mod probe_metrics;
mod probe_results;
mod probes;
mod resources;
mod restart_policy;
mod runtime;
#[cfg(test)]
mod runtime_fake;
mod runtime_metrics;
mod runtime_seats;
mod server;
mod shared;
mod signal;
mod static_pods;
mod status;
mod sync;
mod tokens;
mod volumes;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use client::{Client, EventQueue, EventRecorder, resource};
use controller::{Informer, InformerParams};
use daemon::{Outcome, Running, Shutdown, task};
use tokio::sync::{Notify, broadcast, mpsc, watch};

use cgroups::Cgroups;
use config::{Flags, KubeletConfiguration};
use machine_info::{MachineInfo, Pressure};
use pod_workers::PodWorkers;
use shared::Shared;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Runs the kubelet until `shutdown`. Containers keep running afterwards.
///
/// # Errors
/// The flags or the configuration are invalid, or a listen address is in use.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let (flags, config) = config::read(args)?;
    if flags.check_config {
        return Ok(());
    }
    tracing::info!(config = %serde_json::to_string(&config)?, "effective configuration");
    certificates::bootstrap(&flags, &config::node_name(&flags), &shutdown).await?;
    if shutdown.triggered() {
        return Ok(());
    }
    let (network, network_ready) = watch::channel(false);
    let (pressure, pressure_receiver) = watch::channel(Pressure::default());
    let (wake, mut woken) = mpsc::unbounded_channel();
    let shared = Arc::new(build(&flags, config, network_ready, pressure_receiver, wake)?);
    let workers = PodWorkers::new(Arc::clone(&shared));
    let pki = flags.certificate_dir();
    let serving = Arc::new(certificates::ServingCertificate::new(&shared.config)?);
    spawn("healthz", server::healthz(Arc::clone(&shared), shutdown.clone()));
    spawn("server", server::run(Arc::clone(&shared), Arc::clone(&serving), shutdown.clone()));
    spawn(
        "device plugins",
        allocation::devices::registration::serve(Arc::clone(&shared.allocation.devices), shutdown.clone()),
    );
    spawn("cpusets", reconcile_cpusets(Arc::clone(&shared), shutdown.clone()));
    spawn("pod resources", pod_resources::serve(Arc::clone(&shared), shutdown.clone()));
    let reconnected = Arc::new(Notify::new());
    spawn("node status", node_status::run(Arc::clone(&shared), flags, network, Arc::clone(&reconnected)));
    tokio::spawn(task::finite("stop timeout", node_shutdown::extend_stop_timeout(Arc::clone(&shared))));
    spawn("node lease", node_status::renew(Arc::clone(&shared), reconnected));
    spawn("PLEG", pleg::Pleg::new(Arc::clone(&shared), workers.clone()).run(shutdown.clone()));
    spawn("eviction", eviction::run(Arc::clone(&shared), workers.clone(), pressure, shutdown.clone()));
    for role in certificates::roles(&shared.config) {
        let serving = Arc::clone(&serving);
        spawn("certificates", certificates::run(Arc::clone(&shared), serving, role, pki.clone(), shutdown.clone()));
    }
    tokio::spawn(task::finite("exec exits", Arc::clone(&shared.cri.exec_exits).watch(shared.cri.api.channel.clone())));
    spawn("log rotation", log_rotation::run(Arc::clone(&shared), shutdown.clone()));
    let csi = Arc::clone(&shared.csi);
    let stop = shutdown.clone();
    spawn("CSI limits", async move { csi.refresh_limits(stop).await });
    let (csi, node) = (Arc::clone(&shared.csi), shared.node.clone());
    spawn("CSINode", async move { csi.keep_published(&node).await });
    spawn("slice wiping", allocation::claims::wipe::run(Arc::clone(&shared.claims), shared.node_name.clone()));
    let registry = shared.root.join("plugins_registry");
    spawn("plugin registry", plugins::registry::run(registry, plugin_table(&shared), shutdown.clone()));
    spawn("static pods", static_pods::run(Arc::clone(&shared), workers.clone(), shutdown.clone()));
    let shutdown_shared = Arc::clone(&shared);
    let shutdown_workers = workers.clone();
    let pod_source = workers.clone();
    let stop = shutdown.clone();
    spawn("pod source", async move { pod_source.run(stop).await });
    let waker = workers.clone();
    spawn("pod wake-ups", async move {
        while let Some(uid) = woken.recv().await {
            waker.wake(&uid);
        }
    });
    let waker = workers.clone();
    spawn("pod CIDRs", async move { pod_cidr::PodCidrs::default().watch(|| waker.wake_all()).await });
    let mut network_changes = shared.network_ready.clone();
    spawn("network readiness", async move {
        while network_changes.changed().await.is_ok() {
            workers.wake_all();
        }
    });
    shutdown.wait().await;
    node_shutdown::run(&shutdown_shared, &shutdown_workers).await;
    Ok(())
}

fn spawn<T: task::Output + Send + 'static>(name: &str, work: impl Future<Output = T> + Send + 'static) {
    tokio::spawn(task::lasting(name, work));
}

async fn reconcile_cpusets(shared: Arc<Shared>, shutdown: Shutdown) {
    allocation::cpus::reconcile::run(&shared.allocation.cpus, &shared.cri, shutdown).await;
}

/// Lists the registration handler for each plugin type.
fn plugin_table(shared: &Arc<Shared>) -> plugins::Handlers {
    Arc::new(vec![
        Arc::new(volumes::csi::Registration(Arc::clone(&shared.csi))),
        Arc::new(allocation::claims::Registration(Arc::clone(&shared.claims))),
    ])
}

fn cgroups(config: &KubeletConfiguration, machine: &MachineInfo) -> Result<Cgroups, daemon::Failure> {
    let tasks = machine_info::process_ids().map(|(_, all)| all);
    let cgroups = Cgroups::new(Path::new(CGROUP_ROOT), config, &machine.capacity(config), tasks);
    Ok(cgroups.map_err(|e| format!("{CGROUP_ROOT}: {e}"))?)
}

fn build(
    flags: &Flags,
    config: KubeletConfiguration,
    network_ready: watch::Receiver<bool>,
    pressure: watch::Receiver<Pressure>,
    wake: mpsc::UnboundedSender<String>,
) -> Result<Shared, daemon::Failure> {
    let node_name = config::node_name(flags);
    std::fs::create_dir_all(&flags.root_dir).map_err(|e| format!("{}: {e}", flags.root_dir.display()))?;
    log_links::prepare().map_err(|e| format!("{}: {e}", log_links::LOG_DIR))?;
    let machine = MachineInfo::detect(&flags.root_dir);
    check_host(&config, &machine)?;
    let cgroups = if config.cgroups_per_qos { Some(cgroups(&config, &machine)?) } else { None };
    let client = Client::from_kubeconfig(&flags.kubeconfig)?.with_serial_resumption();
    let node_ips = node_ip::resolve(flags.node_ip.as_ref());
    let api = cri_api::Runtime::connect(cri_api::socket_path(&config.container_runtime_endpoint));
    let is_ipv6_first = node_ips.first().is_some_and(IpAddr::is_ipv6);
    let by = |field| InformerParams { field_selector: format!("{field}={node_name}"), ..InformerParams::default() };
    let own_pods = InformerParams { trim: Some(finished_pods::trim), ..by("spec.nodeName") };
    let compact = InformerParams { compact: true, ..InformerParams::default() };
    let pulls = images::records::PullRecords::new(&flags.root_dir, images::access::VerificationPolicy::of(&config));
    Ok(Shared {
        objects: objects::ObjectCache::new(client.clone(), wake.clone()),
        csi: Arc::new(volumes::csi::CsiManager::new(client.clone(), &node_name, &flags.root_dir, wake.clone())),
        volumes_in_use: volumes::in_use::VolumesInUse::new(&flags.root_dir),
        claims: Arc::new(allocation::claims::DraManager::restore(&flags.root_dir, client.clone(), wake.clone())?),
        orphan_teardowns: parking_lot::Mutex::default(),
        exclusive_volumes: Arc::new(volumes::exclusive::ExclusiveVolumes::new(&flags.root_dir, wake.clone())),
        trust_bundles: volumes::trust_bundle::TrustBundles::new(client.clone(), wake.clone()),
        pod_allocations: pod_allocations::PodAllocations::new(wake.clone()),
        allocation: allocation::ResourceManagers::restore(
            &flags.root_dir,
            &config,
            Path::new(allocation::SYSTEM),
            machine.reserved_memory(&config),
            wake,
        )?,
        tokens: tokens::TokenManager::new(client.clone()),
        images: images::ImageManager::new(config.parallel_pulls(), pulls),
        services: Informer::start(client.with_watch_proxy().with_node_view(), resource::SERVICES, compact),
        pods: Informer::start(client.with_watch_proxy(), resource::PODS, own_pods),
        node: Informer::start(client.with_watch_proxy(), resource::NODES, by("metadata.name")),
        node_labels: flags.node_labels.clone(),
        drill: flags.drill.then(|| drill::Drill::new(flags.drill_namespaces.clone())),
        handlers: parking_lot::Mutex::default(),
        static_pods_read: AtomicBool::new(false),
        shutdown_phase: watch::Sender::new(shared::ShutdownPhase::NotStarted),
        pressure,
        recorder: EventRecorder::new(client.clone(), "kubelet", Some(&node_name)),
        events: EventQueue::start(),
        status_manager: status::StatusManager::start(client.clone()),
        container_events: broadcast::channel(64).0,
        root: flags.root_dir.clone(),
        kubeconfig: flags.kubeconfig.clone(),
        config,
        node_name,
        host_ips: node_ips.iter().map(ToString::to_string).collect(),
        client,
        cri: runtime::Cri::new(api, is_ipv6_first),
        ballast: ballast::StopBallast::new(&flags.root_dir),
        network_ready,
        machine,
        cgroups,
        seats: runtime_seats::Seats::for_processors(std::thread::available_parallelism().map_or(1, usize::from)),
        ledger: allowance::Ledger::default(),
        probe_metrics: probe_metrics::ProbeMetrics::default(),
        health_checks: client::metrics::HealthChecks::default(),
    })
}

/// Fails if the configuration forbids the kubelet to run on this host.
fn check_host(config: &KubeletConfiguration, machine: &MachineInfo) -> Result<(), daemon::Failure> {
    if !machine.cgroup2 && config.fail_cgroup_v1 {
        return Err("the host has no cgroup v2 and failCgroupV1 is true".into());
    }
    if config.fail_swap_on && machine.swap > 0 {
        return Err("running with swap on is not supported, please disable swap or set failSwapOn to false".into());
    }
    Ok(())
}
