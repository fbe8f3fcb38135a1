//! Announces load balancer addresses at layer 2. An address is never assigned to an interface: its announcer answers
//! ARP and NDP for it, and kube-proxy translates the traffic. [`servable`] selects the addresses that this machine can
//! serve, [`election`] picks one announcer for each, [`claims`] is the wire format between them, [`speaker`] keeps
//! the time, and [`links`] does the I/O.
//!
//! Every machine is a candidate, and announcers broadcast their claims four times a second. When one fails, the best
//! remaining candidate takes over within two seconds and updates the neighbors' caches with gratuitous ARP or
//! unsolicited neighbor advertisements. Failover neither reads nor writes the API, because the control plane may have
//! failed too. While no Service has an address, no packet socket is open.

mod api_probe;
mod claims;
mod election;
mod groups;
mod links;
mod servable;
mod speaker;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use client::{Client, Resource, resource};
use controller::{Change, Changes, Informer, InformerParams};
use daemon::backoff::{Backoff, cooldown_after};
use daemon::{Outcome, Shutdown};
use load_balancer_class::{is_excluded, is_local, node_addresses};
use netlink::LinkMonitor;
use tokio::sync::watch;
use tracing::warn;

use self::api_probe::ApiProbe;
use self::links::Binding;
use self::speaker::Candidate;

/// Backoff after an interface error. It is short, because a load balancer may be unreachable meanwhile.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
const REBIND_DELAY: Duration = Duration::from_secs(2);

/// An informer that runs only while it is needed.
struct Subscription {
    informer: Informer,
    changes: Changes,
}

impl Subscription {
    fn start(client: &Client, resource: Resource<'static>, params: InformerParams) -> Subscription {
        let informer = Informer::start(client.with_watch_proxy().with_node_view(), resource, params);
        Subscription { changes: informer.subscribe(), informer }
    }
}

/// Waits for the next change, or forever if the informer is not running.
async fn next(subscription: &mut Option<Subscription>) -> Option<Change> {
    match subscription {
        Some(subscription) => subscription.changes.recv().await,
        None => std::future::pending().await,
    }
}

struct Announcer<'a> {
    client: &'a Client,
    node: &'a str,
    services: &'a Informer,
    /// All EndpointSlices, watched while a Service has externalTrafficPolicy Local.
    slices: Option<Subscription>,
    /// All Nodes, watched while any Service has an assigned address.
    nodes: Option<Subscription>,
    api_probe: ApiProbe,
    servable: BTreeSet<IpAddr>,
    candidate: watch::Sender<Candidate>,
    /// Time at which to retry after an interface error.
    retry: Option<Instant>,
    backoff: Backoff,
}

/// Runs until `shutdown`, then releases this machine's addresses.
pub async fn run(client: &Client, node: &str, services: &Informer, shutdown: &Shutdown) -> Outcome {
    let mut changes = services.subscribe();
    let candidate = watch::Sender::default();
    let mut announcing = speaker::start(candidate.subscribe())?;
    let mut announcer = Announcer {
        client,
        node,
        services,
        slices: None,
        nodes: None,
        api_probe: ApiProbe::start(client.clone(), announcing.clone()),
        servable: BTreeSet::new(),
        candidate,
        retry: None,
        backoff: RETRY,
    };
    let mut links = LinkMonitor::new().inspect_err(|error| warn!(%error, "not following changes of links")).ok();
    // A pass reads all Services, of which a tenant can make thousands.
    let mut rested = tokio::time::Instant::now();
    loop {
        let due = announcer.retry;
        let more = tokio::select! {
            () = shutdown.wait() => break,
            change = async { tokio::time::sleep_until(rested).await; changes.recv().await } => {
                while changes.try_recv().is_ok() {}
                let start = Instant::now();
                announcer.update_informers();
                rested = tokio::time::Instant::now() + cooldown_after(start.elapsed());
                change
            }
            change = next(&mut announcer.slices) => {
                while announcer.slices.as_mut().is_some_and(|subscription| subscription.changes.try_recv().is_ok()) {}
                change
            }
            change = next(&mut announcer.nodes) => {
                while announcer.nodes.as_mut().is_some_and(|subscription| subscription.changes.try_recv().is_ok()) {}
                change
            }
            () = announcer.api_probe.changed() => {
                announcer.reconcile().await;
                continue;
            }
            Some(_) = async { Some(links.as_mut()?.changed().await) } => {
                announcer.rebind_soon();
                continue;
            }
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {
                announcer.bind_addresses().await;
                continue;
            }
        };
        if more.is_none() {
            break;
        }
        announcer.reconcile().await;
    }
    drop(announcer);
    while announcing.changed().await.is_ok() {}
    Ok(())
}

