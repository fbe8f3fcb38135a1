//! disruption-controller: computes how many disruptions each PodDisruptionBudget allows. The eviction API decrements
//! that number and records the pod in `status.disruptedPods`; this controller recounts once the pod is terminating.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, time, tree};
use client::resource::{DEPLOYMENTS, PODS, REPLICASETS};
use client::{Client, Patch};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::context::Context;
use crate::events::Events;
use crate::handlers;
use crate::index;
use crate::object::Object as _;
use crate::pods::{self, Pod};
use crate::resource::{PODDISRUPTIONBUDGETS, REPLICATIONCONTROLLERS, STATEFULSETS};
use crate::resources::Resources;

use plan::Scale;

struct Reconciler {
    client: Client,
    events: Events,
    resources: Arc<Resources>,
    budgets: Informer,
    pods: Informer,
    deployments: Informer,
    replica_sets: Informer,
    stateful_sets: Informer,
    replication_controllers: Informer,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_disruption_syncs);
    let reconciler = Arc::new(Reconciler {
        budgets: context.informers.get(PODDISRUPTIONBUDGETS),
        pods: context.informers.get(PODS),
        deployments: context.informers.get(DEPLOYMENTS),
        replica_sets: context.informers.get(REPLICASETS),
        stateful_sets: context.informers.get(STATEFULSETS),
        replication_controllers: context.informers.get(REPLICATIONCONTROLLERS),
        client: context.client,
        events: context.events,
        resources: context.resources,
    });
    let workloads = [
        &reconciler.deployments,
        &reconciler.replica_sets,
        &reconciler.stateful_sets,
        &reconciler.replication_controllers,
    ];
    for informer in [&reconciler.budgets, &reconciler.pods].into_iter().chain(workloads) {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    let stale = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&reconciler.budgets, move |change| to.add(meta::key(change.object())));
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    let to_stale = stale.clone();
    handlers::on_change(&reconciler.pods, move |change| {
        if plan::stale_in(change.object(), Timestamp::now()).is_some() {
            to_stale.add(meta::key(change.object()));
        }
        let old = match &change {
            Change::Applied { old, .. } => old.as_ref(),
            Change::Deleted(_) => None,
        };
        let new = change.object();
        if old.is_some_and(|old| is_irrelevant_update(old, new)) && matches!(change, Change::Applied { .. }) {
            return;
        }
        this.enqueue_budgets_of(new, &to);
        if let Some(old) = old {
            this.enqueue_budgets_of(old, &to);
        }
    });
    // Percentages and maxUnavailable depend on the scale of the workload.
    for informer in workloads {
        let budgets = reconciler.budgets.clone();
        let to = queue.clone();
        handlers::on_change(informer, move |change| {
            let Change::Applied { old: Some(old), new } = &change else { return };
            if old["spec"]["replicas"] != new["spec"]["replicas"] {
                let concerned = budgets.list_namespace(meta::namespace(new)).into_iter();
                concerned.filter(|budget| plan::needs_scale(budget)).for_each(|budget| to.add(meta::key(&budget)));
            }
        });
    }
    tokio::join!(
        Controller::with_queue("disruption", queue).workers(workers).run(|key| sync(&reconciler, key)),
        Controller::with_queue("stale_pod_disruption", stale).run(|key| clear_stale_condition(&reconciler, key)),
    );
}

/// Resets a stale DisruptionTarget condition on a pod that was never deleted.
async fn clear_stale_condition(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(pod) = reconciler.pods.get(namespace, name) else { return Ok(Action::AwaitChange) };
    let now = Timestamp::now();
    match plan::stale_in(&pod, now) {
        None => return Ok(Action::AwaitChange),
        Some(left) if !left.is_zero() => return Ok(Action::Requeue(left)),
        Some(_) => {}
    }
    let condition = json!({"type": "DisruptionTarget", "status": "False", "reason": null, "message": null,
                           "lastTransitionTime": time::rfc3339(now), "observedGeneration": meta::generation(&pod)});
    let metadata = json!({"uid": meta::uid(&pod), "resourceVersion": meta::resource_version(&pod)});
    let patch = Patch::Strategic(json!({"metadata": metadata, "status": {"conditions": [condition]}}));
    ignore_not_found(reconciler.client.patch(PODS, Some(namespace), name, Some("status"), &patch).await)?;
    Ok(Action::AwaitChange)
}

