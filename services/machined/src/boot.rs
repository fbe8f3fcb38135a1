//! The startup sequence: load the configuration (or wait for one), bring up the network, write certificates and
//! arguments, start the machine API and the API proxy, set PID 1's target, and import images.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::backoff::Backoff;
use init_api::{Request, Target};
use machine_config::{Config, Role};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::ConfigError;
use crate::credentials::{self, Node};
use crate::files::Entry;
use crate::machine::Machine;
use crate::network::{Desired, Network};
use crate::server::{self, Api, Running};
use crate::{
    api_proxy, args, config, disks, files, images, join, kernel, log_shipping, runtime_gc, time, tokens, watchdog,
};

/// Exists only with the unified cgroup v2 hierarchy (cgroups(7)).
const CGROUP_V2: &str = "/sys/fs/cgroup/cgroup.controllers";

pub(crate) async fn run(machine: Arc<Machine>, shutdown: Shutdown) -> daemon::Outcome {
    let id = machine_id(&machine)?;
    let found = async {
        let config = config::load(&machine.paths, &config::command_line())?;
        disks::ensure(&machine, &config).await?;
        Ok::<_, ConfigError>(config)
    };
    let config = match found.await {
        Ok(config) => config,
        Err(error) => {
            machine.stages.failed("config", error.to_string());
            machine.console_warn(&format!("maintenance mode: {error}"));
            match maintenance(&machine, &id, error, &shutdown).await? {
                Some(config) => config,
                None => return Ok(()),
            }
        }
    };
    let kind = if matches!(config.role, Role::Worker) { "worker" } else { "control plane" };
    machine.stages.done("config", format!("{kind} of {}", config.cluster.name));
    let current = watch::Sender::new(Arc::new(config.clone()));
    let watchdog = tokio::spawn(watchdog::run(machine.clone(), current.subscribe(), shutdown.clone()));
    tokio::select! {
        () = shutdown.wait() => {}
        outcome = configured(machine, config, current, &id, shutdown.clone()) => outcome?,
    }
    Ok(watchdog.await?)
}

/// Serves the machine API with a self-signed certificate until a configuration is applied.
async fn maintenance(
    machine: &Arc<Machine>,
    id: &str,
    reason: ConfigError,
    shutdown: &Shutdown,
) -> Result<Option<Config>, daemon::Failure> {
    let mut network = match Network::bring_up(&machine.paths, Desired::default(), id).await {
        Ok(network) => Some(network),
        Err(error) => {
            machine.console_warn(&format!("network: {error}"));
            None
        }
    };
    target(machine, Target::Maintenance).await;
    let tls = server::tls::maintenance(&machine.paths)?;
    let (api, mut applied) = Api::maintenance(machine.clone(), reason);
    let listener = listen(machine_api::PORT).await?;
    let (trigger, stop) = Shutdown::pair();
    let serving = tokio::spawn(server::serve(listener, tls, api, stop));
    let config = tokio::select! {
        () = shutdown.wait() => None,
        config = applied.recv() => config,
        never = disks::watch(machine) => match never {},
        never = print_apply_hint(machine, network.as_mut()) => match never {},
    };
    trigger.trigger();
    // Let the response reach the caller, and release the port for the next server.
    let _ = tokio::time::timeout(Duration::from_secs(5), serving).await;
    if let Some(network) = network {
        network.take_down().await;
    }
    Ok(config)
}

/// Prints the apply-config command on the console once the machine has an address.
async fn print_apply_hint(machine: &Machine, network: Option<&mut Network>) -> std::convert::Infallible {
    if let Some(network) = network {
        let node = network.wait_for_address().await;
        machine.console_info(&format!("waiting for: cortenctl apply-config --insecure -n {} -f FILE", node.ip));
    }
    std::future::pending().await
}

