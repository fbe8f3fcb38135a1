//! One attempt to take a Machine as far as it may go. It can be cancelled anywhere, and begun again.

use std::net::Ipv4Addr;
use std::sync::Arc;

use jiff::Timestamp;
use machine_config::DiskSelector;

use super::disk::{self, Target};
use super::kinds::{ProvisioningStatus, ProvisioningStep, Reason, reason};
use super::plan::MachineContext;
use super::server::Server;

/// The API server and the servers; in the simulation, stand-ins for them. A call that takes a [`Server`] reaches only
/// that boot of it.
pub(super) trait Environment {
    fn now(&self) -> Timestamp;
    /// Fails if the Machine has changed, or its Node has come or gone. Writes only what differs.
    async fn record(
        &self,
        context: &MachineContext,
        record: &ProvisioningStatus,
        server: Option<&Server>,
    ) -> Result<(), AttemptError>;
    /// Validates the Machine's configuration, and returns its conditions on the disk.
    fn selector(&self, context: &MachineContext) -> Result<DiskSelector, Reason>;
    async fn probe(&self, address: Ipv4Addr) -> Result<Server, Reason>;
    /// Sends the configuration without a token.
    async fn dry_run(&self, context: &MachineContext, server: &Server, target: &Target) -> Result<(), Reason>;
    async fn install(&self, server: &Server, device: &str) -> Result<(), Reason>;
    async fn configure(&self, context: &MachineContext, server: &Server, target: &Target) -> Result<(), Reason>;
}

#[derive(Debug, PartialEq)]
pub(super) enum AttemptError {
    /// The context is out of date, or the API server cannot tell.
    Stale,
    Failed(Reason),
}

impl From<Reason> for AttemptError {
    fn from(why: Reason) -> Self {
        Self::Failed(why)
    }
}

pub(super) async fn visit<S: Environment>(site: &S, context: MachineContext) -> Result<(), AttemptError> {
    let mut visit = Attempt { site, context, server: None };
    let outcome = visit.advance().await;
    if let Err(AttemptError::Failed(why)) = &outcome {
        visit.record(visit.context.at(ProvisioningStep::Failed, why.clone(), site.now())).await?;
    }
    outcome
}

struct Attempt<'a, S> {
    site: &'a S,
    context: MachineContext,
    server: Option<Server>,
}

impl<S: Environment> Attempt<'_, S> {
    async fn advance(&mut self) -> Result<(), AttemptError> {
        let site = self.site;
        if self.context.is_finished() {
            return self.record(self.context.finished(site.now())).await;
        }
        let miss = self.find().await;
        if !self.context.machine.spec.accepted {
            return self.record(self.context.unaccepted(site.now())).await;
        }
        let Some(server) = self.server.clone().filter(|server| !self.context.awaits_reboot_of(server)) else {
            let record = self.context.absent(miss, site.now());
            // That step has the server powered on, which should not be in vain.
            if record.step == ProvisioningStep::Booting {
                self.context.identify(None)?;
                site.selector(&self.context)?;
            }
            return self.record(record).await;
        };
        self.context.identify(Some(&server))?;
        let mut target = disk::choose(&self.context.machine, &site.selector(&self.context)?, &server)?;
        if let (Target::Install { device, .. }, true) = (&target, server.is_install_only) {
            self.record(self.context.before(&target, &server, site.now())).await?;
            return Ok(site.install(&server, device).await?);
        }
        // Even without its token, the configuration is not for a Machine that only the cache shows as accepted.
        site.record(&self.context, &self.context.machine.record, None).await?;
        site.dry_run(&self.context, &server, &target).await?;
        if let Target::Install { device, .. } = &target {
            self.record(self.context.before(&target, &server, site.now())).await?;
            site.install(&server, device).await?;
            target = Target::Installed { device: Some(device.clone()) };
        }
        self.record(self.context.before(&target, &server, site.now())).await?;
        match site.configure(&self.context, &server, &target).await {
            // Its reboot may have cut off the answer. The next visit finds out.
            Err(why) if why.name == super::server::UNREACHABLE => Ok(()),
            outcome => Ok(outcome?),
        }
    }

    /// Looks for a server in maintenance mode with one of the Machine's cards. Returns what else it last found.
    async fn find(&mut self) -> Option<Reason> {
        let mut miss = None;
        for address in self.context.addresses() {
            match self.site.probe(address).await {
                Ok(server) if server.macs().iter().any(|mac| self.context.machine.spec.macs.contains(mac)) => {
                    self.server = Some(server);
                    return None;
                }
                Ok(_) => miss = Some(reason("NotFound", format!("another server is at {address}"))),
                Err(why) => miss = Some(why),
            }
        }
        miss
    }

    async fn record(&mut self, mut record: ProvisioningStatus) -> Result<(), AttemptError> {
        if let Some(server) = &self.server {
            (record.address, record.fingerprint) = (Some(server.address), Some(server.fingerprint.clone()));
        } else if record == self.context.machine.record {
            return Ok(());
        }
        self.site.record(&self.context, &record, self.server.as_ref()).await?;
        let machine = Arc::make_mut(&mut self.context.machine);
        machine.record = record;
        if let Some(server) = &self.server {
            machine.inventory_macs = server.macs();
        }
        Ok(())
    }
}
