//! The decisions of provisioning about one Machine: whether its server still needs work, where to look for it, and
//! which status to record. This module performs no I/O.
//!
//! An *erase request* is a value of `spec.erase`, which permits erasing the server's disk. Each value can be used only
//! once, and is then listed in the status. An *attempt* is one try to find, install or configure the server. To *probe*
//! a server is to query it while it runs in maintenance mode.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::time::rfc3339;
use jiff::Timestamp;
use metal_api::{ProvisioningStatus, ProvisioningStep};
use netboot_api::{Client, Progress};

use super::disk::Target;
use super::kinds::{MachineView, Node, Pool, Reason, reason};
use super::server::Server;

/// The time within which a configured server must register its Node. It is also the lifetime of its join token.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// The longest time that writing to a server's disk may take. The server cannot be probed meanwhile, because it does
/// not list its disks while it writes to one. A new leader must allow for a write that its predecessor has started.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(600);
pub(super) const ERASE_REFUSED: &str = "EraseRefused";
const NOT_JOINED: &str = "NotJoined";
/// The most addresses that one attempt probes.
const MAX_ADDRESSES: usize = 8;

/// Maps each MAC address to the names of the Machines that have it in their spec.
pub(super) type MacOwners = HashMap<String, Vec<String>>;

/// A Machine, together with everything else that provisioning knows about it.
#[derive(Debug, Clone, Default)]
pub(super) struct MachineContext {
    pub(super) machine: Arc<MachineView>,
    /// The Node that has the Machine's name.
    pub(super) node: Option<Arc<Node>>,
    /// The pools that select the Machine.
    pub(super) pools: Vec<Arc<Pool>>,
    /// What the `netboot` service has seen of the Machine's NICs.
    pub(super) netboot_clients: Vec<Client>,
    pub(super) mac_owners: Arc<MacOwners>,
}

impl MachineContext {
    /// Returns true if provisioning must not touch the server: either it is in use, or it once had a Node and nobody
    /// has asked to erase it.
    pub(super) fn is_finished(&self) -> bool {
        let machine = &self.machine;
        let is_to_be_erased = machine.pending_erase_request().is_some() || machine.status.erasing.is_some();
        self.is_in_use() || (machine.has_had_node() && !is_to_be_erased)
    }

    fn is_in_use(&self) -> bool {
        self.node.is_some() || self.machine.is_control_plane
    }

    /// Returns true if the server may have received its configuration, and should now boot from its disk. After the
    /// step Joining, `awaits_node` keeps this true until a new erase request asks for another installation.
    fn is_configured(&self) -> bool {
        let status = &self.machine.status;
        status.step == ProvisioningStep::Joining
            || (status.awaits_node && self.machine.pending_erase_request().is_none())
    }

    pub(super) fn may_boot_from_network(&self) -> bool {
        !self.machine.spec.paused && !self.is_finished() && !self.is_configured() && self.verify_identity(None).is_ok()
    }

    /// Returns true if `server` has just been installed and is about to reboot. Such a server still answers probes for
    /// a moment. An unchanged certificate fingerprint shows that it is still in the boot that installed it.
    pub(super) fn awaits_reboot_of(&self, server: &Server) -> bool {
        let status = &self.machine.status;
        server.is_install_only
            && status.step == ProvisioningStep::Installing
            && status.fingerprint.as_ref() == Some(&server.fingerprint)
    }

    /// Returns true if the server still needs work, or if the status of a finished Machine is outdated.
    pub(super) fn needs_attempt(&self, now: Timestamp) -> bool {
        if self.machine.spec.paused {
            // An erase request for a server that is in use must be rejected even while the Machine is paused. If it
            // stayed pending, it could erase the server once the Machine is resumed and its Node is gone. Any other
            // request must be recorded as seen, because a snapshot of the store may be taken during the pause.
            return self.machine.pending_erase_request().is_some();
        }
        !self.is_finished() || self.finished_status(now) != self.machine.status
    }

    /// Returns a text that summarizes the inputs of an attempt. If the text changes, the next attempt may have a
    /// different result.
    ///
    /// The text leaves out the Machine's status. If the status were included, recording a failure would start the next
    /// attempt without a backoff.
    pub(super) fn external_inputs(&self) -> String {
        let node = self.node.as_ref().map(|node| (node.address, &node.macs));
        let pools: BTreeSet<String> =
            self.pools.iter().map(|pool| format!("{:?}", (&pool.spec, &pool.decode_error))).collect();
        format!("{:?}", (&self.machine.spec, node, &self.netboot_clients, pools, self.verify_identity(None)))
    }

