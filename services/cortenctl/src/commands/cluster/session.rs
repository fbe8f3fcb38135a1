//! Connects to machines during `cortenctl cluster`, and retries while they reboot.
//!
//! A machine without a configuration is in maintenance mode, and has a self-signed certificate. Once configured, it
//! gets a certificate from the cluster's CA, and may move from its DHCP address to a static address.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::{Either, select, select_ok};
use machine_api::v1::{Mode, VersionRequest, VersionResponse};
use rustls::ClientConfig;
use tonic::{Code, Status};

use super::Common;
use super::directory::ClusterDirectory;
use super::target::{self, Target};
use crate::causes::{LastError, Unhealthy};
use crate::commands::install::Installation;
use crate::commands::upgrade::disruption::Disruption;
use crate::connect::{self, Client, Credentials};
use crate::output::{is_refused_certificate, one_line};
use crate::progress::Progress;
use crate::{Global, context};

/// Polling is necessary, since nothing notifies a client when a machine boots or changes its mode.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A step fails after this many rejections in a row. A single rejection may come from a machine that is changing its
/// mode.
const MAX_REJECTIONS: u32 = 3;

/// An error that is not worth retrying.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Fatal(pub(super) String);

pub(super) struct Session<'a> {
    /// The cluster's directory or, with a cluster file, the file with the secrets.
    pub(super) directory: &'a Path,
    /// The installations by the addresses of their targets.
    pub(super) installations: BTreeMap<String, Installation>,
    /// `None` for a command that does not disrupt members.
    pub(super) disruption: Option<&'a Disruption>,
    pub(super) credentials: Credentials,
    /// Tells the user how to name the keys of another cluster.
    other_keys_hint: &'static str,
    /// The addresses at which the control plane may be.
    endpoints: Vec<String>,
    pub(super) global: &'a Global,
    timeout: Duration,
}

/// What a machine has reported about itself, and at which address.
pub(super) struct Answer {
    pub(super) address: String,
    pub(super) version: VersionResponse,
    /// A verified connection, if the machine has a certificate of this cluster. `None` means that the answer came over
    /// an unverified connection.
    pub(super) member: Option<Client>,
}

impl Answer {
    /// Returns the verified connection, or else the machine's own reason for not having joined.
    pub(super) fn require_member(&self) -> Result<Client, Unhealthy> {
        self.member.clone().ok_or_else(|| Unhealthy(format!("it has not joined: {}", self.version.reason)))
    }
}

impl<'a> Session<'a> {
    pub(super) fn new(
        args: &'a Common,
        directory: &ClusterDirectory,
        targets: &[Target],
        global: &'a Global,
    ) -> anyhow::Result<Self> {
        let installation = args.disk.read()?;
        let for_target = |target: &Target| Some((target.address.clone(), installation.clone()?));
        Ok(Self {
            directory: args.dir(),
            installations: targets.iter().filter_map(for_target).collect(),
            disruption: None,
            other_keys_hint: "name that cluster's directory with --dir",
            credentials: connect::credentials(&directory.context)?,
            endpoints: [directory.context.endpoints.clone(), target::endpoints(targets)].concat(),
            global,
            timeout: args.timeout,
        })
    }

    /// Starts a session for a cluster file. `global` must hold the credentials that were issued from the `secrets`.
    pub(super) fn for_file(secrets: &'a Path, global: &'a Global, timeout: Duration) -> anyhow::Result<Self> {
        let context = context::load(global)?;
        Ok(Self {
            directory: secrets,
            installations: BTreeMap::new(),
            disruption: None,
            other_keys_hint: "name that cluster's secrets with --secrets, export them again with `cortenctl cluster \
                              export` if you have rotated the CAs",
            credentials: connect::credentials(&context)?,
            endpoints: context.endpoints,
            global,
            timeout,
        })
    }

