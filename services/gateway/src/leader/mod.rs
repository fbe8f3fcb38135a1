//! The work that one elected gateway on the control plane does for the whole cluster.
//!
//! The leader creates our IngressClass and GatewayClass, maintains the LoadBalancer Services and EndpointSlices that
//! lead to the nodes ([`plan`], [`presence`]), and writes statuses and Events ([`reports`]). All of that depends on one
//! compilation of all routes, so the controller reconciles everything at once, under the single key `All`.

pub mod cleanup;
pub mod plan;
mod presence;
mod reports;

use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::meta;
use client::{Client, DeleteParams, EventRecorder, Patch, Resource, resource};
use controller::{Action, All, Controller, Error, Informer, InformerParams, LeaderElector};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use futures_util::{Stream, stream};
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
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
/// After writing statuses and Events for this long, the leader starts over if there is a newer compilation.
const REPORT_TIME_SLICE: Duration = Duration::from_secs(1);

/// The state of the cluster that the leader acts on.
#[derive(Clone)]
pub struct Work {
    pub compiled: Arc<Compiled>,
    /// The API version in which to create our GatewayClass. `None` if the class exists, or if its CRD is not installed.
    pub missing_class: Option<&'static str>,
}

/// Leads whenever this process holds the Lease, until `shutdown`. `work` is `None` while the state is not known.
pub async fn run(client: Client, work: watch::Receiver<Option<Work>>, shutdown: Shutdown) {
    let elector = LeaderElector::new(&client, NAMESPACE, NAME);
    elector.run(&shutdown, || lead(&client, work.clone())).await;
}

async fn lead(client: &Client, work: watch::Receiver<Option<Work>>) {
    let start = |resource, params| Informer::start(client.clone(), resource, params);
    let label_selector = plan::managed_by_selector();
    let managed = InformerParams { namespace: Some(NAMESPACE.to_owned()), label_selector, ..InformerParams::default() };
    let presence = Presence::default();
    let presence_changes = on_change(presence.subscribe());
    let leader = Leader {
        client,
        events: EventRecorder::new(client.clone(), NAME, None),
        services: start(resource::SERVICES, managed.clone()),
        slices: start(resource::ENDPOINTSLICES, managed),
        classes: start(INGRESS_CLASSES, InformerParams::default()),
        nodes: start(resource::NODES, InformerParams { trim: Some(plan::trim_node), ..InformerParams::default() }),
        state: Mutex::new(State { work: work.clone(), presence, reports: Reports::default() }),
    };
    Controller::singleton("gateway")
        .triggered_by(&leader.services)
        .triggered_by(&leader.slices)
        .triggered_by(&leader.classes)
        .triggered_by(&leader.nodes)
        .reconcile_on(on_change(work))
        .reconcile_on(presence_changes)
        // A node whose gateway stops must leave the EndpointSlices at once. A cooldown is not needed, because
        // compilations are rate-limited already.
        .without_cooldown()
        .backoff(RETRY)
        .run(|_| leader.reconcile())
        .await;
}

/// Yields the controller's key whenever the value of a channel changes.
fn on_change<T: Send + Sync>(receiver: watch::Receiver<T>) -> impl Stream<Item = All> + Send {
    stream::unfold(receiver, |mut receiver| async move {
        receiver.changed().await.ok()?;
        Some((All, receiver))
    })
}

struct Leader<'a> {
    client: &'a Client,
    events: EventRecorder,
    /// The Services and EndpointSlices that the gateway has created.
    services: Informer,
    slices: Informer,
    classes: Informer,
    nodes: Informer,
    /// The lock is never contended, since only one reconciliation runs at a time.
    state: Mutex<State>,
}

/// What the leader keeps from one reconciliation to the next.
struct State {
    work: watch::Receiver<Option<Work>>,
    presence: Presence,
    reports: Reports,
}