    /// Returns the addresses at which to look for the server. The address at which it was last found comes first, so
    /// that a forged DHCP request cannot divert provisioning to another host.
    pub(super) fn addresses(&self) -> Vec<Ipv4Addr> {
        let last: Option<Ipv4Addr> = self.machine.status.address.as_ref().and_then(|address| address.parse().ok());
        let requested = self.netboot_clients.iter().filter_map(|client| client.address);
        last.into_iter().chain(requested.filter(|address| Some(*address) != last)).take(MAX_ADDRESSES).collect()
    }

    /// Checks that the Machine has MAC addresses that no other Machine has. If `server` is given, all its MAC addresses
    /// are checked in the same way, and its UUID must match the spec.
    pub(super) fn verify_identity(&self, server: Option<&Server>) -> Result<(), Reason> {
        let MachineView { metadata, spec, .. } = self.machine.as_ref();
        if spec.macs.is_empty() {
            return Err(reason("NoMACs", "spec.macs is empty, so the server cannot be recognized"));
        }
        let server_macs = server.map(Server::macs).unwrap_or_default();
        for mac in spec.macs.iter().chain(&server_macs) {
            let owners = self.mac_owners.get(mac).into_iter().flatten();
            // `min` makes the message name the same Machine each time.
            if let Some(other) = owners.filter(|owner| **owner != metadata.name).min() {
                return Err(reason("MACClash", format!("the Machine {other} has {mac} too")));
            }
        }
        if let Some(server) = server
            && spec.uuid.is_some()
            && spec.uuid != server.uuid
        {
            let found = server.uuid.as_deref().unwrap_or("none");
            return Err(reason("WrongUUID", format!("spec.uuid: the server has {found}")));
        }
        Ok(())
    }

    /// Returns the Machine's status with this step and reason. `since` is kept if the step does not change.
    pub(super) fn status_at(&self, step: ProvisioningStep, reason: Reason, now: Timestamp) -> ProvisioningStatus {
        let old = self.machine.status.clone();
        let since = if step == old.step && !old.since.is_empty() { old.since.clone() } else { rfc3339(now) };
        ProvisioningStatus { step, since, reason: reason.name.to_owned(), message: reason.message, ..old }
    }

    /// Returns the status of a Machine for which [`Self::is_finished`] is true.
    ///
    /// A pending erase request is rejected and also marked as used. If it stayed pending, it would erase the disk when
    /// the Node is deleted some day, as happens when the autoscaler puts the server to sleep.
    pub(super) fn finished_status(&self, now: Timestamp) -> ProvisioningStatus {
        let machine = &self.machine;
        let pending_request = machine.pending_erase_request();
        // A rejected request is no longer pending afterwards, so the recorded reason keeps the rejection visible.
        let explanation = match &machine.spec.erase {
            Some(_) if pending_request.is_some() => reason(
                ERASE_REFUSED,
                "spec.erase is permanently refused: it was set on a control plane or a Machine with a Node",
            ),
            Some(_) if machine.status.reason == ERASE_REFUSED => reason(ERASE_REFUSED, &machine.status.message),
            Some(_) => reason("Joined", "it has joined, and spec.erase is used up; to erase again, append #2"),
            None => reason("Joined", "it has joined"),
        };
        let mut status = ProvisioningStatus {
            fingerprint: None,
            awaits_node: false,
            had_node: true,
            erasing: None,
            erasing_on: None,
            ..self.status_at(ProvisioningStep::Provisioned, explanation, now)
        };
        if let Some(request) = pending_request {
            status.used_erase_requests.push(request.clone());
        }
        // A server that is reset does not boot from the network, so it can later be found only at the address that its
        // Node had.
        if let Some(address) = self.node.as_ref().and_then(|node| node.address) {
            status.address = Some(address.to_string());
        }
        status
    }

