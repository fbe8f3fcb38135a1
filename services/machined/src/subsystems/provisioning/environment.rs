//! The real [`Environment`]: records and tokens in the API server, and calls to servers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use client::resource::NODES;
use client::{Client, Error, EventQueue, EventRecorder, Patch, Resource};
use jiff::Timestamp;
use machine_api::v1::Token;
use machine_config::DiskSelector;
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};

use super::attempt::{AttemptError, Environment};
use super::disk::Target;
use super::kinds::{MACHINES, Machine, ProvisioningStatus, ProvisioningStep, Reason, reason};
use super::plan::{ERASE_REFUSED, JOIN_TIMEOUT, MachineContext, WRITE_TIMEOUT};
use super::server::{Server, call};
use super::worker_config::{INVALID, WorkerConfig};
use crate::config::{self, Running};
use crate::identity::tokens;
use crate::machine::Paths;

pub(super) const INSTALL_FAILED: &str = "InstallFailed";
pub(super) const CONFIGURE_FAILED: &str = "ConfigureFailed";
/// Begins the description of a token, and is followed by the name.
const TOKEN_FOR: &str = "provisioning of the Machine ";
const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Cluster {
    pub(super) api: Client,
    pub(super) paths: Paths,
    pub(super) image: PathBuf,
    running: watch::Receiver<Arc<Running>>,
    recorder: EventRecorder,
    events: EventQueue,
    /// Held while tokens change, so that none is deleted just after it was renewed.
    tokens: Mutex<()>,
}

impl Cluster {
    pub(super) fn new(api: Client, paths: Paths, running: watch::Receiver<Arc<Running>>, image: PathBuf) -> Self {
        let recorder = EventRecorder::new(api.clone(), "machined", None);
        Self { api, paths, image, running, recorder, events: EventQueue::start(), tokens: Mutex::new(()) }
    }

    /// Deletes the tokens of Machines that have joined or gone, or are no longer accepted.
    pub(super) async fn revoke_tokens(&self, joining: &BTreeSet<String>) -> Result<(), Error> {
        let _changing = self.tokens.lock().await;
        for token in tokens::list(&self.api).await? {
            let Some(name) = token.description.strip_prefix(TOKEN_FOR) else { continue };
            // `joining` is from the cache, which may lag behind a new token.
            let is_needed = joining.contains(name)
                || self.get(MACHINES, name).await?.is_some_and(|it| Machine::from(&it).needs_token());
            if !is_needed {
                self.delete(&token).await?;
            }
        }
        Ok(())
    }

    /// Renews the Machine's token if it has one, since the server may be storing that for an earlier leader.
    async fn token(&self, name: &str) -> Result<String, Error> {
        let _changing = self.tokens.lock().await;
        let description = format!("{TOKEN_FOR}{name}");
        let old = tokens::list(&self.api).await?.into_iter().find(|token| token.description == description);
        if let Some(old) = &old {
            self.delete(old).await?;
        }
        let token = old.map_or_else(pki::bootstrap_token, |old| old.token);
        tokens::create(&self.api, &token, Some(JOIN_TIMEOUT), &description).await?;
        Ok(token)
    }

    async fn delete(&self, token: &Token) -> Result<(), Error> {
        tokens::delete(&self.api, token.token.split('.').next().unwrap_or_default()).await
    }

    async fn get(&self, resource: Resource<'static>, name: &str) -> Result<Option<Value>, Error> {
        match self.api.get(resource, None, name).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns false if the context is out of date.
    async fn write(
        &self,
        context: &MachineContext,
        record: &ProvisioningStatus,
        server: Option<&Server>,
    ) -> Result<bool, Error> {
        let Machine { name, record: old, .. } = &*context.machine;
        let Some(object) = self.get(MACHINES, name).await? else { return Ok(false) };
        if Machine::from(&object) != *context.machine
            || self.get(NODES, name).await?.is_some() != context.node.is_some()
        {
            return Ok(false);
        }
        let mut status = json!({"provisioning": record});
        match server.map(Server::inventory).filter(|new| *new != object["status"]["inventory"]) {
            Some(inventory) => status["inventory"] = inventory,
            None if record == old => return Ok(true),
            None => {}
        }
        let patch = json!({"metadata": {"resourceVersion": meta::resource_version(&object)}, "status": status});
        self.api.patch(MACHINES, None, name, Some("status"), &Patch::Merge(patch)).await?;
        let is_bad = record.step == ProvisioningStep::Failed || record.reason == ERASE_REFUSED;
        let joined_by_hand = old.since.is_empty() && record.step == ProvisioningStep::Provisioned;
        if record.reason != old.reason && (is_bad || !joined_by_hand) {
            tracing::info!(name, reason = record.reason, "provisioning: {}", record.message);
            let kind = if is_bad { "Warning" } else { "Normal" };
            self.events.note(&self.recorder, &object, kind, &record.reason, record.message.clone());
        }
        Ok(true)
    }

    fn worker(&self, context: &MachineContext) -> Result<WorkerConfig, Reason> {
        WorkerConfig::new(
            config::kept(&self.paths).map_err(|error| reason(INVALID, error.to_string()))?.tree(),
            context,
        )
    }
}

impl Environment for Cluster {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    async fn record(
        &self,
        context: &MachineContext,
        record: &ProvisioningStatus,
        server: Option<&Server>,
    ) -> Result<(), AttemptError> {
        // The other writers of the status answer each step with a write of their own.
        for _ in 0..5 {
            match self.write(context, record, server).await {
                Ok(is_current) => return is_current.then_some(()).ok_or(AttemptError::Stale),
                Err(error) if error.is_conflict() => {}
                Err(error) => {
                    tracing::info!(name = context.machine.name, "provisioning: cannot record the step: {error}");
                    break;
                }
            }
        }
        Err(AttemptError::Stale)
    }

    fn selector(&self, context: &MachineContext) -> Result<DiskSelector, Reason> {
        Ok(self.worker(context)?.selector)
    }

    async fn probe(&self, address: Ipv4Addr) -> Result<Server, Reason> {
        // A worker that cannot join tells the reason only to clients with a certificate.
        let mut tls = pki::unverified_client();
        pki::present(&mut tls, (*self.running.borrow().certificate).clone());
        call("NotFound", READ_TIMEOUT, Server::probe(address, tls)).await
    }

    async fn dry_run(&self, context: &MachineContext, server: &Server, target: &Target) -> Result<(), Reason> {
        let config = self.worker(context)?.text(target, None)?;
        call(INVALID, WRITE_TIMEOUT, server.apply(&config, true)).await
    }

    async fn install(&self, server: &Server, device: &str) -> Result<(), Reason> {
        call(INSTALL_FAILED, WRITE_TIMEOUT, server.install(device, &self.image)).await
    }

    async fn configure(&self, context: &MachineContext, server: &Server, target: &Target) -> Result<(), Reason> {
        let token = self.token(&context.machine.name).await;
        let token = token.map_err(|error| reason(CONFIGURE_FAILED, format!("cannot make a token: {error}")))?;
        let config = self.worker(context)?.text(target, Some(&token))?;
        call(CONFIGURE_FAILED, WRITE_TIMEOUT, server.apply(&config, false)).await
    }
}
