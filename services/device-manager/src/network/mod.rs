//! Moves allocated network cards into their pods, and takes them back.
//!
//! The runtime runs the [`hook`] for every container that has a card, after the pod's own network is set up by any CNI
//! plugin. [`cards`] does the work, as [`plan`] and [`pools`] decide, and [`status`] tells the pod's owner about it.

mod cards;
mod error;
pub mod hook;
mod namespace;
mod plan;
mod pools;
mod status;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::resource;
use controller::{Informer, InformerParams};
use daemon::backoff::Backoff;
use daemon::{Outcome, task};
use device_api::{Device, Share};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tracing::{debug, warn};

use crate::cdi::Hook;
use crate::ledger::Allocation;
use crate::{Context, classes, files, report};
use cards::{AttachRequest, Cards};
use error::Error;
use namespace::Namespace;

const PROGRAM: &str = "/usr/bin/corten";
const SOCKET: &str = "cards.sock";
/// The reason of the Event about a card that cannot move into its pod.
const REFUSED: &str = "FailedAddInterface";
/// The time for the hook to send its request, and for the Node to be read.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which one card may keep the others waiting.
const CARD_TIMEOUT: Duration = Duration::from_secs(10);
const RECLAIM_RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));

/// Returns the hook that moves the unit into its pod, if it is a network card.
pub fn hook(run_dir: &Path, unit: &str, device: &Device) -> Option<Hook> {
    classes::is_card(device).then(|| Hook {
        hook_name: "createRuntime",
        path: PROGRAM.to_owned(),
        args: vec![hook::APPLET.to_owned(), run_dir.join(SOCKET).display().to_string(), unit.to_owned()],
        timeout: hook::TIMEOUT_SECONDS,
    })
}

struct Server {
    context: Arc<Context>,
    cards: Arc<Mutex<Cards>>,
    /// Follows the Node once a pool has needed its pod CIDR.
    node: OnceLock<Informer>,
    publisher: status::Publisher,
}

/// Serves the hook, detaches released cards, and attaches again those that have reappeared on the host.
pub async fn serve(context: Arc<Context>) -> Outcome {
    let listener = files::listen(&context.flags.run_dir.join(SOCKET))?;
    let server = Arc::new(Server {
        cards: Arc::new(Mutex::new(Cards::open(&context.flags.run_dir, &context.flags.host_root))),
        node: OnceLock::new(),
        publisher: status::Publisher::default(),
        context,
    });
    server.publish().await;
    let accept = async {
        loop {
            let (stream, _) = listener.accept().await?;
            tokio::spawn(task::isolated(Arc::clone(&server).handle(stream)));
        }
    };
    tokio::select! {
        ended = accept => ended,
        () = server.reclaim() => Ok(()),
        () = server.publisher.run(&server.context) => Ok(()),
    }
}

impl Server {
    async fn reclaim(&self) {
        let mut views = self.context.manager.subscribe();
        let mut backoff = RECLAIM_RETRY;
        loop {
            let view = views.latest();
            let units = self.cards.lock().await.released(&view.ledger);
            let mut has_succeeded = true;
            for unit in units {
                let context = Arc::clone(&self.context);
                let name = unit.clone();
                // The card may have gone to the next pod in the meantime.
                let taken = self.with_cards(async move |cards| cards.reclaim(&name, &context.manager.view()).await);
                has_succeeded &=
                    taken.await.inspect_err(|error| warn!(%error, unit, "cannot move a NIC back to the host")).is_ok();
            }
            for unit in view.units().filter(|unit| unit.entry.is_accessible() && !unit.device().interfaces.is_empty()) {
                let Some(allocation) = unit.allocation else { continue };
                if let Err(error) = self.restore(unit.name, allocation).await {
                    let message = format!("cannot give {} back to the pod: {error}", unit.name);
                    for pod in &allocation.pods {
                        self.context.note(&pod.object(), "Warning", report::UNHEALTHY, message.clone());
                    }
                }
            }
            tokio::select! {
                () = views.changed() => {}
                () = backoff.wait_after(has_succeeded) => {}
            }
        }
    }

    /// Moves a card into its pod again if it has reappeared on the machine.
    async fn restore(&self, unit: &str, allocation: &Allocation) -> Result<(), Error> {
        if !self.cards.lock().await.is_in_pod(unit) {
            return Ok(());
        }
        let unit = unit.to_owned();
        let allocation = allocation.clone();
        match self.with_cards(async move |cards| cards.reattach_request(&unit, &allocation).await).await? {
            Some((request, namespace)) => self.attach(request, Ok(namespace)).await,
            None => Ok(()),
        }
    }

