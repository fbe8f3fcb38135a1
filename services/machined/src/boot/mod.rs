//! The startup sequence: find the configuration (or wait for one), bring up the network, write certificates and
//! arguments, start the machine API and the API proxy, set PID 1's target, and import images.

mod locked;
mod maintenance;
pub(crate) mod power_button;
mod sources;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::{Shutdown, ShutdownTrigger, task};
use disk_layout::MAINTENANCE_ARGUMENT;
use init_api::{Request, Target};
use machine_config::{Config, Role};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use self::maintenance::Cause;
use crate::api::{self, Api};
use crate::config::apply::{Applier, Unjoined};
use crate::config::{self, Checked, ConfigError, Running, kernel_args};
use crate::host::files::{self, Entry};
use crate::identity::credentials::Node;
use crate::identity::{revocations, tokens};
use crate::machine::{Machine, Phase};
use crate::status::health;
use crate::subsystems::network::{self, Desired, Network};
use crate::subsystems::{
    api_proxy, kernel, layers, log_shipping, membership, runtime_gc, services, snapshots, sriov, time, virtual_ip,
    watchdog,
};
use crate::{disks, images};

/// Time at shutdown for calls to be answered, such as the one that restarts machined.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const APPLY_HINT: &str = "apply-config --insecure -n ADDRESS -f FILE";

pub(crate) async fn run(machine: Arc<Machine>, shutdown: Shutdown) -> daemon::Outcome {
    if machine.paths.kernel_command_line().split_ascii_whitespace().any(|word| word == MAINTENANCE_ARGUMENT) {
        let id = machine_id(&machine)?;
        return maintenance::run(&machine, &id, ConfigError::Unused.into(), &shutdown).await.map(drop);
    }
    tokio::select! {
        () = shutdown.wait() => return Ok(()),
        unlocked = locked::unlock(&machine) => unlocked?,
    }
    let id = machine_id(&machine)?;
    let found = tokio::select! {
        () = shutdown.wait() => return Ok(()),
        found = find(&machine, &id) => found,
    };
    let checked = match found {
        Ok(checked) => checked,
        Err(cause) if config::is_stored(&machine.paths) => return repair(&machine, &id, &cause.error, &shutdown).await,
        Err(cause) => match maintenance::run(&machine, &id, cause, &shutdown).await? {
            Some(checked) => checked,
            None => return Ok(()),
        },
    };
    locked::withhold_keys(&machine).await?;
    let config = &checked.config;
    let kind = machine.role.get_or_init(|| if config.role == Role::Worker { "worker" } else { "control plane" });
    machine.stages.done("config", format!("{kind} of {}", config.cluster.name));
    let desired = watch::Sender::new(config.clone());
    let watchdog =
        tokio::spawn(task::lasting("watchdog", watchdog::run(machine.clone(), desired.subscribe(), shutdown.clone())));
    let virtual_ip = tokio::spawn(task::lasting(
        "virtual IP",
        virtual_ip::run(machine.clone(), desired.subscribe(), shutdown.clone()),
    ));
    let drained = async {
        shutdown.wait().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        () = drained => {}
        outcome = configured(machine, checked, desired, &id, shutdown.clone()) => outcome?,
    }
    virtual_ip.await?;
    Ok(watchdog.await?)
}

/// Loads the machine's configuration or, if it has none, takes its first one from a source.
async fn find(machine: &Arc<Machine>, id: &str) -> Result<Checked, Cause> {
    if let Some(checked) = config::load(&machine.paths)? {
        config::keep(&machine.paths, &checked).map_err(ConfigError::from)?;
        return Ok(checked);
    }
    let found = tokio::select! {
        biased;
        found = sources::find(machine, id) => found?,
        // A URL may never answer, while the machine's own configuration is on a disk that appears late.
        never = disks::watch(machine) => match never {},
    };
    let adopted = async {
        crate::subsystems::review::unattended(machine, &found).await?;
        locked::adopt(machine, id, found.clone()).await
    };
    adopted.await.map_err(|error| Cause { error, found: Some(found) })
}

