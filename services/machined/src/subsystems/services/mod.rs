//! Brings the network, the services' files and the services in line with each new configuration.
//!
//! A newer configuration cancels any wait for an address or for the control plane. If it did not, a configuration that
//! cuts the machine off could never be reverted.
//!
//! Certificates are renewed here too, so that their files have one writer. Services reload them without a restart.
//!
//! An optional service is *switched on* while its argument file exists, and *switched off* otherwise. The file is
//! written if the configuration enables the service, and `switches.rs` removes it if the configuration does not.

pub(crate) mod args;
mod bgp;
pub(crate) mod condition;
mod containerd;
mod dashboard;
mod local_storage;
pub(crate) mod macs;
mod plan;
pub(crate) mod sleep;
mod switches;
pub(crate) mod telemetry;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::Failure;
use daemon::backoff::Backoff;
use init_api::{Reply, Request, State};
use machine_config::{Config, Role};
use node_services::SERVICES;
use tokio::sync::watch;

use crate::config::Running;
use crate::host::files::{self, Entry};
use crate::identity::credentials::{self, GATEWAY_PROXY_FILE, Node};
use crate::identity::tenure::own_fingerprint;
use crate::identity::{certificates, join};
use crate::machine::Machine;
use crate::subsystems::network::{self, Desired, Network};

/// Exists only with the unified cgroup v2 hierarchy (cgroups(7)).
const CGROUP_V2: &str = "/sys/fs/cgroup/cgroup.controllers";
/// The delay before the certificates are first checked, so that the check does not slow down the boot.
const FIRST_CHECK: Duration = Duration::from_secs(10);
/// The interval for checking whether certificates need renewal. They are also checked whenever the clock is stepped,
/// since timers do not follow the wall clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

impl Running {
    /// Returns true if a certificate is missing or needs to be renewed.
    fn needs_new_certificates(&self) -> bool {
        self.lacks_certificate(&self.config) || self.leaves().iter().any(|leaf| leaf.is_due(pki::now()))
    }

    /// Returns true if `config` enables the gateway, but the machine's credentials were issued without the gateway's
    /// certificate.
    fn lacks_certificate(&self, config: &Config) -> bool {
        config.cluster.gateway_enabled && self.credentials.iter().all(|file| file.path != GATEWAY_PROXY_FILE)
    }

    /// Lists the files, or the parts of them, whose change needs a restart.
    fn restart_triggers(&self, machine: &Machine) -> Vec<Entry> {
        [plan::restart_triggers(&self.credentials), settings(machine, &self.config, &self.node)].concat()
    }

    /// Lists all files of the services: the credentials and the settings.
    fn files(&self, machine: &Machine) -> Vec<Entry> {
        [self.credentials.clone(), settings(machine, &self.config, &self.node)].concat()
    }

    /// Lists the services that `config` would restart, provided that the machine keeps its addresses.
    pub(crate) async fn restarts(&self, machine: &Machine, config: &Config) -> Result<Vec<&'static str>, pki::Error> {
        let credentials = match &config.role {
            Role::ControlPlane(keys) => {
                credentials::own_files(config, keys, &self.node, &own_fingerprint(&machine.paths))?
            }
            Role::Worker => join::stored(&machine.paths, &self.config, &self.node)
                .await
                .map_or_else(|| self.credentials.clone(), |stored| credentials::node_files(config, &stored)),
        };
        let files = [plan::restart_triggers(&credentials), settings(machine, config, &self.node)].concat();
        Ok(plan::restarts(&self.restart_triggers(machine), &files))
    }
}

/// Writes the files for the first configuration since machined started. `trial` is a configuration that was being tried
/// (`--mode try`) when machined last exited. Services may still be running with the trial's files, and are restarted if
/// those files change.
///
/// # Errors
/// Signing, writing a file, or switching a service on or off fails. A worker that cannot join retries instead.
pub(crate) async fn start(
    machine: &Machine,
    config: Arc<Config>,
    node: Node,
    trial: Option<&Config>,
) -> Result<Running, Failure> {
    let credentials = issue(machine, &config, &node).await?;
    machine.stages.done("pki", format!("{} files", credentials.len()));
    let running = Running::new(config, node, credentials)?;
    let files = running.files(machine);
    switches::turn_off(machine, &running.config).await?;
    match trial {
        None => files::write_all(&machine.paths, &files)?,
        Some(trial) => {
            let on_disk = |entry: Entry| {
                let content = std::fs::read_to_string(machine.paths.at(&entry.path)).ok()?;
                Some(Entry { content, ..entry })
            };
            let old: Vec<Entry> = settings(machine, trial, &running.node).into_iter().filter_map(on_disk).collect();
            replace(machine, &old, &files, &plan::restarts(&old, &files)).await?;
        }
    }
    machine.stages.done("services", format!("{} files", files.len()));
    Ok(running)
}

