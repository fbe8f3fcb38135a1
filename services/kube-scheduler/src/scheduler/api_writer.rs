//! Writes to the API server: bindings, pod conditions, deletions of victims, volumes and claims.
//!
//! Every write runs in a task of its own and reports its [`Completion`]. The number of concurrent requests is limited.
//!
//! A nominated node is written only if the pod is not scheduled within [`NOMINATION_DELAY`].

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{meta, time};
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS};
use client::{Client, DeleteParams, Error, EventQueue, EventRecorder, Patch};
use daemon::task;
use scheduler_framework::candidate::Candidate;
use scheduler_framework::devices::{MAX_RESERVED_FOR, Reservation, ResourceClaim};
use scheduler_framework::informers::RESOURCECLAIMS;
use scheduler_framework::objects::Condition;
use scheduler_framework::pod::Pod;
use scheduler_framework::volumes::{ClaimKey, PodVolumes, SELECTED_NODE, WrittenVersions};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinHandle};
use tracing::warn;

use crate::extender::{self, Extender, ExtenderError};

/// Limit of concurrent requests, which share few connections.
const MAX_REQUESTS: usize = 128;
/// Limit of concurrent preemptions. Waiting for this permit costs less than waiting with a request for each victim.
const MAX_PREEMPTIONS: usize = 48;
/// Delay before the status of a preempting pod is written. Victims that terminate at once make room within this time,
/// and then the status would be out of date before anybody reads it; upstream drops it as well when the binding
/// overtakes it.
const NOMINATION_DELAY: Duration = Duration::from_millis(100);
/// Pauses before a binding is sent again after an error that may pass; upstream's `retry.DefaultBackoff`.
const BIND_RETRIES: [Duration; 3] = [Duration::from_millis(10), Duration::from_millis(50), Duration::from_millis(250)];
const RELEASE_ATTEMPTS: usize = 4;
/// Keeps a claim from being deleted while it is allocated.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";

/// The result of an asynchronous write.
pub enum Completion {
    Bound {
        pod: Arc<Pod>,
    },
    BindingFailed {
        pod: Arc<Pod>,
        reason: String,
        is_pod_deleted: bool,
    },
    /// All victims of a preemption have been deleted or are terminating.
    VictimsDeleted {
        uid: Arc<str>,
        unschedulable_plugins: BTreeSet<&'static str>,
        failure: SchedulingFailure,
    },
    /// The selected volumes are in the API; the volume controller has to bind them.
    VolumesWritten {
        uid: Arc<str>,
        versions: WrittenVersions,
    },
    /// All resource claims are allocated and reserved for the pod.
    ClaimsWritten {
        uid: Arc<str>,
    },
}

/// Content of a FailedScheduling event and of the condition PodScheduled=False.
pub struct SchedulingFailure {
    /// Reason of the condition: Unschedulable or SchedulerError.
    pub reason: &'static str,
    pub message: String,
    /// New status.nominatedNodeName; an empty string clears it, `None` leaves it as it is.
    pub nominated_node_name: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum BindError {
    #[error(transparent)]
    Extender(ExtenderError),
    #[error(transparent)]
    Api(Error),
}

#[derive(Debug, thiserror::Error)]
enum VolumeWriteError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error("persistentvolume {0:?} is bound to another claim")]
    Taken(Box<str>),
}

/// A claim could not be reserved for a pod; the texts are upstream's.
#[derive(Debug, thiserror::Error)]
enum ReservationError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error("resourceclaim \"{namespace}/{name}\" has changed")]
    Changed { namespace: Box<str>, name: Box<str> },
    #[error("resourceclaim in use")]
    InUse,
}

/// Starts write requests. Clones share limits and connections.
#[derive(Clone)]
pub struct ApiWriter {
    client: Client,
    recorders: Arc<HashMap<String, EventRecorder>>,
    extenders: Arc<[Extender]>,
    events: EventQueue,
    completions: mpsc::UnboundedSender<Completion>,
    requests: Arc<Semaphore>,
    preemptions: Arc<Semaphore>,
}