/// Waits for an administrator to correct a stored configuration that this version rejects. Maintenance mode would hand
/// the machine's data to whoever calls first.
async fn repair(machine: &Arc<Machine>, id: &str, error: &ConfigError, shutdown: &Shutdown) -> daemon::Outcome {
    locked::withhold_keys(machine).await?;
    machine.stages.failed("config", error.to_string());
    let reason = format!("the stored configuration is invalid: {error}");
    machine.console_warn(&reason);
    machine.phase.send_replace(Phase::Joining(reason));
    let Some(ca) = config::stored_ca(&machine.paths) else {
        machine.console_warn("without machine.ca nobody can be authenticated: install the machine again");
        shutdown.wait().await;
        return Ok(());
    };
    revocations::load(machine);
    let mut network = bring_up(machine, Desired::default(), id).await;
    let hostname = std::fs::read_to_string(machine.paths.stored_hostname()).unwrap_or_default();
    let api = Api::joining(machine.clone(), Unjoined::new(None, hostname));
    let server = Interim::start(api::tls::joining(machine, &ca, &ca)?, api).await?;
    tokio::select! {
        () = shutdown.wait() => {}
        never = print_hint(machine, APPLY_HINT, Some(&mut network)) => match never {},
    }
    server.stop().await;
    network.take_down().await;
    Ok(())
}

/// A server of the machine API for the time until the machine has its certificates.
struct Interim {
    trigger: ShutdownTrigger,
    serving: JoinHandle<()>,
}

impl Interim {
    async fn start(tls: Arc<rustls::ServerConfig>, api: Api) -> std::io::Result<Self> {
        let listener = listen(machine_api::PORT).await?;
        let (trigger, stop) = Shutdown::pair();
        Ok(Self {
            trigger,
            serving: tokio::spawn(task::finite("interim machine API", api::serve(listener, tls, api, stop))),
        })
    }

    /// Lets responses reach their callers, and releases the port for the next server.
    async fn stop(self) {
        self.trigger.trigger();
        let _ = tokio::time::timeout(Duration::from_secs(5), self.serving).await;
    }
}

/// Prints a cortenctl command on the console once the machine has an address.
async fn print_hint(machine: &Machine, command: &str, network: Option<&mut Network>) -> std::convert::Infallible {
    if let Some(network) = network {
        let node = network.wait_for_address().await;
        machine.console_info(&format!("waiting for: cortenctl {}", command.replace("ADDRESS", &node.ip.to_string())));
    }
    std::future::pending().await
}

async fn configured(
    machine: Arc<Machine>,
    checked: Checked,
    desired: watch::Sender<Arc<Config>>,
    id: &str,
    shutdown: Shutdown,
) -> daemon::Outcome {
    let (config, updates) = (checked.config.clone(), desired.subscribe());
    revocations::load(&machine);
    let is_clock_plausible = time::raise_to_floor(&machine, &config);
    let mut tasks = subsystems(&machine, &updates);
    layers::at_boot(&machine, &config).await;
    kernel::load_modules(&machine, &config).await;
    tasks.spawn(task::lasting("user volumes", disks::user_volumes::start(machine.clone(), updates.clone()).await));
    // Before joining, which an argument of the previous configuration may prevent.
    tasks.spawn(task::finite("kernel arguments", kernel_args::at_boot(machine.clone(), config.clone())));
    sriov::start(&machine, updates.clone(), &mut tasks).await;
    let trial = config::interrupted_trial(&machine.paths);
    if trial.is_some() {
        machine.console_warn("machined restarted during a trial: reverting the configuration");
    }
    let mut network = bring_up(&machine, Desired::from_config(&config), id).await;
    tasks.spawn(task::lasting("network events", network::events::run(machine.clone(), network.status())));
    let node = network.wait_for_address().await;
    machine.stages.done("network", format!("{} {}", node.hostname, node.ip));
    kernel::set_sysctls(&machine, &config);
    tasks.spawn(task::lasting("time", time::run(machine.clone(), updates.clone(), network.status())));
    if !is_clock_plausible {
        time::wait_for_sync(&machine, &config).await;
    }
    tasks.spawn(task::lasting("layers", layers::run(machine.clone(), updates.clone())));
    let Some(running) = start(&machine, &checked, node, trial.as_deref(), &shutdown).await? else { return Ok(()) };
    store_hostname(&machine, &running.node.hostname);
    config::end_trial(&machine.paths)?;
    let (converged, running) = watch::channel(Arc::new(running));
    tasks.spawn(task::finite("upgrade verdict", health::trial::judge(machine.clone(), running.clone())));
    tasks.spawn(task::lasting("node condition", services::condition::run(machine.clone(), running.clone())));
    tasks.spawn(task::lasting("snapshots", snapshots::run(machine.clone(), running.clone())));
    tasks.spawn(task::lasting("converge", services::run(machine.clone(), network, updates.clone(), converged)));
    serve(machine.clone(), Applier::new(machine, checked, desired, running.clone()), running, shutdown).await
}