/// Tells whether a pod update is irrelevant to budgets.
fn is_irrelevant_update(old: &Value, new: &Value) -> bool {
    let of = |pod: &Value| (pods::is_ready(pod), pods::is_terminating(pod), pods::is_finished(pod));
    of(old) == of(new)
        && meta::labels(old) == meta::labels(new)
        && meta::owner_references(old) == meta::owner_references(new)
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(budget) = reconciler.budgets.get(namespace, name) else { return Ok(Action::AwaitChange) };
    if meta::deletion_timestamp(&budget).is_some() {
        return Ok(Action::AwaitChange);
    }
    let selector = selector(&budget)?;
    let mut pods = index::selected::<Pod>(&reconciler.pods, namespace, &selector);
    pods.retain(|pod| !pod.is_finished());
    if pods.is_empty() {
        reconciler.events.record(&budget, "Normal", "NoPods", "No matching pods found".to_owned());
    }
    let scale = if plan::needs_scale(&budget) { reconciler.scale(&mut pods).await? } else { Scale::Known(0) };
    let is_unmanaged = |pod: &Arc<Pod>| pod.controller().is_none();
    if plan::needs_scale(&budget) && matches!(scale, Scale::Known(_)) && pods.iter().any(is_unmanaged) {
        reconciler.events.record(&budget, "Warning", "UnmanagedPods", plan::unmanaged(&budget));
    }
    let plan = plan::plan(&budget, &pods, &scale, Timestamp::now());
    if let Some(reason) = plan.failure.as_ref().filter(|_| plan.status.is_some()) {
        let message = format!("Failed to calculate the number of expected pods: {reason}");
        reconciler.events.record(&budget, "Warning", "CalculateExpectedPodCountFailed", message);
    }
    for pod in plan.not_deleted.iter().filter_map(|name| reconciler.pods.get(namespace, name)) {
        let message = format!("Pod was expected by PDB {namespace}/{name} to be deleted but it wasn't");
        reconciler.events.record(&pod, "Warning", "NotDeleted", message);
    }
    if let Some(status) = plan.status {
        let mut new = Value::clone(&budget);
        new["status"] = status;
        reconciler.client.update_sub(PODDISRUPTIONBUDGETS, Some(namespace), name, "status", &new).await?;
    }
    Ok(plan.next.map_or(Action::AwaitChange, Action::Requeue))
}

fn selector(budget: &Value) -> Result<LabelSelector, Error> {
    LabelSelector::from_object(&budget["spec"]["selector"])
        .map_err(|e| Error::Object(format!("PodDisruptionBudget {}: spec.selector: {e}", meta::key(budget))))
}

impl Reconciler {
    fn enqueue_budgets_of(&self, pod: &Value, queue: &WorkQueue<String>) {
        for budget in index::selecting(&self.budgets, pod) {
            if selector(&budget).is_ok_and(|s| s.matches(meta::labels(pod))) {
                queue.add(meta::key(&budget));
            }
        }
    }