/// Runs a future while holding a permit. The future is only created then, since thousands of tasks may wait for a
/// permit.
async fn with_permit<F: Future>(semaphore: &Semaphore, start: impl FnOnce() -> F) -> F::Output {
    let _permit = semaphore.acquire().await;
    Box::pin(start()).await
}

/// Waits until an earlier write about the same pod has ended, in whichever way.
async fn wait_for(earlier: Option<JoinHandle<()>>) {
    if let Some(earlier) = earlier {
        let _ = earlier.await;
    }
}

async fn retry_binding<F: Future<Output = Result<Value, Error>>>(mut post: impl FnMut() -> F) -> Result<(), Error> {
    for pause in BIND_RETRIES {
        match post().await {
            Err(error) if may_pass(&error) => tokio::time::sleep(pause).await,
            posted => return posted.map(drop),
        }
    }
    post().await.map(drop)
}

fn may_pass(error: &Error) -> bool {
    matches!(error, Error::Connection { .. }) || error.status().is_some_and(|status| matches!(status.code, 500 | 503))
}

fn version_of(object: &Value) -> u64 {
    meta::resource_version(object).parse().unwrap_or(0)
}

impl ApiWriter {
    /// Creates a writer with one event recorder for each scheduler name.
    pub fn new(
        client: Client,
        recorders: HashMap<String, EventRecorder>,
        extenders: Arc<[Extender]>,
        completions: mpsc::UnboundedSender<Completion>,
    ) -> ApiWriter {
        ApiWriter {
            client,
            recorders: Arc::new(recorders),
            extenders,
            events: EventQueue::start(),
            completions,
            requests: Arc::new(Semaphore::new(MAX_REQUESTS)),
            preemptions: Arc::new(Semaphore::new(MAX_PREEMPTIONS)),
        }
    }

    fn complete(&self, completion: Completion) {
        // Nobody receives only while the process exits.
        let _ = self.completions.send(completion);
    }

    /// Binds a pod to the node that it names, after an earlier report of a failure.
    pub fn bind(&self, pod: Arc<Pod>, earlier: Option<JoinHandle<()>>) {
        let this = self.clone();
        tokio::spawn(task::finite("binding", async move {
            wait_for(earlier).await;
            match with_permit(&this.requests, || this.run_bind(&pod)).await {
                Ok(()) => {
                    this.complete(Completion::Bound { pod: Arc::clone(&pod) });
                    let message = format!("Successfully assigned {} to {}", pod.key(), pod.node_name);
                    this.record_event(&pod.spec.scheduler_name, &pod, "Normal", "Scheduled", message);
                }
                Err(error) => {
                    let is_pod_deleted = matches!(&error, BindError::Api(error) if error.is_not_found());
                    this.complete(Completion::BindingFailed { pod, reason: error.to_string(), is_pod_deleted });
                }
            }
        }));
    }

    async fn run_bind(&self, pod: &Pod) -> Result<(), BindError> {
        match extender::bind(&self.extenders, pod).await {
            Some(result) => result.map_err(BindError::Extender),
            None => self.post_binding(pod).await.map_err(BindError::Api),
        }
    }

