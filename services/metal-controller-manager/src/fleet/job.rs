//! Carries out one [`Job`]: it may send a power command to a server's BMC, and then reads the power state.
//!
//! Jobs come from the *plan*, the controller's decision logic, which reads caches that may be stale. Just before a
//! command, the job therefore checks again that the BMC belongs to the same server, that the control plane keeps its
//! quorum, and that the Machine and its Node are unchanged.

use std::net::IpAddr;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bmc::{Action, Error, Identity, Settings};
use client::Client;
use controller::{Api, Informer};
use futures_util::future::join_all;
use metal_api::Machine;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::evacuation;
use super::kinds::{Node, SECRET_NAMESPACE, Secret};
use super::plan::{CommandResult, Evacuation, Job, JobReport, NO_NETWORK_BOOT, Reading, UNAUTHORIZED, WAKE_ON_LAN};
use super::reason::{Event, Events, Reason, reason};
use super::servers::{PowerControl, Servers};

const API_TIMEOUT: Duration = Duration::from_secs(5);

/// The address and credentials of a BMC, or the reason why they are not available.
pub type BmcAccess = Result<Settings, Reason>;

pub fn bmc_access(machine: &Machine, secrets: &Informer<Secret>) -> BmcAccess {
    let Some(bmc) = &machine.spec.bmc else { return Ok(Settings::default()) };
    let mut settings = Settings {
        url: bmc.url.clone(),
        fingerprint: bmc.fingerprint.clone(),
        macs: machine.spec.macs.clone(),
        ..Settings::default()
    };
    match &bmc.secret_ref {
        None if machine.uses_wake_on_lan() => {}
        None => return Err(reason("NoSecret", "spec.bmc.secretRef is not set")),
        Some(_) if machine.uses_wake_on_lan() => {
            return Err(reason("Invalid", "spec.bmc.secretRef: Wake-on-LAN has no password"));
        }
        Some(secret) => {
            settings.username = read_secret(secrets, &secret.name, "username")?;
            settings.password = read_secret(secrets, &secret.name, "password")?;
        }
    }
    Ok(settings)
}

fn read_secret(secrets: &Informer<Secret>, name: &str, key: &str) -> Result<String, Reason> {
    let missing =
        || reason("NoSecret", format!("spec.bmc.secretRef: no Secret {SECRET_NAMESPACE}/{name} with a {key}"));
    let secret = secrets.get(SECRET_NAMESPACE, name).ok_or_else(missing)?;
    let encoded = secret.data.get(key).ok_or_else(missing)?;
    let bytes = BASE64_STANDARD.decode(encoded).map_err(|_| missing())?;
    String::from_utf8(bytes).map_err(|_| missing())
}

/// The clients that all jobs share.
pub struct Runner<S> {
    pub client: Client,
    pub servers: S,
    pub events: Events,
}

impl<S: Servers> Runner<S> {
    pub async fn run(&self, job: &Job, access: BmcAccess) -> JobReport {
        let evacuation = self.check_evacuation(job).await;
        let bmc = access.and_then(|settings| self.servers.bmc(&settings).map_err(to_reason));
        let identity = match &bmc {
            Ok(bmc) => identify(job, bmc).await,
            Err(error) => Err(error.clone()),
        };
        let mut command = None;
        if let Some(action) = job.command
            && evacuation != Evacuation::Incomplete
        {
            let result = match &bmc {
                Ok(bmc) => self.send_command(job, bmc, action, &identity).await,
                Err(error) => Err(error.clone()),
            };
            info!(machine = job.machine.metadata.name, ?action, outcome = ?result, "outcome of a power command");
            if result.is_ok() {
                let event = Event::normal("PowerOrdered", format!("sent the power command {action:?}"));
                self.events.log_and_send(job.machine.as_ref(), event);
            }
            command = Some(CommandResult { action, result });
        }
        let reading = match (identity, bmc) {
            (Ok(identity), Ok(bmc)) => bmc.power().await.map(|power| Reading { identity, power }).map_err(to_reason),
            (Err(error), _) | (_, Err(error)) => Err(error),
        };
        JobReport { at: Instant::now().into_std(), command, reading, evacuation }
    }

    /// Checks, if the job asks for it, whether the pods have left the server's Node. No command is sent while this
    /// evacuation is incomplete.
    async fn check_evacuation(&self, job: &Job) -> Evacuation {
        if !job.checks_evacuation {
            return Evacuation::NotChecked;
        }
        match evacuation::is_complete(&self.client, &job.machine).await {
            Ok(true) => Evacuation::Complete,
            Ok(false) => Evacuation::Incomplete,
            Err(error) => {
                warn!(machine = job.machine.metadata.name, %error, "failed to check for remaining pods");
                Evacuation::Incomplete
            }
        }
    }