async fn configured(
    machine: Arc<Machine>,
    config: Config,
    current: watch::Sender<Arc<Config>>,
    id: &str,
    shutdown: Shutdown,
) -> daemon::Outcome {
    let is_clock_plausible = time::raise_to_floor(&machine, &config);
    let mut tasks = subsystems(&machine, &current.subscribe());
    kernel::load_modules(&machine, &config).await;
    let mut network = bring_up(&machine, Desired::from_config(&config.machine), id).await;
    let node = network.wait_for_address().await;
    machine.stages.done("network", format!("{} {}", node.hostname, node.ip));
    kernel::set_sysctls(&machine, &config);
    tasks.spawn(time::run(machine.clone(), current.subscribe(), watch::channel(Vec::new()).1));
    if !is_clock_plausible {
        time::wait_for_sync(&machine, &config).await;
    }
    let mut entries = match &config.role {
        Role::ControlPlane(keys) => {
            let mut entries = credentials::node_files(&config, &credentials::issue_own(&config, keys, &node)?);
            entries.extend(credentials::control_plane_files(&config, keys, &node)?);
            entries
        }
        Role::Worker => credentials::node_files(&config, &join::certificates(&machine, &config, &node).await),
    };
    machine.stages.done("pki", format!("{} files", entries.len()));
    entries.extend(args::files(&config, &node, machine.paths.at(CGROUP_V2).exists()));
    files::write_all(&machine.paths, &entries)?;
    machine.stages.done("services", format!("{} files", entries.len()));
    serve(machine, config, node, shutdown).await
}

/// Starts the tasks that converge on each new configuration. They end when the result is dropped.
fn subsystems(machine: &Arc<Machine>, config: &watch::Receiver<Arc<Config>>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(kernel::run(machine.clone(), config.clone()));
    tasks.spawn(log_shipping::run(machine.clone(), config.clone()));
    tasks
}

/// Starts both servers, sets the target, and runs the background tasks until shutdown.
async fn serve(machine: Arc<Machine>, config: Config, node: Node, shutdown: Shutdown) -> daemon::Outcome {
    let wanted = args::target(&config);
    let proxy = TcpListener::bind(api_proxy::ADDRESS).await?;
    let proxy = tokio::spawn(api_proxy::run(proxy, api_proxy::Members::of(&config), shutdown.clone()));
    let tls = server::tls::configured(&machine.paths)?;
    let listener = listen(machine_api::PORT).await?;
    let ready = format!("{} ({}) is a member of cluster {}", node.hostname, node.ip, config.cluster.name);
    let first_token = config.machine.token.clone().filter(|_| wanted == Target::ControlPlane);
    let api = Api::running(machine.clone(), Running { config, node });
    let serving = tokio::spawn(server::serve(listener, tls, api, shutdown.clone()));
    machine.stages.done("machine-api", format!("port {}", machine_api::PORT));
    target(&machine, wanted).await;
    machine.stages.done("target", format!("{wanted:?}"));
    machine.console_info(&ready);
    let import = tokio::spawn(images::import_shipped(machine.clone()));
    let gc = tokio::spawn(runtime_gc::run(machine.clone()));
    let bootstrap = first_token.map(|token| tokio::spawn(tokens::bootstrap(machine, token)));
    shutdown.wait().await;
    if let Some(bootstrap) = bootstrap {
        bootstrap.abort();
    }
    import.abort();
    gc.abort();
    let _ = tokio::join!(serving, proxy);
    Ok(())
}

async fn bring_up(machine: &Machine, wanted: Desired, id: &str) -> Network {
    let mut backoff = Backoff::default();
    loop {
        match Network::bring_up(&machine.paths, wanted.clone(), id).await {
            Ok(network) => return network,
            Err(error) => machine.console_warn(&format!("network: {error}")),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Sets PID 1's target, retrying because it may still be starting.
async fn target(machine: &Machine, target: Target) {
    let mut backoff = Backoff::default();
    while let Err(error) = machine.init.call(Request::SetTarget(target)).await {
        tracing::error!("{error}");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Binds a dual-stack socket, on which IPv4 peers appear as mapped addresses.
async fn listen(port: u16) -> std::io::Result<TcpListener> {
    match TcpListener::bind(SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port)).await {
        Ok(listener) => Ok(listener),
        // A kernel without IPv6.
        Err(_) => TcpListener::bind(SocketAddr::from(([0, 0, 0, 0], port))).await,
    }
}

/// Returns the machine ID (machine-id(5)), generating and storing it if necessary.
fn machine_id(machine: &Machine) -> Result<String, files::FileError> {
    let (stored, current) = ("/var/lib/corten/machine-id", "/run/machine-id");
    let read = |path: &str| {
        std::fs::read_to_string(machine.paths.at(path)).ok().map(|t| t.trim().to_owned()).filter(|t| t.len() == 32)
    };
    let id = read(current).or_else(|| read(stored)).unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    let line = format!("{id}\n");
    if read(stored).as_ref() != Some(&id)
        && let Err(error) = files::replace(&machine.paths.at(stored), line.as_bytes(), false, true)
    {
        // Without a disk, the ID changes at the next boot.
        tracing::warn!("failed to store the machine ID: {error}");
    }
    files::write_all(&machine.paths, &[Entry::public(current, line)])?;
    Ok(id)
}