    async fn post_binding(&self, pod: &Pod) -> Result<(), Error> {
        let namespace = &pod.spec.namespace;
        let binding = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": &*pod.name, "namespace": namespace, "uid": &*pod.uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": &*pod.node_name},
        });
        retry_binding(|| self.client.create_sub(PODS, Some(namespace), &pod.name, "binding", &binding)).await
    }

    pub fn record_event(&self, scheduler_name: &str, pod: &Pod, kind: &'static str, reason: &str, message: String) {
        if let Some(recorder) = self.recorders.get(scheduler_name) {
            self.events.note(recorder, &pod.reference(), kind, reason, message);
        }
    }

    /// Records an event and writes the pod's status after a failed attempt.
    pub fn report_failure(
        &self,
        pod: &Arc<Pod>,
        failure: SchedulingFailure,
        earlier: Option<JoinHandle<()>>,
    ) -> JoinHandle<()> {
        self.report_failure_after(Duration::ZERO, pod, failure, earlier)
    }

    /// Does the same for a pod that has preempted others. The status follows after a delay and can be cancelled until
    /// then.
    pub fn report_nomination(&self, pod: &Arc<Pod>, failure: SchedulingFailure) -> AbortHandle {
        self.report_failure_after(NOMINATION_DELAY, pod, failure, None).abort_handle()
    }

    fn report_failure_after(
        &self,
        delay: Duration,
        pod: &Arc<Pod>,
        failure: SchedulingFailure,
        earlier: Option<JoinHandle<()>>,
    ) -> JoinHandle<()> {
        let patch = status_patch(pod, &failure);
        self.record_event(&pod.spec.scheduler_name, pod, "Warning", "FailedScheduling", failure.message);
        let this = self.clone();
        let pod = Arc::clone(pod);
        let write = async move {
            wait_for(earlier).await;
            let Some(patch) = patch else { return };
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            with_permit(&this.requests, || this.patch_status(&pod, &patch)).await;
        };
        tokio::spawn(task::isolated(write))
    }

    async fn patch_status(&self, pod: &Pod, patch: &Patch) {
        match self.client.patch(PODS, Some(&pod.spec.namespace), &pod.name, Some("status"), patch).await {
            Ok(_) => {}
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            Err(error) => warn!(pod = pod.key(), %error, "cannot update the status of a pod"),
        }
    }

    /// Deletes the victims of a preemption. The pod's own failure is passed on with the completion.
    pub fn preempt(
        &self,
        pod: &Arc<Pod>,
        candidate: Candidate,
        unschedulable_plugins: BTreeSet<&'static str>,
        failure: SchedulingFailure,
    ) {
        let this = self.clone();
        let pod = Arc::clone(pod);
        tokio::spawn(task::finite("preemption", async move {
            let deleted = with_permit(&this.preemptions, || this.delete_victims(&pod, &candidate)).await;
            let uid = Arc::clone(&pod.uid);
            this.complete(Completion::VictimsDeleted { uid, unschedulable_plugins, failure });
            for (victim, _) in candidate.victims.iter().zip(deleted).filter(|(_, deleted)| *deleted) {
                let message = format!("Preempted by pod {} on node {}", pod.uid, victim.node_name);
                this.record_event(&pod.spec.scheduler_name, victim, "Normal", "Preempted", message);
            }
        }));
    }

    /// Clears displaced nominations, then deletes the victims. Returns for each victim whether this call deleted it.
    async fn delete_victims(&self, pod: &Pod, candidate: &Candidate) -> Vec<bool> {
        for nominated in &candidate.displaced_nominations {
            let patch = json!({"metadata": {"uid": &*nominated.uid}, "status": {"nominatedNodeName": null}});
            self.patch_status(nominated, &Patch::Merge(patch)).await;
        }
        let victims = candidate.victims.iter();
        let deletions = victims.map(|victim| with_permit(&self.requests, move || self.delete_victim(pod, victim)));
        futures_util::future::join_all(deletions).await
    }

    /// Returns false if the victim was deleted by another client, or could not be deleted.
    async fn delete_victim(&self, pod: &Pod, victim: &Pod) -> bool {
        let namespace = Some(victim.spec.namespace.as_str());
        if !victim.terminating {
            let scheduler = &pod.spec.scheduler_name;
            let condition = json!({
                "type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
                "message": format!("{scheduler}: preempting to accommodate a higher priority pod"),
                "lastTransitionTime": time::now_rfc3339(), "observedGeneration": victim.generation,
            });
            let patch = json!({"metadata": {"uid": &*victim.uid}, "status": {"conditions": [condition]}});
            self.patch_status(victim, &Patch::Strategic(patch)).await;
        }
        let params = DeleteParams { uid: Some(victim.uid.to_string()), ..DeleteParams::default() };
        match self.client.delete(PODS, namespace, &victim.name, &params).await {
            Ok(_) => return true,
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            Err(error) => warn!(pod = victim.key(), %error, "cannot preempt a pod"),
        }
        false
    }

    /// Writes the volumes that were selected for a pod's claims.
    pub fn write_volumes(&self, pod: &Arc<Pod>, pod_volumes: &PodVolumes) {
        let this = self.clone();
        let pod = Arc::clone(pod);
        let pod_volumes = pod_volumes.clone();
        tokio::spawn(task::finite("volume binding", async move {
            match with_permit(&this.requests, || this.patch_volumes(&pod, &pod_volumes)).await {
                Ok(versions) => this.complete(Completion::VolumesWritten { uid: Arc::clone(&pod.uid), versions }),
                Err(error) => {
                    let reason = format!("binding volumes: {error}");
                    this.complete(Completion::BindingFailed { pod, reason, is_pod_deleted: false });
                }
            }
        }));
    }

    async fn patch_volumes(&self, pod: &Pod, pod_volumes: &PodVolumes) -> Result<WrittenVersions, VolumeWriteError> {
        let mut versions = WrittenVersions::default();
        for (volume, claim) in &pod_volumes.static_bindings {
            versions.volumes.push(version_of(&self.reserve_volume(volume, claim).await?));
        }
        for (namespace, claim) in &pod_volumes.dynamic_provisions {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {SELECTED_NODE: &*pod.node_name}}}));
            let written = self.client.patch(PERSISTENTVOLUMECLAIMS, Some(namespace), claim, None, &patch).await?;
            versions.claims.push(version_of(&written));
        }
        Ok(versions)
    }

    /// Writes a volume's claimRef, unless the cache was behind and another claim has it.
    async fn reserve_volume(&self, name: &str, (namespace, claim): &ClaimKey) -> Result<Value, VolumeWriteError> {
        let current = self.client.get(PERSISTENTVOLUMECLAIMS, Some(namespace), claim).await?;
        let volume = self.client.get(PERSISTENTVOLUMES, None, name).await?;
        let held = &volume["spec"]["claimRef"];
        if held["uid"] == meta::uid(&current) {
            return Ok(volume);
        }
        let mut metadata = json!({"resourceVersion": meta::resource_version(&volume)});
        if held.is_null() {
            metadata["annotations"] = json!({"pv.kubernetes.io/bound-by-controller": "yes"});
        } else if held["namespace"] != **namespace || held["name"] != **claim || !held["uid"].is_null() {
            return Err(VolumeWriteError::Taken(name.into()));
        }
        let claim_ref = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": claim,
            "uid": meta::uid(&current), "resourceVersion": meta::resource_version(&current),
        });
        let patch = Patch::Merge(json!({"metadata": metadata, "spec": {"claimRef": claim_ref}}));
        Ok(self.client.patch(PERSISTENTVOLUMES, None, name, None, &patch).await?)
    }

    /// Writes the allocations of a pod's resource claims and reserves the claims for the pod.
    pub fn write_claims(&self, pod: &Arc<Pod>, reservations: &[Reservation]) {
        let this = self.clone();
        let pod = Arc::clone(pod);
        let reservations = reservations.to_vec();
        tokio::spawn(task::finite("claim reservation", async move {
            for reservation in &reservations {
                if let Err(error) = with_permit(&this.requests, || this.reserve(&pod, reservation)).await {
                    let reason = format!("reserving devices: {error}");
                    return this.complete(Completion::BindingFailed { pod, reason, is_pod_deleted: false });
                }
            }
            this.complete(Completion::ClaimsWritten { uid: Arc::clone(&pod.uid) });
        }));
    }

    async fn reserve(&self, pod: &Pod, reservation: &Reservation) -> Result<(), ReservationError> {
        let namespace = Some(&*reservation.key.0);
        let name = &*reservation.key.1;
        // The finalizer has to be there before the allocation: the claim must not be deleted while it is allocated.
        let finalizer = json!({"metadata": {"uid": &*reservation.uid, "finalizers": [FINALIZER]}});
        let mut claim = match (&reservation.extended, &reservation.allocation) {
            (Some(extended), _) => {
                let mut claim = extended.object.clone();
                claim["metadata"]["finalizers"] = json!([FINALIZER]);
                self.client.create(RESOURCECLAIMS, namespace, &claim).await?
            }
            (None, Some(_)) => {
                self.client.patch(RESOURCECLAIMS, namespace, name, None, &Patch::Strategic(finalizer)).await?
            }
            (None, None) => self.client.get(RESOURCECLAIMS, namespace, name).await?,
        };
        if reservation.extended.is_none() && claim["metadata"]["uid"] != *reservation.uid {
            return Err(changed(&reservation.key));
        }
        claim["status"] = reserved_status(&claim, reservation, pod)?;
        self.client.update_sub(RESOURCECLAIMS, namespace, name, "status", &claim).await?;
        if let Some(extended) = &reservation.extended {
            let status = json!({"resourceClaimName": name, "requestMappings": extended.mappings});
            let patch = json!({"metadata": {"uid": &*pod.uid}, "status": {"extendedResourceClaimStatus": status}});
            self.client.patch(PODS, namespace, &pod.name, Some("status"), &Patch::Merge(patch)).await?;
        }
        Ok(())
    }

    /// Deletes the claim that was made for a pod's extended resources, unless the pod has been bound after all.
    pub fn delete_extended_claim(&self, pod: &Arc<Pod>, claim: &ResourceClaim) {
        let (this, pod, claim) = (self.clone(), Arc::clone(pod), claim.object.metadata.clone());
        tokio::spawn(task::isolated(async move {
            let delete = || async {
                let namespace = Some(&*claim.namespace);
                let current = this.client.get(PODS, namespace, &pod.name).await?;
                if current["spec"]["nodeName"].is_string() {
                    return Ok(());
                }
                let patch = json!({"metadata": {"resourceVersion": meta::resource_version(&current)},
                                   "status": {"extendedResourceClaimStatus": null}});
                this.client.patch(PODS, namespace, &pod.name, Some("status"), &Patch::Merge(patch)).await?;
                let params = DeleteParams { uid: Some(claim.uid.to_string()), ..DeleteParams::default() };
                this.client.delete(RESOURCECLAIMS, namespace, &claim.name, &params).await?;
                // The claim controller then removes the finalizer.
                this.release(&pod, &claim.namespace, &claim.name).await
            };
            retry_release(&this.requests, &claim.namespace, &claim.name, delete).await;
        }));
    }

    /// Takes a pod off the reservations of claims, and deallocates those that no other pod uses.
    pub fn release_claims(&self, pod: &Arc<Pod>, claims: Vec<ClaimKey>) {
        let this = self.clone();
        let pod = Arc::clone(pod);
        tokio::spawn(task::isolated(async move {
            for (namespace, name) in &claims {
                retry_release(&this.requests, namespace, name, || this.release(&pod, namespace, name)).await;
            }
        }));
    }

    async fn release(&self, pod: &Pod, namespace: &str, name: &str) -> Result<(), Error> {
        let mut claim = self.client.get(RESOURCECLAIMS, Some(namespace), name).await?;
        let mut users = claim["status"]["reservedFor"].as_array().cloned().unwrap_or_default();
        users.retain(|user| user["uid"] != *pod.uid);
        if !users.is_empty() {
            claim["status"]["reservedFor"] = users.into();
        } else if let Some(status) = claim["status"].as_object_mut() {
            ["allocation", "reservedFor", "devices"].into_iter().for_each(|field| drop(status.remove(field)));
        }
        self.client.update_sub(RESOURCECLAIMS, Some(namespace), name, "status", &claim).await?;
        Ok(())
    }
}

