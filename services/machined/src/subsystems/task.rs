//! The types with which the table of subsystems describes a task: when it starts, on which machines, with which inputs,
//! and how it ends.

use std::collections::BTreeSet;
use std::sync::Arc;

use daemon::Shutdown;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::network::{self, Network};
use crate::config::{Publisher, Running, Subscription};
use crate::machine::Machine;

/// The milestones of a configured machine's boot, in their order. Each may take arbitrarily long to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The configuration is loaded, and the TPM is locked, so that it releases no disk key until the next boot.
    Config,
    /// The clock is no earlier than the last known time. The boot's first steps that can block come after this.
    Clock,
    /// The stored layers (optional images with drivers) are mounted, and the configured kernel modules are loaded.
    Drivers,
    /// The user volumes are mounted, or the boot has given up on them.
    Volumes,
    /// Virtual functions and links are set up, and DHCP has begun.
    Links,
    /// The machine has an address, and the sysctls are set.
    Address,
    /// The clock is good enough for TLS, or the boot has given up on NTP.
    Time,
    /// The certificates and the services' files are written. A worker has joined.
    Credentials,
    /// The ports are bound, but the machine API does not answer yet.
    Listening,
    /// The machine API answers, and PID 1 is starting the services.
    Target,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// Never returns, and is aborted at shutdown.
    Lasting,
    /// Returns when its work is done, or is aborted at shutdown.
    Finite,
    /// Cleans up and returns at shutdown, and machined waits for it.
    Graceful,
}

/// Creates a task's future. Returns `None` if the boot has not provided one of the task's inputs yet.
pub(super) type Start = fn(&mut Inputs) -> Option<BoxFuture<'static, ()>>;

pub(super) struct Task {
    /// The name in the log and in the task list of `daemon::task`.
    pub(super) name: &'static str,
    pub(super) after: Stage,
    pub(super) lifetime: Lifetime,
    pub(super) control_plane_only: bool,
    pub(super) start: Start,
}

impl Task {
    pub(super) const fn control_plane_only(self) -> Self {
        Self { control_plane_only: true, ..self }
    }
}

pub(super) const fn lasting(name: &'static str, after: Stage, start: Start) -> Task {
    Task { name, after, lifetime: Lifetime::Lasting, control_plane_only: false, start }
}

pub(super) const fn finite(name: &'static str, after: Stage, start: Start) -> Task {
    Task { lifetime: Lifetime::Finite, ..lasting(name, after, start) }
}

pub(super) const fn graceful(name: &'static str, after: Stage, start: Start) -> Task {
    Task { lifetime: Lifetime::Graceful, ..lasting(name, after, start) }
}

/// The values that tasks start with. The boot fills them in as it goes.
pub(crate) struct Inputs {
    pub(crate) machine: Arc<Machine>,
    pub(crate) publisher: Publisher,
    pub(crate) shutdown: Shutdown,
    /// Present from [`Stage::Links`] on.
    pub(crate) network_status: Option<watch::Receiver<network::Status>>,
    /// Present at [`Stage::Credentials`]. The one task that reconfigures the network takes it.
    pub(crate) network: Option<Network>,
    /// Present from [`Stage::Credentials`] on.
    pub(crate) running: Option<watch::Sender<Arc<Running>>>,
    /// Present at [`Stage::Listening`], for the API proxy.
    pub(crate) proxy_listener: Option<TcpListener>,
    /// The name of the subsystem whose task is being started.
    pub(super) subsystem: &'static str,
}

impl Inputs {
    pub(super) fn machine(&self) -> Arc<Machine> {
        self.machine.clone()
    }

    /// Subscribes to the configuration. Only one task of a subsystem may do so, since a subsystem has a single status.
    pub(super) fn subscribe(&self) -> Subscription {
        self.publisher.subscribe(self.subsystem)
    }

    pub(super) fn running(&self) -> Option<watch::Receiver<Arc<Running>>> {
        self.running.as_ref().map(watch::Sender::subscribe)
    }

    /// Returns a function that lists the current [`Running::peers`].
    pub(super) fn peers(&self) -> Option<impl Fn() -> BTreeSet<String> + Send + Sync + use<>> {
        let machine = self.machine();
        let running = self.running()?;
        Some(move || running.borrow().peers(&machine))
    }
}
