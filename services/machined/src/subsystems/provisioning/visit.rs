//! One attempt to take a Machine as far as it may go. It can be cancelled anywhere, and begun again.

use std::net::Ipv4Addr;
use std::sync::Arc;

use jiff::Timestamp;
use machine_config::DiskSelector;

use super::disk::{self, Target};
use super::kinds::{Reason, Record, Step, reason};
use super::plan::Case;
use super::server::Server;

/// The API server and the servers; in the simulation, stand-ins for them. A call that takes a [`Server`] reaches only
/// that boot of it.
pub(super) trait Site {
    fn now(&self) -> Timestamp;
    /// Fails if the Machine has changed, or its Node has come or gone. Writes only what differs.
    async fn record(&self, case: &Case, record: &Record, server: Option<&Server>) -> Result<(), Halt>;
    /// Validates the Machine's configuration, and returns its conditions on the disk.
    fn selector(&self, case: &Case) -> Result<DiskSelector, Reason>;
    async fn probe(&self, address: Ipv4Addr) -> Result<Server, Reason>;
    /// Sends the configuration without a token.
    async fn dry_run(&self, case: &Case, server: &Server, target: &Target) -> Result<(), Reason>;
    async fn install(&self, server: &Server, device: &str) -> Result<(), Reason>;
    async fn configure(&self, case: &Case, server: &Server, target: &Target) -> Result<(), Reason>;
}

#[derive(Debug, PartialEq)]
pub(super) enum Halt {
    /// The case is out of date, or the API server cannot tell.
    Stale,
    Failed(Reason),
}

impl From<Reason> for Halt {
    fn from(why: Reason) -> Self {
        Self::Failed(why)
    }
}

pub(super) async fn visit<S: Site>(site: &S, case: Case) -> Result<(), Halt> {
    let mut visit = Visit { site, case, server: None };
    let outcome = visit.advance().await;
    if let Err(Halt::Failed(why)) = &outcome {
        visit.record(visit.case.at(Step::Failed, why.clone(), site.now())).await?;
    }
    outcome
}

struct Visit<'a, S> {
    site: &'a S,
    case: Case,
    server: Option<Server>,
}

impl<S: Site> Visit<'_, S> {
    async fn advance(&mut self) -> Result<(), Halt> {
        let site = self.site;
        if self.case.is_finished() {
            return self.record(self.case.finished(site.now())).await;
        }
        let miss = self.find().await;
        if !self.case.machine.spec.accepted {
            return self.record(self.case.unaccepted(site.now())).await;
        }
        let Some(server) = self.server.clone().filter(|server| !self.case.awaits_reboot_of(server)) else {
            let record = self.case.absent(miss, site.now());
            // That step has the server powered on, which should not be in vain.
            if record.step == Step::Booting {
                self.case.identify(None)?;
                site.selector(&self.case)?;
            }
            return self.record(record).await;
        };
        self.case.identify(Some(&server))?;
        let mut target = disk::choose(&self.case.machine, &site.selector(&self.case)?, &server)?;
        if let (Target::Install { device, .. }, true) = (&target, server.only_installs) {
            self.record(self.case.before(&target, &server, site.now())).await?;
            return Ok(site.install(&server, device).await?);
        }
        // Even without its token, the configuration is not for a Machine that only the cache shows as accepted.
        site.record(&self.case, &self.case.machine.record, None).await?;
        site.dry_run(&self.case, &server, &target).await?;
        if let Target::Install { device, .. } = &target {
            self.record(self.case.before(&target, &server, site.now())).await?;
            site.install(&server, device).await?;
            target = Target::Installed { device: Some(device.clone()) };
        }
        self.record(self.case.before(&target, &server, site.now())).await?;
        match site.configure(&self.case, &server, &target).await {
            // Its reboot may have cut off the answer. The next visit finds out.
            Err(why) if why.name == super::server::UNREACHABLE => Ok(()),
            outcome => Ok(outcome?),
        }
    }

    /// Looks for a server in maintenance mode with one of the Machine's cards. Returns what else it last found.
    async fn find(&mut self) -> Option<Reason> {
        let mut miss = None;
        for address in self.case.addresses() {
            match self.site.probe(address).await {
                Ok(server) if server.macs().iter().any(|mac| self.case.machine.spec.macs.contains(mac)) => {
                    self.server = Some(server);
                    return None;
                }
                Ok(_) => miss = Some(reason("NotFound", format!("another server is at {address}"))),
                Err(why) => miss = Some(why),
            }
        }
        miss
    }

    async fn record(&mut self, mut record: Record) -> Result<(), Halt> {
        if let Some(server) = &self.server {
            (record.address, record.fingerprint) = (Some(server.address), Some(server.fingerprint.clone()));
        } else if record == self.case.machine.record {
            return Ok(());
        }
        self.site.record(&self.case, &record, self.server.as_ref()).await?;
        let machine = Arc::make_mut(&mut self.case.machine);
        machine.record = record;
        if let Some(server) = &self.server {
            machine.seen_macs = server.macs();
        }
        Ok(())
    }
}
