//! The decisions about one Machine. Pure.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use netboot_api::{Client, Progress};

use super::disk::Target;
use super::kinds::{Machine, Node, Pool, ProvisioningStatus, ProvisioningStep, Reason, reason};
use super::server::Server;

/// Also the life of the token.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// A server does not list its disks while it writes to one, as it may for an earlier leader.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(600);
pub(super) const ERASE_REFUSED: &str = "EraseRefused";
const NOT_JOINED: &str = "NotJoined";

/// The names of the Machines that have each MAC address.
pub(super) type MacOwners = HashMap<String, Vec<String>>;

#[derive(Debug, Clone, Default)]
pub(super) struct MachineContext {
    pub(super) machine: Arc<Machine>,
    pub(super) node: Option<Arc<Node>>,
    pub(super) pools: Vec<Arc<Pool>>,
    /// What `netboot` knows of its cards.
    pub(super) heard: Vec<Client>,
    pub(super) claims: Arc<MacOwners>,
}

impl MachineContext {
    /// Returns true if the server is none of provisioning's business.
    pub(super) fn is_finished(&self) -> bool {
        let machine = &self.machine;
        let is_ordered = machine.pending_erase_request().is_some() || machine.record.erasing.is_some();
        self.is_in_use() || ((machine.had_node || machine.record.had_node) && !is_ordered)
    }

    fn is_in_use(&self) -> bool {
        self.node.is_some() || self.machine.is_control_plane
    }

    fn is_configured(&self) -> bool {
        let record = &self.machine.record;
        record.step == ProvisioningStep::Joining
            || (record.awaits_node && self.machine.pending_erase_request().is_none())
    }

    pub(super) fn may_boot(&self) -> bool {
        !self.machine.spec.paused && !self.is_finished() && !self.is_configured() && self.identify(None).is_ok()
    }

    /// A server still answers for a moment after an installation that ends with a reboot.
    pub(super) fn awaits_reboot_of(&self, server: &Server) -> bool {
        let ProvisioningStatus { step, fingerprint, .. } = &self.machine.record;
        server.is_install_only
            && *step == ProvisioningStep::Installing
            && fingerprint.as_ref() == Some(&server.fingerprint)
    }

    pub(super) fn needs_attempt(&self, now: Timestamp) -> bool {
        if self.machine.spec.paused {
            // A pause must not save an order from its refusal.
            return self.is_in_use() && self.machine.pending_erase_request().is_some();
        }
        !self.is_finished() || self.finished(now) != self.machine.record
    }

    /// Lists where to look. The last place comes first, so that a forged DHCP request cannot lead away from it.
    pub(super) fn addresses(&self) -> Vec<Ipv4Addr> {
        let last = self.machine.record.address;
        let others = self.heard.iter().filter_map(|it| it.address).filter(|address| Some(*address) != last);
        last.into_iter().chain(others).take(8).collect()
    }

    /// Checks the Machine's identity, and that of a server with one of its cards.
    pub(super) fn identify(&self, server: Option<&Server>) -> Result<(), Reason> {
        let Machine { name, spec, .. } = &*self.machine;
        if spec.macs.is_empty() {
            return Err(reason("NoMACs", "spec.macs is empty, so the server cannot be recognized"));
        }
        for mac in spec.macs.iter().chain(&server.map(Server::macs).unwrap_or_default()) {
            if let Some(other) = self.claims.get(mac).into_iter().flatten().filter(|other| *other != name).min() {
                return Err(reason("MACClash", format!("the Machine {other} has {mac} too")));
            }
        }
        match server.filter(|server| spec.uuid.is_some() && spec.uuid != server.uuid) {
            Some(Server { uuid, .. }) => {
                Err(reason("WrongUUID", format!("spec.uuid: the server has {}", uuid.as_deref().unwrap_or("none"))))
            }
            None => Ok(()),
        }
    }

    pub(super) fn at(&self, step: ProvisioningStep, why: Reason, now: Timestamp) -> ProvisioningStatus {
        let old = self.machine.record.clone();
        let goes_on = step == old.step && !old.since.is_empty();
        let since = if goes_on { old.since.clone() } else { apimachinery::time::rfc3339(now) };
        ProvisioningStatus { step, since, reason: why.name.to_owned(), message: why.message, ..old }
    }