    /// Repeats `attempt` until it succeeds, fails permanently or times out. A spinner shows the last error.
    pub(super) async fn retry<T>(
        &self,
        target: &Target,
        activity: &str,
        attempt: impl AsyncFn() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let progress = Progress::spinner(&format!("{}: {activity}", target.address));
        let mut last_error = LastError::default();
        let attempts = async {
            let mut rejections = 0;
            loop {
                let error = match attempt().await {
                    Ok(value) => return Ok(value),
                    Err(error) => error,
                };
                rejections = if is_rejection(&error) { rejections + 1 } else { 0 };
                if error.is::<Fatal>() || rejections == MAX_REJECTIONS {
                    return Err(error);
                }
                last_error.record(&error);
                progress.reason(&one_line(&error));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let outcome = tokio::time::timeout(self.timeout, attempts).await;
        match outcome {
            Ok(result) => result,
            Err(_) => bail!("timed out {activity}: {last_error}"),
        }
    }

    /// Finds a machine at the address from the command line, or else at a static address from its configuration.
    pub(super) async fn find(&self, target: &Target) -> anyhow::Result<Answer> {
        let ask_static_address = async |address: &String| {
            // All addresses are tried concurrently, and this sleep gives the address from the command line a head
            // start. Trying them one after the other would be slow, because an address that the machine has left only
            // fails after a timeout.
            tokio::time::sleep(POLL_INTERVAL).await;
            let answer = self.ask(address).await?;
            let has_name = target.hostname.as_ref().is_none_or(|name| *name == answer.version.hostname);
            // A machine has its static address only once it is configured, so it cannot be in maintenance mode there.
            ensure!(has_name && answer.version.mode() != Mode::Maintenance, "another machine is at {address}");
            Ok(answer)
        };
        let given = pin!(self.ask(&target.address));
        if target.static_addresses.is_empty() {
            return given.await;
        }
        // The first successful answer wins. If all addresses fail, the error of the given address is returned.
        let any_static = select_ok(target.static_addresses.iter().map(|address| Box::pin(ask_static_address(address))));
        // `Left` means that `given` has finished first, and `Right` that `any_static` has. Each variant holds the
        // result and the other future. `select_ok` pairs its answer with the attempts that are unfinished.
        match select(given, any_static).await {
            Either::Left((Ok(answer), _)) | Either::Right((Ok((answer, _)), _)) => Ok(answer),
            Either::Left((Err(error), any_static)) => match any_static.await {
                Ok((answer, _unfinished)) => Ok(answer),
                Err(_) => Err(error),
            },
            Either::Right((Err(_), given)) => given.await,
        }
    }

    /// Asks for the machine's version. An unverified certificate is accepted only from a machine that cannot have
    /// the cluster's certificate yet: it is in maintenance mode, is still joining, or has a locked encrypted disk.
    async fn ask(&self, address: &str) -> anyhow::Result<Answer> {
        let ask_unverified = async |error: machine_client::Error| {
            let is_certificate_error =
                matches!(error, machine_client::Error::Clock { .. }) || pki::VerifyError::find_in(&error).is_some();
            ensure!(is_certificate_error, error);
            let version = self.open_with(address, pki::unverified_client()).await?.version(VersionRequest {}).await?;
            ensure!(matches!(version.get_ref().mode(), Mode::Maintenance | Mode::Joining | Mode::Locked), error);
            Ok(version)
        };
        let (version, member) = match self.credentials.open(address).await {
            Ok(mut client) => (client.version(VersionRequest {}).await?, Some(client)),
            Err(error) => (ask_unverified(error).await?, None),
        };
        Ok(Answer { address: address.to_owned(), version: version.into_inner(), member })
    }

    /// Connects to a machine that has no certificate of the cluster. The user must have chosen to trust the machine,
    /// with `--fingerprint` or `--insecure`.
    pub(super) async fn open_non_member(&self, address: &str) -> anyhow::Result<Client> {
        const UNVERIFIED: &str = "it has no certificate of this cluster yet: give the --fingerprint that its console \
                                  shows or, on a network that you trust, --insecure";
        const MISMATCH: &str =
            "its certificate has another fingerprint; each boot makes a new one, which the console shows";
        // `--fingerprint` sets `insecure` too.
        ensure!(self.global.insecure, Fatal(UNVERIFIED.to_owned()));
        let Some(pins) = &self.global.fingerprint else {
            return self.open_with(address, pki::unverified_client()).await;
        };
        for pin in pins.split(',') {
            match self.open_with(address, pki::pinned_client(pin)).await {
                Err(error) if one_line(&error).contains("another fingerprint") => {}
                outcome => return outcome,
            }
        }
        bail!(Fatal(MISMATCH.to_owned()))
    }

    /// Connects with the administrator's client certificate. A machine that belongs to another cluster rejects this
    /// certificate.
    async fn open_with(&self, address: &str, mut tls: ClientConfig) -> anyhow::Result<Client> {
        tls.client_auth_cert_resolver = self.credentials.tls.client_auth_cert_resolver.clone();
        match machine_client::open(address, tls).await.map_err(anyhow::Error::from) {
            Err(error) if is_refused_certificate(&one_line(&error)) => bail!(Fatal(format!(
                "it belongs to another cluster than the one in {}: {}, or reset the machine",
                self.directory.display(),
                self.other_keys_hint
            ))),
            outcome => outcome,
        }
    }

    /// Returns true if a machine of this cluster is at the address, and has the cluster's store.
    pub(super) async fn has_store(&self, address: &str) -> bool {
        self.ask(address).await.is_ok_and(|answer| answer.member.is_some() && !answer.version.store_address.is_empty())
    }

    /// Returns true if the member of this cluster with this host name is at the address.
    pub(super) async fn has_member(&self, address: &str, hostname: &str) -> bool {
        self.ask(address).await.is_ok_and(|answer| answer.member.is_some() && answer.version.hostname == hostname)
    }

    /// Connects to any control plane on which the store (Corten's etcd) is running.
    pub(super) async fn control_plane(&self) -> anyhow::Result<Client> {
        let open = async |address: &String| {
            let mut client = self.credentials.open(address).await?;
            let version = client.version(VersionRequest {}).await?.into_inner();
            ensure!(!version.store_address.is_empty(), "{address} has no store; `cluster create` bootstraps one");
            Ok(client)
        };
        let missing = || format!("no control plane of the cluster in {} answers", self.directory.display());
        ensure!(!self.endpoints.is_empty(), missing());
        let attempts = self.endpoints.iter().map(|address| Box::pin(open(address)));
        let (client, _unfinished) = select_ok(attempts).await.with_context(missing)?;
        Ok(client)
    }
}

/// Returns true if the machine has answered with an error, as opposed to being unreachable or busy.
fn is_rejection(error: &anyhow::Error) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, Unavailable, Unknown};
    let code = error.downcast_ref::<Status>().map(Status::code);
    code.is_some_and(|code| !matches!(code, Aborted | Cancelled | DeadlineExceeded | Unavailable | Unknown))
}