/// Obtains the certificates and writes the services' files; `None` at shutdown. From a worker's first failure to join
/// until its success, it serves the machine API to administrators, who may have to correct the configuration.
async fn start(
    machine: &Arc<Machine>,
    checked: &Checked,
    node: Node,
    trial: Option<&Config>,
    shutdown: &Shutdown,
) -> Result<Option<Running>, daemon::Failure> {
    let unjoined = Unjoined::new(Some(checked.clone()), node.hostname.clone());
    let mut starting = std::pin::pin!(async {
        tokio::select! {
            biased;
            () = shutdown.wait() => Ok(None),
            running = services::start(machine, checked.config.clone(), node, trial) => running.map(Some),
        }
    });
    let mut phase = machine.phase.subscribe();
    tokio::select! {
        running = &mut starting => return running,
        _ = async { phase.wait_for(|phase| matches!(phase, Phase::Joining(_))).await.map(drop) } => {}
    }
    let tls = api::tls::joining(machine, &checked.config.machine.trusted_cas(), &checked.config.machine.ca_cert)?;
    let server = Interim::start(tls, Api::joining(machine.clone(), unjoined)).await?;
    let running = starting.await;
    server.stop().await;
    running
}

fn store_hostname(machine: &Machine, name: &str) {
    let path = machine.paths.stored_hostname();
    if !std::fs::read_to_string(&path).is_ok_and(|stored| stored == name)
        && let Err(error) = files::replace(&path, name.as_bytes(), false, true)
    {
        tracing::warn!("failed to store the host name: {error}");
    }
}

/// Starts the tasks that converge on each new configuration. They end when the result is dropped.
fn subsystems(machine: &Arc<Machine>, config: &watch::Receiver<Arc<Config>>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(task::lasting("kernel", kernel::run(machine.clone(), config.clone())));
    tasks.spawn(task::lasting("fallback", crate::config::apply::fallback::run(machine.clone(), config.clone())));
    tasks.spawn(task::lasting("log shipping", log_shipping::run(machine.clone(), config.clone())));
    tasks
}

/// Starts both servers, sets the target, and runs the background tasks until shutdown.
async fn serve(
    machine: Arc<Machine>,
    applier: Arc<Applier>,
    converged: watch::Receiver<Arc<Running>>,
    shutdown: Shutdown,
) -> daemon::Outcome {
    let running = applier.running();
    let is_control_plane = running.config.role != Role::Worker;
    let proxy = TcpListener::bind(api_proxy::ADDRESS).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(task::lasting("API proxy", api_proxy::run(proxy, machine.clone(), converged.clone())));
    let tls = api::tls::configured(applier.clone());
    let listener = listen(machine_api::PORT).await?;
    let first_token = running.config.machine.token.clone().filter(|_| is_control_plane);
    let peers = {
        let machine = machine.clone();
        let applier = applier.clone();
        move || applier.running().peers(&machine)
    };
    revocations::follow(machine.clone(), peers, shutdown.clone());
    images::load(&machine);
    let api = Api::running(machine.clone(), applier.clone());
    machine.phase.send_replace(Phase::Running);
    // A bootstrap must come after the first target.
    let changes = machine.membership.changes.lock().await;
    let wanted = membership::first_target(&machine, &running);
    let serving = tokio::spawn(task::lasting("machine API", api::serve(listener, tls, api, shutdown.clone())));
    machine.stages.done("machine-api", format!("port {}", machine_api::PORT));
    target(&machine, wanted).await;
    machine.stages.done("target", format!("{wanted:?}"));
    drop(changes);
    if is_control_plane {
        tasks.spawn(task::lasting(
            "tenure",
            crate::identity::tenure::run(machine.clone(), running.node.hostname.clone()),
        ));
        tasks.spawn(task::lasting("membership", membership::run(machine.clone(), converged)));
    }
    tasks.spawn(task::lasting("images", provide_images(machine.clone(), applier)));
    let gc = tokio::spawn(task::lasting("runtime GC", runtime_gc::run(machine.clone())));
    let bootstrap =
        first_token.map(|token| tokio::spawn(task::finite("bootstrap token", tokens::bootstrap(machine, token))));
    shutdown.wait().await;
    if let Some(bootstrap) = bootstrap {
        bootstrap.abort();
    }
    gc.abort();
    drop(tasks);
    let _ = serving.await;
    Ok(())
}

async fn provide_images(machine: Arc<Machine>, applier: Arc<Applier>) {
    images::import_shipped(&machine).await;
    images::follow(&machine, || applier.running().peers(&machine)).await;
}

async fn bring_up(machine: &Machine, wanted: Desired, id: &str) -> Network {
    let mut backoff = Backoff::default();
    loop {
        match Network::bring_up(machine, wanted.clone(), id).await {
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