/// Runs the writes that release a claim, and again after a conflict: the pod's status is written at the same time.
async fn retry_release<F>(requests: &Semaphore, namespace: &str, name: &str, release: impl Fn() -> F)
where
    F: Future<Output = Result<(), Error>>,
{
    for _ in 0..RELEASE_ATTEMPTS {
        match with_permit(requests, &release).await {
            Err(error) if error.is_conflict() => {}
            Err(error) if !error.is_not_found() => {
                return warn!(claim = format!("{namespace}/{name}"), %error, "cannot deallocate a ResourceClaim");
            }
            _ => return,
        }
    }
}

fn changed((namespace, name): &ClaimKey) -> ReservationError {
    ReservationError::Changed { namespace: namespace.clone(), name: name.clone() }
}

/// Builds the status of a claim that is reserved for one more pod.
fn reserved_status(claim: &Value, reservation: &Reservation, pod: &Pod) -> Result<Value, ReservationError> {
    let mut status = if claim["status"].is_object() { claim["status"].clone() } else { json!({}) };
    match (&reservation.allocation, status["allocation"].is_object()) {
        (Some(allocation), false) => {
            status["allocation"] = allocation.status.clone();
            status["allocation"]["allocationTimestamp"] = time::now_rfc3339().into();
        }
        (None, true) => {}
        _ => return Err(changed(&reservation.key)),
    }
    let mut users = status["reservedFor"].as_array().cloned().unwrap_or_default();
    if !users.iter().any(|user| user["uid"] == *pod.uid) {
        users.push(json!({"resource": "pods", "name": &*pod.name, "uid": &*pod.uid}));
    }
    if users.len() > MAX_RESERVED_FOR {
        return Err(ReservationError::InUse);
    }
    status["reservedFor"] = users.into();
    Ok(status)
}