/// Follows `config`, and publishes each value on `running` once it has taken effect. Also renews the certificates.
pub(crate) async fn run(
    machine: Arc<Machine>,
    network: Network,
    config: watch::Receiver<Arc<Config>>,
    running: watch::Sender<Arc<Running>>,
) {
    let mut addresses =
        Addresses { status: network.status(), previous_addresses: running.borrow().node.addresses.clone() };
    let mut task = Task { machine, network, config, running, is_network_settled: true };
    let mut time = task.machine.time.subscribe();
    // The number of times that the clock had been stepped when the loop last looked.
    let mut clock_steps = 0;
    let mut renewal = Backoff::new(FIRST_CHECK, CHECK_INTERVAL);
    let mut pause = FIRST_CHECK;
    loop {
        let node = task.running.borrow().node.clone();
        // `is_changed` is true if the address or the configuration has changed. It is false after a step of the clock
        // or a timeout, which only cause a check of the certificates.
        let is_changed = tokio::select! {
            Ok(ip) = addresses.renumbered(&node) => {
                task.machine.console_warn(&format!("the machine's address has changed to {ip}"));
                task.is_network_settled = false;
                true
            }
            changed = task.config.changed() => if changed.is_err() { return } else { true },
            Ok(now) = async { time.wait_for(|time| time.steps != clock_steps).await.map(|time| time.steps) } => {
                clock_steps = now;
                false
            }
            () = tokio::time::sleep(pause) => false,
        };
        let is_renewal_due = !is_changed && task.running.borrow().needs_new_certificates();
        if !is_renewal_due {
            renewal.reset();
        }
        if !is_changed && !is_renewal_due {
            pause = CHECK_INTERVAL;
            continue;
        }
        // A worker keeps its old certificates if the control plane does not answer, so look again soon.
        pause = renewal.next_delay();
        let wanted = task.config.borrow_and_update().clone();
        let mut backoff = Backoff::default();
        while let Err(error) = task.converge(&wanted).await {
            task.machine.console_warn(&format!("applying the configuration: {error}"));
            // Retry after the delay, unless a newer configuration arrives first.
            if tokio::time::timeout(backoff.next_delay(), superseded(&task.config)).await.is_ok() {
                break;
            }
        }
    }
}

/// Notices a node IP that changes without a new configuration, as when a DHCP server renumbers its network.
struct Addresses {
    status: watch::Receiver<network::Status>,
    /// The machine's addresses when it last had all of its node IPs.
    previous_addresses: Vec<IpAddr>,
}

impl Addresses {
    /// Waits until a node IP of `node` has been replaced by a new address, and returns that address.
    async fn renumbered(&mut self, node: &Node) -> Result<IpAddr, watch::error::RecvError> {
        loop {
            if let Some(now) = &self.status.borrow_and_update().node {
                // Nothing has been renumbered while the machine still has all of its node IPs.
                if node.ips().all(|ip| now.addresses.contains(&ip)) {
                    self.previous_addresses.clone_from(&now.addresses);
                } else if let Some(ip) = plan::replacement_ip(node, &self.previous_addresses, now) {
                    return Ok(ip);
                }
            }
            self.status.changed().await?;
        }
    }
}

struct Task {
    machine: Arc<Machine>,
    network: Network,
    config: watch::Receiver<Arc<Config>>,
    running: watch::Sender<Arc<Running>>,
    /// True if the network is known to match the running configuration. It is false after a node IP has changed, or
    /// after a reconfiguration that has not been completed.
    is_network_settled: bool,
}