impl Leader<'_> {
    /// Attempts all writes, even if some fail, so that one rejected object does not hold up the others.
    async fn reconcile(&self) -> Result<Action, Error> {
        let mut state = self.state.lock().await;
        // Of the Ready nodes, only those whose gateway is serving get traffic. `presence` finds them by keeping a
        // connection to the gateway on each node.
        let nodes = state.presence.track(plan::ready_nodes(&self.nodes.list()));
        let current = state.work.borrow_and_update().clone();
        let Some(Work { compiled, missing_class }) = current else { return Ok(Action::AwaitChange) };

        let mut writes = plan::plan(&compiled, self.services.list(), &self.slices.list(), &nodes);
        if self.classes.get("", CLASS).is_none() {
            writes.push(create_class(INGRESS_CLASSES, "controller"));
        }
        if let Some(version) = missing_class {
            writes.push(create_class(Resource { version, ..GATEWAY_CLASSES }, "controllerName"));
        }
        let mut failures = 0;
        for write in writes {
            if self.write(write).await.is_err() {
                failures += 1;
            }
        }
        failures += self.report(&compiled, &mut state).await;
        if failures > 0 {
            return Err(Error::Object(format!("{failures} writes have failed")));
        }
        Ok(match state.reports.next_due {
            Some(due) => Action::Requeue(due.saturating_duration_since(Instant::now())),
            None => Action::AwaitChange,
        })
    }

    async fn write(&self, write: Write) -> Result<(), client::Error> {
        let client = self.client;
        let namespace = Some(NAMESPACE);
        match write {
            Write::Create(resource, object) => {
                check_write(meta::name(&object), client.create(resource, namespace, &object).await)
            }
            Write::Patch(resource, name, patch) => {
                check_write(&name, client.patch(resource, namespace, &name, None, &Patch::Merge(patch)).await)
            }
            Write::Delete(resource, name) => {
                check_write(&name, client.delete(resource, namespace, &name, &DeleteParams::default()).await)
            }
        }
    }

    /// Writes the statuses and Events that are due. Returns the number of writes that must be retried.
    async fn report(&self, compiled: &Compiled, state: &mut State) -> usize {
        let started = Instant::now();
        let mut failures = 0;
        for (object, report) in state.reports.due(compiled, started) {
            match report {
                Report::Status(status) => {
                    if self.write_status(object, status).await.is_err() {
                        failures += 1;
                    }
                }
                Report::Warning(problem) => {
                    self.events.event(object, "Warning", problem.reason, &problem.message).await;
                    state.reports.mark_sent(object, problem);
                }
            }
            if started.elapsed() > REPORT_TIME_SLICE && state.work.has_changed().unwrap_or(false) {
                break;
            }
        }
        failures
    }

    async fn write_status(&self, object: &Value, status: &Value) -> Result<(), client::Error> {
        let Some(resource) = resource_of(object) else { return Ok(()) };
        // The `resourceVersion` is a precondition, which keeps the patch from overwriting entries that other
        // controllers have added to the status in the meantime.
        let patch =
            Patch::Merge(json!({"metadata": {"resourceVersion": meta::resource_version(object)}, "status": status}));
        let namespace = Some(meta::namespace(object));
        let response = self.client.patch(resource, namespace, meta::name(object), Some("status"), &patch).await;
        check_write(&meta::key(object), response)
    }
}

/// Builds the write that creates our IngressClass or GatewayClass. The kinds name their controller in different fields.
fn create_class(resource: Resource<'static>, controller_field: &str) -> Write {
    Write::Create(resource, plan::new_object(resource, CLASS, json!({"spec": {controller_field: CONTROLLER}})))
}

/// Logs and returns the error of a write that must be retried. A write that failed because a cache was behind needs no
/// retry, since the arrival of the newer state triggers another reconciliation.
fn check_write(name: &str, response: Result<Value, client::Error>) -> Result<(), client::Error> {
    match response {
        Ok(_) => Ok(()),
        Err(error) if error.is_conflict() || error.is_not_found() || error.is_already_exists() => Ok(()),
        Err(error) => {
            warn!(object = name, %error, "write failed");
            Err(error)
        }
    }
}
