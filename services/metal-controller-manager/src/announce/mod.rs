//! Announces load balancer addresses at layer 2. It runs on every machine.
//!
//! An address is never assigned to an interface. One machine, its announcer, answers ARP and NDP requests for it, and
//! kube-proxy translates the traffic. Four times a second, each announcer broadcasts a *claim*, which lists the
//! addresses that it holds. When an announcer fails, another machine takes over within two seconds, and updates the
//! neighbors' caches with gratuitous ARP or unsolicited neighbor advertisements. Failover neither reads nor writes the
//! API, because the control plane may have failed too. While no Service has an address, no packet socket is open.
//!
//! [`watches`] reports the cluster's objects to [`servable`], which selects the addresses that this machine can serve.
//! The controller in this file has [`links`] choose an interface for each, and hands the result to the thread of
//! [`speaker`]. That thread runs the [`election`] of announcers, in which it exchanges [`claims`] over its [`sockets`].

mod api_probe;
mod claims;
mod election;
mod groups;
mod links;
mod servable;
mod sockets;
mod speaker;
#[cfg(test)]
mod tests;
mod watches;

use std::fmt;
use std::time::Duration;

use client::Client;
use controller::{Action, Controller, Error, WorkQueue};
use daemon::backoff::Backoff;
use daemon::{Outcome, Shutdown};
use futures_util::{FutureExt as _, Stream, stream};
use netlink::LinkMonitor;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use self::api_probe::ApiProbe;
use self::links::Binder;
use self::servable::Servable;
use self::speaker::Candidate;

/// Backoff after an interface error. It is short, because a load balancer may be unreachable meanwhile.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
/// How long to collect link changes before reacting, because pod interfaces come and go in bursts.
const LINK_CHANGE_DELAY: Duration = Duration::from_secs(2);

/// The two jobs of the controller, which are the keys of its work queue.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Job {
    /// Tells the speaker about changes of this machine's health and of the addresses that it can serve.
    Addresses,
    /// Reads the network interfaces, and chooses one for each address that needs it.
    Interfaces,
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Job::Addresses => "addresses",
            Job::Interfaces => "interfaces",
        })
    }
}

/// Runs until `shutdown`, and then releases this machine's addresses. Services are watched through `services_client`.
pub async fn run(client: &Client, services_client: &Client, node_name: &str, shutdown: &Shutdown) -> Outcome {
    let candidate = watch::Sender::default();
    let mut is_announcing = speaker::start(candidate.subscribe())?;
    let announcer = Announcer {
        servable: watch::Sender::new(Servable::new(node_name)),
        api_probe: ApiProbe::start(client.clone(), is_announcing.clone()),
        binder: Mutex::default(),
        candidate,
        queue: WorkQueue::new(),
    };
    let mut controller = Controller::with_queue("layer2-announcer", announcer.queue.clone())
        .backoff(RETRY)
        .reconcile_on(on_change(announcer.servable.subscribe(), Job::Addresses))
        .reconcile_on(on_change(announcer.api_probe.subscribe(), Job::Addresses));
    match LinkMonitor::new() {
        Ok(monitor) => controller = controller.reconcile_on(on_link_change(monitor)),
        Err(error) => warn!(%error, "cannot monitor changes of network interfaces"),
    }
    tokio::select! {
        () = shutdown.wait() => {}
        () = watches::run(client, services_client, node_name, &announcer.servable) => {}
        () = controller.run(|job| announcer.reconcile(job)) => {}
    }
    // Dropping the announcer closes the `candidate` channel, which tells the speaker to release its addresses. The loop
    // waits until the speaker has finished and has closed the `is_announcing` channel.
    drop(announcer);
    while is_announcing.changed().await.is_ok() {}
    Ok(())
}

/// Yields `job` whenever the value of a channel changes.
fn on_change<T: Send + Sync>(receiver: watch::Receiver<T>, job: Job) -> impl Stream<Item = Job> + Send {
    stream::unfold(receiver, move |mut receiver| async move {
        receiver.changed().await.ok()?;
        Some((job, receiver))
    })
}

/// Yields once after each burst of changes of links or their addresses, such as a new VLAN for a pool.
fn on_link_change(monitor: LinkMonitor) -> impl Stream<Item = Job> + Send {
    stream::unfold(monitor, |mut monitor| async move {
        monitor.changed().await;
        tokio::time::sleep(LINK_CHANGE_DELAY).await;
        // Discard the notifications that have arrived meanwhile.
        while monitor.changed().now_or_never().is_some() {}
        Some((Job::Interfaces, monitor))
    })
}

struct Announcer {
    servable: watch::Sender<Servable>,
    api_probe: ApiProbe,
    /// Chooses the interface for each address.
    binder: Mutex<Binder>,
    /// Tells the speaker's thread whether this machine is healthy, and which interface each address is bound to.
    candidate: watch::Sender<Candidate>,
    queue: WorkQueue<Job>,
}

impl Announcer {
    async fn reconcile(&self, job: Job) -> Result<Action, Error> {
        match job {
            Job::Addresses => self.update_addresses(),
            Job::Interfaces => self.bind_addresses().await?,
        }
        Ok(Action::AwaitChange)
    }

    fn update_addresses(&self) {
        let mut changes = Vec::new();
        self.servable.send_if_modified(|servable| {
            changes = servable.take_changes();
            // Do not notify the channel's receivers, because a notification would trigger this job again.
            false
        });
        let healthy = self.api_probe.is_reachable() && self.servable.borrow().is_node_ready();
        let mut binder = self.binder.lock();
        self.candidate.send_if_modified(|candidate| {
            let is_health_changed = candidate.healthy != healthy;
            candidate.healthy = healthy;
            let are_bindings_changed = binder.apply(&changes, &mut candidate.bindings);
            is_health_changed || are_bindings_changed
        });
        if binder.has_new_addresses() {
            self.queue.add(Job::Interfaces);
        }
    }

    async fn bind_addresses(&self) -> Result<(), Error> {
        let is_idle = self.binder.lock().is_all_bound() && self.candidate.borrow().bindings.is_empty();
        if is_idle {
            return Ok(());
        }
        // Changes of routes are not monitored, so the interfaces are also read again for each new address.
        let interfaces = links::read_interfaces().await.map_err(|error| Error::Other(error.into()))?;
        let mut binder = self.binder.lock();
        self.candidate.send_if_modified(|candidate| binder.bind(interfaces, &mut candidate.bindings));
        match binder.first_unbound() {
            None => Ok(()),
            Some(ip) => Err(Error::Object(format!(
                "{ip}: the address is a router's, or there is no interface on which to announce it"
            ))),
        }
    }
}