    /// Returns the status that ties a pending erase request to the store's cluster ID, or that refuses the request if
    /// it was first seen under another ID.
    ///
    /// Each restore gives the store a new ID. A restored request may have been carried out or withdrawn after the
    /// snapshot was taken, so the disk may hold data that nobody has asked to erase.
    pub(super) fn status_for_store(&self, store_id: &str, now: Timestamp) -> ProvisioningStatus {
        let old = self.machine.status.clone();
        let Some(request) = self.machine.pending_erase_request() else { return old };
        if old.erase_seen.as_ref() != Some(request) {
            let erase_seen_in = Some(store_id.to_owned());
            return ProvisioningStatus { erase_seen: Some(request.clone()), erase_seen_in, ..old };
        }
        if old.erase_seen_in.as_deref() == Some(store_id) {
            return old;
        }
        let message = "spec.erase is permanently refused: it was set before the store was restored, and the disk may \
                       have new data; to erase it anyway, append a new number such as #2";
        let mut status = self.status_at(ProvisioningStep::Failed, reason(ERASE_REFUSED, message), now);
        status.used_erase_requests.push(request.clone());
        status
    }

    pub(super) fn not_accepted_status(&self, now: Timestamp) -> ProvisioningStatus {
        self.status_at(ProvisioningStep::Discovered, reason("NotAccepted", "it waits for spec.accepted"), now)
    }

    /// Returns the status of an accepted Machine whose server was not found in maintenance mode. `probe_error`
    /// describes what was found instead at the last address.
    pub(super) fn not_found_status(&self, probe_error: Option<Reason>, now: Timestamp) -> ProvisioningStatus {
        let old = &self.machine.status;
        // A missing or invalid time counts as long ago.
        let step_age = old.since.parse().map_or(Duration::MAX, |since| now.duration_since(since).unsigned_abs());
        // The server may still be writing to its disk, and cannot be probed until it has finished.
        if old.step == ProvisioningStep::Installing && step_age < WRITE_TIMEOUT {
            return old.clone();
        }
        let with_probe_error = |name: &'static str, message: &str| match &probe_error {
            Some(error) => reason(name, format!("{message}; {}", error.message)),
            None => reason(name, message),
        };
        if !self.is_configured() {
            return self.status_at(ProvisioningStep::Booting, with_probe_error("NotFound", self.boot_progress()), now);
        }
        // The server has been configured. The step becomes Failed once the join has timed out, and does not go back to
        // Joining.
        if old.reason == NOT_JOINED || (old.step == ProvisioningStep::Joining && step_age >= JOIN_TIMEOUT) {
            return self.status_at(
                ProvisioningStep::Failed,
                with_probe_error(NOT_JOINED, "no Node registered within an hour"),
                now,
            );
        }
        self.status_at(ProvisioningStep::Joining, with_probe_error("Joining", "it has no Node yet"), now)
    }

    /// Describes the progress of the network boot. If several NICs have tried to boot, the most advanced one is
    /// described.
    fn boot_progress(&self) -> &str {
        match self.netboot_clients.iter().max_by_key(|client| (client.progress, client.time)) {
            None => "it has not asked for a network boot",
            Some(Client { error: Some(error), .. }) => error,
            Some(Client { progress: Progress::Asked, .. }) => "it has asked to boot, but got no offer",
            Some(Client { progress: Progress::Offered, .. }) => "it was offered the image",
            Some(Client { progress: Progress::Loaded, .. }) => "it has loaded the image",
        }
    }

    /// Returns the status that must be recorded before `server` is installed or configured.
    ///
    /// A pending erase request is marked as used here. From then on the request is valid only for the current boot of
    /// this server. The fingerprint of the server's certificate identifies that boot.
    pub(super) fn status_before_writing(&self, target: &Target, server: &Server, now: Timestamp) -> ProvisioningStatus {
        let (step, explanation) = match target {
            Target::Install { devices, erases: false } => {
                (ProvisioningStep::Installing, reason("Installing", format!("installing on {}", devices.join(" and "))))
            }
            Target::Install { devices, erases: true } => (
                ProvisioningStep::Installing,
                reason("Erasing", format!("erasing {} by spec.erase, and installing there", devices.join(" and "))),
            ),
            Target::Installed { .. } => (ProvisioningStep::Joining, reason("Joining", "it gets its configuration")),
        };
        let mut status = self.status_at(step, explanation, now);
        // Each write restarts the step's timeout, even if the step stays the same.
        status.since = rfc3339(now);
        status.awaits_node = step == ProvisioningStep::Joining;
        if let Some(request) = self.machine.pending_erase_request() {
            status.used_erase_requests.push(request.clone());
            status.erasing = Some(request.clone());
            status.erasing_on = Some(server.fingerprint.clone());
        }
        status
    }
}