    /// Returns the distinct controllers of the pods, each with one pod, which is the only one decoded. If that has just
    /// gone, it is dropped from `pods`: it must not count as healthy while its controller's scale is left out.
    fn controllers(&self, pods: &mut Vec<Arc<Pod>>) -> Vec<(Arc<Pod>, Value)> {
        let mut seen: HashSet<String> = HashSet::new();
        let mut found = Vec::new();
        pods.retain(|pod| {
            if pod.controller().is_none_or(|uid| seen.contains(uid)) {
                return true;
            }
            let Some(whole) = self.pods.get(&pod.namespace, &pod.name) else { return false };
            seen.extend(whole.controller().map(str::to_owned));
            found.extend(meta::controller_of(&whole).map(|owner| (Arc::clone(pod), owner.clone())));
            true
        });
        found
    }

    /// Sums the scales of the pods' distinct controllers.
    async fn scale(&self, pods: &mut Vec<Arc<Pod>>) -> Result<Scale, Error> {
        let mut sizes: BTreeMap<String, i64> = BTreeMap::new();
        for (pod, owner) in self.controllers(pods) {
            match self.controller_scale(&pod.namespace, &owner).await? {
                ControllerScale::Known(uid, size) => drop(sizes.insert(uid, size)),
                ControllerScale::Gone => {
                    return Ok(Scale::Unknown(format!("found no controllers for pod {:?}", pod.name)));
                }
                ControllerScale::None(resource) => {
                    return Ok(Scale::Unknown(format!("{resource} does not implement the scale subresource")));
                }
            }
        }
        Ok(Scale::Known(sizes.values().sum()))
    }

    /// Returns the scale of a pod's controller. A ReplicaSet that belongs to a Deployment yields the Deployment's.
    async fn controller_scale(&self, namespace: &str, owner: &Value) -> Result<ControllerScale, Error> {
        let kind = tree::str_at(owner, &["kind"]);
        let name = tree::str_at(owner, &["name"]);
        let found = match (meta::group_version(tree::str_at(owner, &["apiVersion"])).0, kind) {
            ("apps", "ReplicaSet") => {
                let set = self.replica_sets.get(namespace, name);
                let deployment = set.as_ref().and_then(|set| {
                    let owner = meta::controller_of(set).filter(|owner| owner["kind"] == "Deployment")?;
                    self.deployments.get(namespace, tree::str_at(owner, &["name"]))
                });
                deployment.or(set)
            }
            ("apps", "StatefulSet") => self.stateful_sets.get(namespace, name),
            ("", "ReplicationController") => self.replication_controllers.get(namespace, name),
            _ => return self.scale_from_subresource(namespace, owner).await,
        };
        Ok(found.map_or(ControllerScale::Gone, |object| {
            ControllerScale::Known(
                meta::uid(&object).to_owned(),
                tree::int_at(&object, &["spec", "replicas"]).unwrap_or(1),
            )
        }))
    }

    async fn scale_from_subresource(&self, namespace: &str, owner: &Value) -> Result<ControllerScale, Error> {
        let version = tree::str_at(owner, &["apiVersion"]);
        let name = tree::str_at(owner, &["name"]);
        let resource = self.resources.of_kind(version, tree::str_at(owner, &["kind"])).await?;
        let Some(resource) = resource else { return Ok(ControllerScale::Gone) };
        match self.client.get_raw(&resource.path(Some(namespace), Some(name), Some("scale"))).await {
            Ok(scale) => Ok(ControllerScale::Known(
                tree::str_at(owner, &["uid"]).to_owned(),
                tree::int_at(&scale, &["spec", "replicas"]).unwrap_or(0),
            )),
            // A 404 without an object name means that there is no scale subresource.
            Err(error) if error.is_not_found() => {
                let about = error.status().is_some_and(|status| status.details["name"] == name);
                let dot = if resource.group.is_empty() { "" } else { "." };
                let kind = || format!("{}{dot}{}", resource.plural, resource.group);
                Ok(if about { ControllerScale::Gone } else { ControllerScale::None(kind()) })
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// The result of looking up a controller's scale.
enum ControllerScale {
    /// The controller's UID and desired replicas.
    Known(String, i64),
    Gone,
    /// The named resource has no scale subresource.
    None(String),
}