impl Announcer<'_> {
    /// Starts or stops the Node and EndpointSlice informers, as the current Services require.
    fn update_informers(&mut self) {
        let services = self.services.list();
        let announced = || services.iter().filter(|service| servable::is_announced(service));
        if announced().next().is_none() {
            self.nodes = None;
        } else if self.nodes.is_none() {
            let params = InformerParams { trim: Some(servable::trim_node), ..InformerParams::default() };
            self.nodes = Some(Subscription::start(self.client, resource::NODES, params));
        }
        if !announced().any(|service| is_local(service)) {
            self.slices = None;
        } else if self.slices.is_none() {
            let params =
                InformerParams { trim: Some(servable::trim_slice), compact: true, ..InformerParams::default() };
            self.slices = Some(Subscription::start(self.client, resource::ENDPOINTSLICES, params));
        }
    }

    /// Recomputes this machine's health and the addresses that it can serve.
    async fn reconcile(&mut self) {
        let node = self.nodes.as_ref().and_then(|subscription| subscription.informer.get("", self.node));
        let healthy = self.api_probe.is_reachable() && node.as_ref().is_some_and(|node| servable::is_ready(node));
        self.candidate.send_if_modified(|candidate| std::mem::replace(&mut candidate.healthy, healthy) != healthy);
        let slices = self.slices.as_ref().map(|subscription| &subscription.informer);
        let near = |namespace: &str| slices.map(|slices| slices.iter_namespace(namespace)).into_iter().flatten();
        let mut servable = match node {
            Some(node) if !is_excluded(&node) => servable::addresses(&self.services.list(), self.node, near),
            _ => BTreeSet::new(),
        };
        // Never announce a Node's own address: that would divert all its traffic.
        for node in self.nodes.iter().flat_map(|subscription| subscription.informer.iter()) {
            for address in node_addresses(&node) {
                servable.remove(&address);
            }
        }
        if servable != self.servable {
            self.servable = servable;
            self.bind_addresses().await;
        }
    }

    /// Maps the servable addresses to interfaces and enters their elections.
    async fn bind_addresses(&mut self) {
        self.retry = None;
        let interfaces = match netlink::Handle::new() {
            _ if self.servable.is_empty() => Ok(Vec::new()),
            Ok(handle) => links::interfaces(&handle).await,
            Err(error) => Err(error),
        };
        match interfaces {
            Ok(interfaces) => {
                let binding = |ip: &IpAddr| {
                    let interface = links::interface_for(*ip, &interfaces)?;
                    Some((*ip, Binding { index: interface.index, mac: interface.mac }))
                };
                let bindings = self.servable.iter().filter_map(binding).collect();
                self.candidate.send_modify(|candidate| candidate.bindings = bindings);
            }
            Err(error) => warn!(%error, "failed to list interfaces"),
        }
        if let Some(ip) = self.servable.iter().find(|ip| !self.candidate.borrow().bindings.contains_key(ip)) {
            warn!(%ip, "the address is a router's, or there is no interface on which to announce it");
            self.retry_later();
        }
        if self.retry.is_none() {
            self.backoff.reset();
        }
    }

    /// Follows a change of links or addresses, such as a new VLAN for a pool. Those of pods come in bursts.
    fn rebind_soon(&mut self) {
        if !self.servable.is_empty() {
            self.retry = self.retry.into_iter().chain([Instant::now() + REBIND_DELAY]).min();
        }
    }

    fn retry_later(&mut self) {
        self.retry = Some(Instant::now() + self.backoff.next_delay());
    }
}