    /// Sends a power command if the facts on which the plan relied still hold. `identity` is what the BMC reports now.
    async fn send_command(
        &self,
        job: &Job,
        bmc: &S::Bmc,
        action: Action,
        identity: &Result<Identity, Reason>,
    ) -> Result<(), Reason> {
        // Before a power-off, check the BMC's identity and the control plane's quorum. A plain power-on does no harm,
        // and needs neither check. A network boot can lead to an installation, so it gets both checks if the plan knows
        // which server the BMC should report.
        let is_power_off = action != Action::On;
        if is_power_off || (job.boots_from_network && job.identity.is_some()) {
            let current_identity = identity.clone()?;
            if job.identity != Some(current_identity) {
                return Err(reason("Outdated", "the BMC reports another identity than before"));
            }
            let answers = join_all(job.quorum.peers.iter().map(|peer| self.is_serving(*peer))).await;
            if answers.into_iter().filter(|is_serving| *is_serving).count() < job.quorum.needed {
                return Err(reason("Quorum", "too few of the other control-plane machines answer"));
            }
        }
        match timeout(API_TIMEOUT, self.is_up_to_date(job)).await {
            Ok(Ok(true)) if job.boots_from_network => start_from_network(bmc).await,
            Ok(Ok(true)) => bmc.set_power(action).await.map_err(to_reason),
            Ok(Ok(false)) => Err(reason("Outdated", "the Machine or its Node changed just before the power command")),
            Ok(Err(_)) | Err(_) => Err(reason("CutOff", "the API server did not answer just before the power command")),
        }
    }

    /// Tests whether another control-plane machine takes part in the quorum of the store (the cluster's replicated
    /// database).
    ///
    /// The machine's Node can be Ready while its store member is down. Its API server is a better signal, because the
    /// API server uses only the local member and is not ready without it.
    async fn is_serving(&self, peer: IpAddr) -> bool {
        timeout(API_TIMEOUT, self.servers.is_api_server_ready(peer)).await.unwrap_or(false)
    }

    /// Reads the Machine and its Node from the API server, and compares them with what the plan saw.
    ///
    /// The caches do not reveal that the controller has lost its connection, because they merely stop changing. A
    /// direct read does reveal it, because the read fails unless it reaches an API server that has the store's quorum.
    async fn is_up_to_date(&self, job: &Job) -> Result<bool, client::Error> {
        let planned = job.machine.as_ref();
        let name = &planned.metadata.name;
        let Some(current) = Api::<Machine>::new(&self.client).get("", name).await? else { return Ok(false) };
        let node = Api::<Node>::new(&self.client).get("", name).await?;
        Ok(node.map(|node| node.health) == job.health
            && current.spec == planned.spec
            && current.active_operation() == planned.active_operation()
            && current.should_sleep() == planned.should_sleep()
            && current.provisioning_step() == planned.provisioning_step()
            && current.has_pending_erase_request() == planned.has_pending_erase_request())
    }
}

/// Returns the identity of the server behind a BMC. A real BMC takes seconds to list the server's NICs, so the identity
/// that the plan knows is reused if the job only reads the power state, or wakes a server that pods are waiting for.
async fn identify(job: &Job, bmc: &impl PowerControl) -> Result<Identity, Reason> {
    let is_wake_up = job.command == Some(Action::On) && job.machine.is_waking();
    match &job.identity {
        Some(known) if job.command.is_none() || is_wake_up => Ok(known.clone()),
        // The BMC's IP address may have been given to another server's BMC since the last reading.
        _ => bmc.identity().await.map_err(to_reason),
    }
}

/// Powers a server on with a one-time override of its boot order.
///
/// If the BMC rejects the override, the server is started anyway and the rejection is returned. Most servers boot from
/// the network by themselves when their disks are blank.
async fn start_from_network(bmc: &impl PowerControl) -> Result<(), Reason> {
    let override_result = match bmc.boot_from_network().await {
        Ok(()) => Ok(()),
        Err(error @ (Error::Refused(_) | Error::Malformed(_) | Error::Unauthorized)) => {
            Err(reason(NO_NETWORK_BOOT, format!("started without a boot override: {error}")))
        }
        Err(error) => return Err(to_reason(error)),
    };
    bmc.set_power(Action::On).await.map_err(to_reason)?;
    override_result
}

fn to_reason(error: Error) -> Reason {
    let name = match error {
        Error::Invalid { .. } => "Invalid",
        Error::Unreachable(_) | Error::Timeout => "Unreachable",
        Error::Fingerprint { .. } => "UnknownCertificate",
        Error::Unauthorized => UNAUTHORIZED,
        Error::Refused(_) | Error::Malformed(_) => "BMCError",
        // Wake-on-LAN can only power a server on, and rejects all other requests as unsupported.
        Error::Unsupported => WAKE_ON_LAN,
    };
    reason(name, error.to_string())
}