/// Builds a patch of the PodScheduled condition and the nominated node. `None` if the status is up to date.
fn status_patch(pod: &Pod, failure: &SchedulingFailure) -> Option<Patch> {
    let SchedulingFailure { reason, message, nominated_node_name } = failure;
    let old = pod.unassigned.as_ref().and_then(|unassigned| unassigned.scheduled_condition.as_ref());
    let is_current = |c: &&Condition| &*c.status == "False" && &*c.reason == *reason && *c.message == **message;
    let mut status = json!({});
    if old.filter(is_current).is_none() {
        let mut condition = json!({"type": "PodScheduled", "status": "False", "reason": reason, "message": message,
                                   "observedGeneration": pod.generation});
        if old.is_none_or(|c| &*c.status != "False") {
            condition["lastTransitionTime"] = time::now_rfc3339().into();
        }
        status["conditions"] = json!([condition]);
    }
    if let Some(node) = nominated_node_name.as_ref().filter(|node| **node != pod.nominated_node_name()) {
        status["nominatedNodeName"] = if node.is_empty() { Value::Null } else { node.as_str().into() };
    }
    let is_empty = status.as_object().is_none_or(serde_json::Map::is_empty);
    (!is_empty).then(|| Patch::Strategic(json!({"metadata": {"uid": &*pod.uid}, "status": status})))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;

    #[tokio::test]
    async fn a_binding_is_sent_again_after_errors_that_may_pass() {
        for (codes, attempts, is_bound) in [(&[500, 503][..], 3, true), (&[409], 1, false), (&[500; 9], 4, false)] {
            let mut sent = 0;
            let post = || {
                let error =
                    codes.get(sent).map(|code| Error::Api(serde_json::from_value(json!({"code": code})).unwrap()));
                sent += 1;
                std::future::ready(error.map_or(Ok(Value::Null), Err))
            };
            assert_eq!((retry_binding(post).await.is_ok(), sent), (is_bound, attempts), "{codes:?}");
        }
    }

    #[test]
    fn only_changes_of_the_status_are_written() {
        let metadata = json!({"name": "p", "uid": "u", "generation": 2});
        let pod = |status: Value| from_json(json!({"metadata": metadata, "status": status}));
        let failure = |nominated_node_name: Option<&str>| SchedulingFailure {
            reason: "Unschedulable",
            message: "full".to_owned(),
            nominated_node_name: nominated_node_name.map(str::to_owned),
        };
        let current = json!({"nominatedNodeName": "n", "conditions": [
            {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "full"}]});
        assert!(status_patch(&pod(current.clone()), &failure(None)).is_none());
        assert!(status_patch(&pod(current.clone()), &failure(Some("n"))).is_none());
        let status = |old: Value, failure: &SchedulingFailure| match status_patch(&pod(old), failure) {
            Some(Patch::Strategic(patch)) => patch["status"].clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(status(current.clone(), &failure(Some(""))), json!({"nominatedNodeName": null}));
        assert_eq!(status(current, &failure(Some("m"))), json!({"nominatedNodeName": "m"}));
        let new = status(json!({}), &failure(Some("m")));
        assert_eq!(new["conditions"][0]["message"], "full");
        assert_eq!(new["conditions"][0]["observedGeneration"], 2);
        assert!(new["conditions"][0]["lastTransitionTime"].is_string());
    }
}