    async fn handle(self: Arc<Self>, mut stream: UnixStream) {
        let attached = match timeout(READ_TIMEOUT, hook::receive(&mut stream)).await {
            Ok(Ok((request, namespace))) => {
                let (pod, unit) = (request.pod.object(), request.unit.clone());
                // crun discards the output of a hook, so only this Event tells the pod's owner the reason.
                self.attach(request, Namespace::new(namespace)).await.inspect_err(|error| {
                    self.context.note(&pod, "Warning", REFUSED, format!("NIC {unit}: {error}"));
                })
            }
            Ok(Err(error)) => Err(error.into()),
            Err(elapsed) => Err(io::Error::from(elapsed).into()),
        };
        let refusal: hook::Response = attached.err().map(|error| error.to_string());
        if let Some(refusal) = &refusal {
            warn!(refusal, "cannot move a NIC into its pod");
        }
        // The hook has died if this fails, and its container with it.
        let _ = stream.write_all(json!(refusal).to_string().as_bytes()).await;
    }

    async fn attach(&self, request: hook::Request, namespace: io::Result<Namespace>) -> Result<(), Error> {
        let namespace = namespace?;
        let view = self.context.manager.view();
        let mut own_pools =
            view.ledger.get(&request.unit).into_iter().flat_map(|allocation| &allocation.class.network.pools);
        let node = if own_pools.any(|pool| pool.share != Share::Whole) { self.node_index().await } else { None };
        let context = Arc::clone(&self.context);
        let pod = request.pod.clone();
        let attach = async move |cards: &mut Cards| {
            let view = context.manager.view();
            let allocation = view.ledger.get(&request.unit).ok_or(Error::NotAllocated)?;
            // An allocation outlasts a reboot, after which the machine may be configured to use the card.
            if let Some(usage) = view.unit(&request.unit).and_then(|unit| unit.device().used_by_machine.clone()) {
                return Err(Error::UsedByMachine(usage));
            }
            let classes = context.settings.classes.iter();
            let pools: Vec<_> = classes.flat_map(|class| class.network.pools.iter().cloned()).collect();
            let args = AttachRequest { request: &request, namespace: &namespace, allocation, pools: &pools, node };
            let moved = cards.attach(&args).await?;
            Ok((moved, namespace))
        };
        let (moved, namespace) = self.with_cards(attach).await?;
        if let Some(record) = &moved {
            self.context.note(&pod.object(), "Normal", status::REASON, status::message(record));
        }
        if let Some(record) = moved.filter(|record| !record.addresses.is_empty()) {
            tokio::spawn(task::isolated(async move {
                if let Err(error) = cards::announce(namespace, &record).await {
                    debug!(%error, interface = record.interface, "cannot announce the addresses of a NIC");
                }
            }));
        }
        Ok(())
    }

    async fn publish(&self) {
        let cards = self.cards.lock().await;
        self.publisher.publish(cards.in_pods());
    }

    async fn node_index(&self) -> Option<u128> {
        let Context { flags, client, .. } = &*self.context;
        let nodes = self.node.get_or_init(|| {
            let trim = |node: &mut Value| {
                let metadata = &node["metadata"];
                let metadata = json!({"name": metadata["name"], "resourceVersion": metadata["resourceVersion"]});
                *node = json!({"metadata": metadata, "spec": {"podCIDR": node["spec"]["podCIDR"]}});
            };
            let field_selector = format!("metadata.name={}", flags.node_name);
            let params = InformerParams { field_selector, trim: Some(trim), ..InformerParams::default() };
            Informer::start(client.with_watch_proxy(), resource::NODES, params)
        });
        timeout(READ_TIMEOUT, nodes.synced()).await.ok()?;
        let pod_cidr = nodes.get("", &flags.node_name)?["spec"]["podCIDR"].as_str()?.parse().ok()?;
        pools::node_index(pod_cidr, &flags.cluster_cidr)
    }

    /// Works on the cards, one task at a time and on a thread of its own: the kernel moves an interface or resets a
    /// card within the system call that sends the request.
    async fn with_cards<T: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(&mut Cards) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let mut cards = Arc::clone(&self.cards).lock_owned().await;
        let work = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async { timeout(CARD_TIMEOUT, task(&mut cards)).await.map_err(io::Error::from)? })
        };
        let outcome = daemon::task::blocking(work).await;
        self.publish().await;
        outcome
    }
}
