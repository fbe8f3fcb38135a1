//! The work that one gateway on the control plane does for all: it keeps our classes and the Services that lead to the
//! nodes, and writes statuses and Events.

pub mod cleanup;
pub mod plan;
mod presence;
mod reports;

use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::meta;
use client::{Client, DeleteParams, EventRecorder, Patch, Resource, resource};
use controller::{Informer, InformerParams, LeaderElector};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing::warn;

use self::plan::Write;
use self::presence::Presence;
use self::reports::{Report, Reports};
use crate::caches::{GATEWAY_CLASSES, INGRESS_CLASSES, resource_of};
use crate::cluster::{CLASS, CONTROLLER};
use crate::compile::Compiled;
use crate::frontend::NAMESPACE;

const NAME: &str = "gateway";
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));
/// The time after which statuses and Events yield to newer work.
const ROUND: Duration = Duration::from_secs(1);

/// The state of the cluster that the leader acts on.
#[derive(Clone)]
pub struct Work {
    pub compiled: Arc<Compiled>,
    /// The version in which to create our GatewayClass, if it is missing and its kind is installed.
    pub missing_class: Option<&'static str>,
}

/// Leads whenever this process holds the Lease, until `shutdown`. `work` is `None` while the state is not known.
pub async fn run(client: Client, work: watch::Receiver<Option<Work>>, shutdown: Shutdown) {
    let elector = LeaderElector::new(&client, NAMESPACE, NAME);
    elector.run(&shutdown, || lead(&client, work.clone())).await;
}

async fn lead(client: &Client, mut work: watch::Receiver<Option<Work>>) {
    let label_selector = format!("{}={}", plan::MANAGED_BY.0, plan::MANAGED_BY.1);
    let ours = InformerParams { namespace: Some(NAMESPACE.to_owned()), label_selector, ..InformerParams::default() };
    let informers = [
        (resource::SERVICES, ours.clone()),
        (resource::ENDPOINTSLICES, ours),
        (INGRESS_CLASSES, InformerParams::default()),
        (resource::NODES, InformerParams { trim: Some(plan::trim_node), ..InformerParams::default() }),
    ]
    .map(|(resource, params)| Informer::start(client.clone(), resource, params));
    let mut changes = informers.each_ref().map(Informer::subscribe);
    for informer in &informers {
        informer.synced().await;
    }
    let [services, slices, classes, nodes] = &informers;
    let mut presence = Presence::default();
    let mut retry = RETRY;
    let mut writer =
        Writer { client, events: EventRecorder::new(client.clone(), NAME, None), reports: Reports::default() };
    loop {
        changes.iter_mut().for_each(|changes| while changes.try_recv().is_ok() {});
        let nodes = presence.follow(plan::ready_nodes(&nodes.list()));
        let mut succeeded = true;
        let mut due = None;
        let current = work.borrow_and_update().clone();
        if let Some(Work { compiled, missing_class }) = current {
            let mut writes = plan::plan(&compiled, services.list(), &slices.list(), &nodes);
            if classes.get("", CLASS).is_none() {
                writes.push(class(INGRESS_CLASSES, "controller"));
            }
            writes
                .extend(missing_class.map(|version| class(Resource { version, ..GATEWAY_CLASSES }, "controllerName")));
            for write in writes {
                succeeded &= writer.write(write).await;
            }
            succeeded &= writer.report(&compiled, &work).await;
            due = writer.reports.next_due;
        }
        let [services, slices, classes, nodes] = &mut changes;
        tokio::select! {
            Ok(()) = work.changed() => {}
            Some(_) = services.recv() => {}
            Some(_) = slices.recv() => {}
            Some(_) = classes.recv() => {}
            Some(_) = nodes.recv() => {}
            () = presence.changed() => {}
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {}
            () = retry.wait_after(succeeded) => {}
        }
    }
}

fn class(resource: Resource<'static>, field: &str) -> Write {
    Write::Create(resource, plan::object(resource, CLASS, json!({"spec": {field: CONTROLLER}})))
}

struct Writer<'a> {
    client: &'a Client,
    events: EventRecorder,
    reports: Reports,
}

impl Writer<'_> {
    /// Returns false if the write must be tried again.
    async fn write(&self, write: Write) -> bool {
        let client = self.client;
        let namespace = Some(NAMESPACE);
        match write {
            Write::Create(resource, object) => {
                is_settled(meta::name(&object), client.create(resource, namespace, &object).await)
            }
            Write::Patch(resource, name, patch) => {
                is_settled(&name, client.patch(resource, namespace, &name, None, &Patch::Merge(patch)).await)
            }
            Write::Delete(resource, name) => {
                is_settled(&name, client.delete(resource, namespace, &name, &DeleteParams::default()).await)
            }
        }
    }

    async fn report(&mut self, compiled: &Compiled, work: &watch::Receiver<Option<Work>>) -> bool {
        let started = Instant::now();
        let mut succeeded = true;
        for (object, report) in self.reports.due(compiled, started) {
            match report {
                Report::Status(status) => succeeded &= self.write_status(object, status).await,
                Report::Warning(problem) => {
                    self.events.event(object, "Warning", problem.reason, &problem.message).await;
                    self.reports.sent(object, problem);
                }
            }
            if started.elapsed() > ROUND && work.has_changed().unwrap_or(false) {
                break;
            }
        }
        succeeded
    }

    async fn write_status(&self, object: &Value, status: &Value) -> bool {
        let Some(resource) = resource_of(object) else { return true };
        // The version protects the entries of other controllers.
        let patch =
            Patch::Merge(json!({"metadata": {"resourceVersion": meta::resource_version(object)}, "status": status}));
        let namespace = Some(meta::namespace(object));
        let written = self.client.patch(resource, namespace, meta::name(object), Some("status"), &patch).await;
        is_settled(&meta::key(object), written)
    }
}

/// True if a write needs no retry. After one that was based on an old state, the newer state is on its way.
fn is_settled(name: &str, outcome: Result<Value, client::Error>) -> bool {
    let failure = outcome.err().filter(|e| !e.is_conflict() && !e.is_not_found() && !e.is_already_exists());
    failure.inspect(|error| warn!(object = name, %error, "write failed")).is_none()
}
