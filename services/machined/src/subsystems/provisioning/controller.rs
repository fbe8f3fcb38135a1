//! The leader's loop. No event tells that a server has booted, so the unfinished ones are asked again and again.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::field_mask::FieldMask::{self, Keep, Only};
use apimachinery::field_mask::METADATA;
use apimachinery::meta;
use client::resource::NODES;
use controller::{CachedObject, Informer, InformerParams};
use daemon::Failure;
use daemon::backoff::{Backoff, cooldown_after};
use daemon::fs::{Events, Watcher, WriteOptions};
use netboot_api::{Clients, STATUS_FILE, Status};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::attempt::{AttemptError, Environment as _, visit};
use super::environment::{CONFIGURE_FAILED, Cluster, INSTALL_FAILED};
use super::kinds::{MACHINES, POOLS, Reason};
use super::plan::MachineContext;
use super::schedule::Schedule;
use super::server::Server;
use super::snapshot::{MAX_WAITING, Snapshot};
use crate::config::LiveProblems;
use crate::host::files;

static NODE: FieldMask = Only(&[METADATA, ("status", Only(&[("addresses", Keep)]))]);
const SOON: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
const STRANGER: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(900));
/// Each attempt writes the disk again.
const AFTER_WRITING: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(900));
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(
    site: &Arc<Cluster>,
    clients_file: &Path,
    discovery: bool,
    problems: &LiveProblems,
) -> Result<Infallible, Failure> {
    let (directory, status_file) = STATUS_FILE.rsplit_once('/').unwrap_or_default();
    let watcher = Watcher::new(&site.paths.at(directory), Events::Complete)?;
    let caches = Caches::start(site).await;
    let [mut machines, mut pools, mut nodes] = caches.0.each_ref().map(Informer::subscribe_from_now);
    // Strangers have their own places, so that a flood of them delays no Machine.
    let (mut visits, mut probes) = (Schedule::new(32), Schedule::new(8));
    let (mut written, mut swept, mut retry) = (None, None, SOON);
    let maintenance = super::image::without_disks(&site.image).await?;
    loop {
        let began = Instant::now();
        while machines.try_recv().is_ok() || pools.try_recv().is_ok() || nodes.try_recv().is_ok() {}
        let fleet = caches.read(site);
        let architecture = arch::NATIVE.oci.to_owned();
        let with_disks = fleet.with_disks(maintenance.has_lost_signature);
        let other_images = with_disks.map(|mac| (mac.clone(), site.image.clone())).collect();
        let clients =
            Clients { image: maintenance.path.clone(), other_images, architecture, ..fleet.clients(discovery) };
        let full = format!("discovery rests while {MAX_WAITING} Machines wait: accept or delete some");
        problems.send_replace(Some(Vec::from_iter((discovery && !clients.discovery).then_some(full))));
        start_visits(site, &fleet, &mut visits);
        if clients.discovery {
            start_probes(site, &fleet, &mut probes);
        }
        let discovers = clients.discovery;
        if written.as_ref() != Some(&clients) {
            files::replace(clients_file, &serde_json::to_vec(&clients)?, WriteOptions::PUBLIC)?;
            written = Some(clients);
        }
        let rest = sleep(cooldown_after(began.elapsed()));
        let joining = fleet.joining();
        if swept.as_ref() != Some(&joining) {
            swept = site.revoke_tokens(&joining).await.ok().map(|()| joining);
        }
        rest.await;
        tokio::select! {
            _ = machines.recv() => {}
            _ = pools.recv() => {}
            _ = nodes.recv() => {}
            changed = watcher.entry_changed(status_file) => changed?,
            () = retry.wait_after(swept.is_some()) => {}
            _ = visits.next(delays) => {}
            ended = probes.next(|_| STRANGER), if discovers => {
                for (mac, found) in ended {
                    if let Err(error) = caches.discover(site, &mac, found).await {
                        tracing::info!(mac, "provisioning: no Machine is made: {error}");
                    }
                }
            }
        }
    }
}

fn start_visits(site: &Arc<Cluster>, fleet: &Snapshot, visits: &mut Schedule<Result<(), AttemptError>>) {
    let now = site.now();
    // The record is no news, or each failure would bring on the next attempt.
    let news = |context: &MachineContext| {
        let pools: BTreeSet<_> = context.pools.iter().map(|pool| pool.spec.to_string()).collect();
        format!("{:?}", (&context.machine.spec, &context.node, &context.heard, pools, context.identify(None)))
    };
    let open = fleet.contexts.iter().filter(|context| context.needs_attempt(now));
    visits.start(open.map(|context| (context.machine.uid.clone(), news(context), context.clone())), |context| {
        let site = site.clone();
        async move { visit(&*site, context).await }
    });
}

fn start_probes(site: &Arc<Cluster>, fleet: &Snapshot, probes: &mut Schedule<Result<Server, Reason>>) {
    let wanted =
        fleet.unknown_clients.iter().map(|(mac, address, heard)| (mac.clone(), (heard.time, *address), *address));
    probes.start(wanted, |address| {
        let site = site.clone();
        async move { site.probe(address).await }
    });
}

fn delays(outcome: &Result<(), AttemptError>) -> Backoff {
    match outcome {
        Err(AttemptError::Failed(Reason { name: INSTALL_FAILED | CONFIGURE_FAILED, .. })) => AFTER_WRITING,
        _ => SOON,
    }
}

/// Machines, MachinePools and Nodes.
struct Caches([Informer; 3]);

impl Caches {
    async fn start(site: &Cluster) -> Self {
        let all = [(MACHINES, None), (POOLS, None), (NODES, Some(&NODE))].map(|(resource, mask)| {
            Informer::start(site.api.clone(), resource, InformerParams { mask, compact: true, ..Default::default() })
        });
        for informer in &all {
            informer.synced().await;
        }
        Self(all)
    }

    fn read(&self, site: &Cluster) -> Snapshot {
        let [machines, pools, nodes] = &self.0;
        // It is missing until `netboot` has started.
        let text = std::fs::read(site.paths.at(STATUS_FILE)).unwrap_or_default();
        let status: Status = serde_json::from_slice(&text).unwrap_or_default();
        Snapshot::new(typed(machines), &typed(pools), &typed(nodes), &status.clients)
    }

    async fn discover(&self, site: &Cluster, mac: &str, found: Result<Server, Reason>) -> Result<(), Failure> {
        let machine = found.and_then(|server| self.read(site).discover(mac, &server)).map_err(|why| why.message)?;
        let [machines, ..] = &self.0;
        let mut changes = machines.subscribe_from_now();
        site.api.create(MACHINES, None, &machine).await?;
        // Another card of the same server may be next.
        let is_missing = || machines.get("", meta::name(&machine)).is_none();
        let _ = timeout(CACHE_TIMEOUT, async { while is_missing() && changes.recv().await.is_some() {} }).await;
        Ok(())
    }
}

fn typed<T: for<'a> From<&'a Value> + Send + Sync + 'static>(informer: &Informer) -> Vec<Arc<T>> {
    informer.cached_in("").iter().map(CachedObject::typed).collect()
}