    /// A refused order is spent too, or it would strike when the Node is gone one day, as during sleep.
    pub(super) fn finished(&self, now: Timestamp) -> ProvisioningStatus {
        let Machine { spec, record: old, .. } = &*self.machine;
        let why = match &spec.erase {
            Some(_) if self.machine.pending_erase_request().is_some() || old.reason == ERASE_REFUSED => reason(
                ERASE_REFUSED,
                "spec.erase is refused for good: it came for a control plane or a Machine with a Node",
            ),
            Some(_) => reason("Joined", "it has joined, and spec.erase is spent; for a new order, append #2"),
            None => reason("Joined", "it has joined"),
        };
        let mut record = self.at(ProvisioningStep::Provisioned, why, now);
        record.used_erase_requests.extend(self.machine.pending_erase_request().cloned());
        // After a reset it asks for no network boot.
        let address = self.node.as_ref().and_then(|node| node.address).or(old.address);
        ProvisioningStatus {
            address,
            fingerprint: None,
            awaits_node: false,
            had_node: true,
            erasing: None,
            erasing_on: None,
            ..record
        }
    }

    pub(super) fn unaccepted(&self, now: Timestamp) -> ProvisioningStatus {
        self.at(ProvisioningStep::Discovered, reason("NotAccepted", "it waits for spec.accepted"), now)
    }

    /// Says what becomes of an accepted Machine that is not in maintenance mode. `miss` is what was found instead.
    pub(super) fn absent(&self, miss: Option<Reason>, now: Timestamp) -> ProvisioningStatus {
        let old = &self.machine.record;
        let age = old.since.parse().map_or(Duration::MAX, |since| now.duration_since(since).unsigned_abs());
        let and = |text: &str| miss.as_ref().map_or(text.to_owned(), |miss| format!("{text}; {}", miss.message));
        let boot = match self.heard.iter().max_by_key(|it| (it.progress, it.time)) {
            None => "it has not asked for a network boot",
            Some(Client { error: Some(error), .. }) => error,
            Some(Client { progress: Progress::Asked, .. }) => "it was heard, but not offered the image",
            Some(Client { progress: Progress::Offered, .. }) => "it was offered the image",
            Some(Client { progress: Progress::Loaded, .. }) => "it has loaded the image",
        };
        let is_late = old.reason == NOT_JOINED || (old.step == ProvisioningStep::Joining && age >= JOIN_TIMEOUT);
        match old.step {
            ProvisioningStep::Installing if age < WRITE_TIMEOUT => old.clone(),
            _ if !self.is_configured() => self.at(ProvisioningStep::Booting, reason("NotFound", and(boot)), now),
            _ if is_late => self.at(ProvisioningStep::Failed, reason(NOT_JOINED, and("no Node came in an hour")), now),
            _ => self.at(ProvisioningStep::Joining, reason("Joining", and("it has no Node yet")), now),
        }
    }

    /// Announces the next write to `server`. A new order is spent here, and bound to this boot of that server.
    pub(super) fn before(&self, target: &Target, server: &Server, now: Timestamp) -> ProvisioningStatus {
        let (step, why) = match target {
            Target::Install { device, erases: false } => {
                (ProvisioningStep::Installing, reason("Installing", format!("installing on {device}")))
            }
            Target::Install { device, erases: true } => (
                ProvisioningStep::Installing,
                reason("Erasing", format!("erasing {device} by spec.erase, and installing on it")),
            ),
            Target::Installed { .. } => (ProvisioningStep::Joining, reason("Joining", "it gets its configuration")),
        };
        let mut record = ProvisioningStatus { since: apimachinery::time::rfc3339(now), ..self.at(step, why, now) };
        record.awaits_node = step == ProvisioningStep::Joining;
        if let Some(order) = self.machine.pending_erase_request() {
            record.used_erase_requests.push(order.clone());
            (record.erasing, record.erasing_on) = (Some(order.clone()), Some(server.fingerprint.clone()));
        }
        record
    }
}