impl Task {
    /// Applies `wanted` to the network, the certificates, the files and the services, in this order. Returns `Ok`
    /// early if a newer configuration arrives during the wait for an address or for certificates.
    async fn converge(&mut self, wanted: &Arc<Config>) -> Result<(), Failure> {
        let old = self.running.borrow().clone();
        let desired = Desired::from_config(wanted);
        let changes_network = !self.is_network_settled || desired != Desired::from_config(&old.config);
        if changes_network {
            self.is_network_settled = false;
            match self.network.reconfigure(desired).await {
                // As at boot, a link that is missing must not hold up everything else.
                Err(error @ network::Error::Incomplete(_)) => self.machine.console_warn(&format!("network: {error}")),
                result => result?,
            }
        }
        let prepare = async {
            let node = if changes_network { self.network.wait_for_address().await } else { old.node.clone() };
            // A name from DHCP may change with the network, but the Node keeps its name until the next boot.
            let node = Node { hostname: old.node.hostname.clone(), ..node };
            let are_certificates_current =
                !old.needs_new_certificates() && certificates::issuers(&old.config) == certificates::issuers(wanted);
            let trusted = |config: &Config| (config.machine.trusted_cas(), config.cluster.trusted_cas());
            let is_unchanged = are_certificates_current && node == old.node && trusted(&old.config) == trusted(wanted);
            // A worker needs the control plane for new certificates, so it keeps the old ones if nothing has changed.
            let credentials = if is_unchanged && wanted.role == Role::Worker && !old.lacks_certificate(wanted) {
                old.credentials.clone()
            } else {
                let issued = issue(&self.machine, wanted, &node).await?;
                // Keep the old certificates if they are current and the new ones have the same names and CAs, so that
                // the files are not rewritten needlessly.
                let is_kept = are_certificates_current
                    && plan::restart_triggers(&old.credentials) == plan::restart_triggers(&issued);
                if is_kept { old.credentials.clone() } else { issued }
            };
            Running::new(wanted.clone(), node, credentials)
        };
        let new = tokio::select! {
            () = superseded(&self.config) => return Ok(()),
            new = prepare => new?,
        };
        let before = old.files(&self.machine);
        let after = new.files(&self.machine);
        let restarts = if old.leaves().iter().all(|leaf| leaf.is_valid(pki::now())) {
            plan::restarts(&old.restart_triggers(&self.machine), &new.restart_triggers(&self.machine))
        } else {
            // An invalid certificate means that the clock was far off. The services' tokens, leases and timers are then
            // wrong too, so any changed file causes a restart.
            plan::restarts(&before, &after)
        };
        switches::turn_off(&self.machine, wanted).await?;
        replace(&self.machine, &before, &after, &restarts).await?;
        if new.certificate.cert != old.certificate.cert {
            self.machine.console_info("certificates renewed");
        }
        self.is_network_settled = true;
        self.running.send_replace(Arc::new(new));
        Ok(())
    }
}

/// Waits for a newer configuration, without marking it as seen in `config`.
async fn superseded(config: &watch::Receiver<Arc<Config>>) {
    let _ = config.clone().changed().await;
}

/// Returns the files with the machine's credentials. A control plane signs its own, and a worker requests them.
async fn issue(machine: &Machine, config: &Config, node: &Node) -> Result<Vec<Entry>, pki::Error> {
    match &config.role {
        Role::ControlPlane(keys) => credentials::own_files(config, keys, node, &own_fingerprint(&machine.paths)),
        Role::Worker => Ok(credentials::node_files(config, &join::certificates(machine, config, node).await)),
    }
}

/// Renders the services' argument and configuration files.
fn settings(machine: &Machine, config: &Config, node: &Node) -> Vec<Entry> {
    args::files(config, node, machine.paths.at(CGROUP_V2).exists())
}

/// Replaces one set of files by another and restarts services, except those that an administrator has stopped.
async fn replace(machine: &Machine, old: &[Entry], new: &[Entry], restarts: &[&str]) -> Result<(), Failure> {
    let were_off: Vec<_> = SERVICES.iter().filter(|spec| machine.is_switched_off(spec)).collect();
    files::write_all(&machine.paths, new)?;
    for path in plan::obsolete(old, new) {
        let path = machine.paths.at(path);
        files::remove(&path)?;
        // Remove the directory too if it is now empty. As long as a registry has its own directory, even an empty one,
        // containerd does not use the default mirror for that registry.
        if let Some(directory) = path.parent() {
            let _ = std::fs::remove_dir(directory);
        }
    }
    let Reply::Services(services) = machine.init.call(Request::ServiceList).await? else {
        return Err("unexpected reply from init to ServiceList".into());
    };
    for service in services {
        // A `Waiting` service is skipped too. It has no process yet, and reads the new files when it starts.
        if restarts.contains(&service.name.as_str()) && !matches!(service.state, State::Stopped | State::Waiting) {
            tracing::info!("restarting {} for a new configuration", service.name);
            machine.init.call(Request::ServiceRestart(service.name)).await?;
        }
    }
    // Start the services that have just been switched on: they had no argument file before, and have one now.
    for spec in were_off.into_iter().filter(|spec| !machine.is_switched_off(spec)) {
        tracing::info!("switching on {}", spec.name);
        machine.init.call(Request::ServiceStart(spec.name.to_owned())).await?;
    }
    Ok(())
}
