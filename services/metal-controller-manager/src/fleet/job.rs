//! Carries out a [`Job`].

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bmc::{Action, Bmc, Error, Identity, Settings};
use client::{Client, resource};
use controller::Informer;
use futures_util::future::join_all;
use tokio::time::timeout;
use tracing::{info, warn};

use super::evacuation;
use super::kinds::{MACHINES, Machine, Node, Reason, reason};
use super::plan::{Job, JobReport, NO_NETWORK_BOOT, UNAUTHORIZED, WAKE_ON_LAN};

/// The only namespace whose Secrets this process may read.
pub const NAMESPACE: &str = "corten-machines";
const BMC_TIMEOUT: Duration = Duration::from_secs(30);
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// How a BMC is reached, or why it cannot be.
pub type Access = Result<Settings, Reason>;

pub fn access(machine: &Machine, secrets: &Informer) -> Access {
    let Some(bmc) = &machine.spec.bmc else { return Ok(Settings::default()) };
    let credential = |key: &str| {
        let name = match (&bmc.secret_ref, machine.wakes_on_lan()) {
            (None, true) => return Ok(String::new()),
            (Some(_), true) => return Err(reason("Invalid", "spec.bmc.secretRef: Wake-on-LAN has no password")),
            (None, false) => return Err(reason("NoSecret", "spec.bmc.secretRef is not set")),
            (Some(reference), false) => &reference.name,
        };
        let secret = secrets.get(NAMESPACE, name);
        let bytes = secret.and_then(|secret| BASE64_STANDARD.decode(secret["data"][key].as_str()?).ok());
        let missing = || reason("NoSecret", format!("spec.bmc.secretRef: no Secret {NAMESPACE}/{name} with a {key}"));
        bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(missing)
    };
    Ok(Settings {
        url: bmc.url.clone(),
        username: credential("username")?,
        password: credential("password")?,
        fingerprint: bmc.fingerprint.clone(),
        macs: machine.spec.macs.clone(),
    })
}

#[derive(Clone)]
pub struct Runner {
    pub client: Client,
    pub kubeconfig: PathBuf,
}

impl Runner {
    pub async fn run(&self, job: &Job, access: Access) -> JobReport {
        let machine = job.machine.metadata.name.as_str();
        let mut is_evacuated = None;
        if job.checks_evacuation {
            let found = evacuation::is_complete(&self.client, &job.machine).await;
            is_evacuated = Some(found.inspect_err(|error| warn!(machine, %error, "failed to list")).unwrap_or(false));
        }
        let bmc = access.and_then(|settings| Bmc::new(&settings, BMC_TIMEOUT).map_err(fault));
        let identity = match (&bmc, &job.identity, job.order) {
            (Err(why), ..) => Err(why.clone()),
            (_, Some(known), None) => Ok(known.clone()),
            // It takes a real BMC seconds to list its cards, while pods wait.
            (_, Some(known), Some(Action::On)) if job.machine.is_waking() => Ok(known.clone()),
            // Its address may have passed to another server's BMC.
            (Ok(bmc), ..) => bmc.identity().await.map_err(fault),
        };
        let mut order = None;
        if let Some(action) = job.order.filter(|_| is_evacuated != Some(false)) {
            let outcome = async { self.order(job, &bmc.clone()?, action, &identity).await }.await;
            info!(machine, ?action, ?outcome, "power order");
            order = Some((action, outcome));
        }
        let reading = async { Ok::<_, Reason>((identity?, bmc?.power().await.map_err(fault)?)) }.await;
        JobReport { at: Instant::now(), order, reading, is_evacuated }
    }

    async fn order(&self, job: &Job, bmc: &Bmc, action: Action, seen: &Result<Identity, Reason>) -> Result<(), Reason> {
        if action != Action::On || (job.boots_from_network && job.identity.is_some()) {
            if job.identity != Some(seen.clone()?) {
                return Err(reason("Outdated", "the BMC reports another identity than before"));
            }
            let answers = join_all(job.quorum.peers.iter().map(|peer| self.is_serving(*peer))).await;
            if answers.into_iter().filter(|is_serving| *is_serving).count() < job.quorum.needed {
                return Err(reason("Quorum", "too few of the other control-plane machines answer"));
            }
        }
        match timeout(API_TIMEOUT, self.is_current(job)).await {
            Ok(Ok(true)) if job.boots_from_network => start_from_network(bmc).await,
            Ok(Ok(true)) => bmc.set_power(action).await.map_err(fault),
            Ok(Ok(false)) => Err(reason("Outdated", "the Machine or its Node changed just before the order")),
            _ => Err(reason("CutOff", "the API server did not answer just before the order")),
        }
    }

    /// A Node can be Ready while its member of the store is dead. An API server uses only its own machine's member.
    async fn is_serving(&self, peer: IpAddr) -> bool {
        let server = format!("https://{}", SocketAddr::new(peer, 6443));
        let probe = async { Client::for_server(&self.kubeconfig, &server)?.get_text("/readyz").await };
        matches!(timeout(API_TIMEOUT, probe).await, Ok(Ok(_)))
    }

    /// The caches of a controller that is cut off look merely quiet, but these reads need the store's quorum.
    async fn is_current(&self, job: &Job) -> Result<bool, client::Error> {
        let name = &job.machine.metadata.name;
        let machine = Machine::from(&self.client.get(MACHINES, None, name).await?);
        let health = match self.client.get(resource::NODES, None, name).await {
            Err(error) if error.is_not_found() => None,
            node => Some(Node::from(&node?).health),
        };
        let wishes = |machine: &Machine| (machine.should_sleep, machine.stage(), machine.is_to_be_erased());
        Ok(health == job.health
            && machine.spec == job.machine.spec
            && machine.operation() == job.machine.operation()
            && wishes(&machine) == wishes(&job.machine))
    }
}

/// A refused override does not keep the server off: with blank disks, most boot from the network by themselves.
async fn start_from_network(bmc: &Bmc) -> Result<(), Reason> {
    let outcome = match bmc.boot_from_network().await {
        Ok(()) => Ok(()),
        Err(error @ (Error::Refused(_) | Error::Malformed(_) | Error::Unauthorized)) => {
            Err(reason(NO_NETWORK_BOOT, format!("started without a boot override: {error}")))
        }
        Err(error) => return Err(fault(error)),
    };
    bmc.set_power(Action::On).await.map_err(fault).and(outcome)
}

fn fault(error: Error) -> Reason {
    let name = match error {
        Error::Invalid { .. } => "Invalid",
        Error::Unreachable(_) | Error::Timeout => "Unreachable",
        Error::Fingerprint { .. } => "UnknownCertificate",
        Error::Unauthorized => UNAUTHORIZED,
        Error::Refused(_) | Error::Malformed(_) => "BMCError",
        Error::Unsupported => WAKE_ON_LAN,
    };
    reason(name, error.to_string())
}
