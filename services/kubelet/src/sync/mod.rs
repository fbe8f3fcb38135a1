//! Reconciles one pod: observe, [`plan`], act, publish the status.
//!
//! [`plan`] makes the decisions; [`start`] and [`stop`] call the runtime. Modules marked "Pure" do no I/O.

pub mod cancel;
mod certificates;
pub mod container;
mod devices;
pub mod dns;
pub mod env;
mod env_file;
pub mod error;
mod hold;
mod images;
pub mod plan;
mod prepare;
pub mod resize;
pub mod sandbox;
pub mod security;
mod start;
mod stop;
mod terminate;
mod users;

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::admission::Node;
use crate::allocation::health;
use crate::backoff::Backoffs;
use crate::log_links;
use crate::metrics::{POD_START, STARTS};
use crate::observed::{ContainerState, RuntimePod};
use crate::pod::Pod;
use crate::pod_cidr::PodCidrs;
use crate::preemption;
use crate::probe_results::FailedProbe;
use crate::probes::{Probes, Wake};
use crate::resources::CpuQuotaPolicy;
use crate::shared::Shared;
use crate::status::compute::{self, PodFailure, Waiting};
use crate::status::resize::Resize;
use crate::status::{messages, overlay};
use crate::volumes::metrics::CountedVolumes;
use crate::volumes::{Mounted, csi};
use cancel::Cancel;
use error::SyncError;
use plan::KillReason;
pub use stop::remove_volumes;

/// How long a new pod waits for deleted ones. A container that is blocked on a dead volume may never stop.
const DELETED_POD_TIMEOUT: Duration = Duration::from_mins(2);

/// Per-pod state that persists between syncs.
pub struct PodSync {
    shared: Arc<Shared>,
    probes: Probes,
    wake: Wake,
    certificates: Option<certificates::PodCertificates>,
    backoffs: Backoffs,
    /// The number of consecutive sandboxes that the runtime has failed to start, and the time of the last.
    sandbox_failures: Option<(u32, Instant)>,
    waiting: HashMap<String, Waiting>,
    messages: HashMap<String, String>,
    mounted: Option<Mounted>,
    /// The runtime handler of the pod's sandbox.
    handler: String,
    counted_volumes: CountedVolumes,
    first_seen: Instant,
    published: Option<Value>,
    pre_stopped: HashSet<String>,
    failure: Option<PodFailure>,
    admitted: bool,
    claims: HashMap<String, Arc<Value>>,
    resize: Resize,
    actuated: resize::Actuated,
    kill_pod: KillPod,
    cancel: Cancel,
}

/// Callback that kills another pod, given its UID, the reason and a grace period in seconds.
pub type KillPod = Arc<dyn Fn(&str, PodFailure, i64) + Send + Sync>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncResult {
    /// True if no container will run again.
    pub is_terminal: bool,
    /// Delay after which to sync again even without an event.
    pub requeue_after: Option<Duration>,
}

impl PodSync {
    pub fn new(shared: Arc<Shared>, wake: Wake, kill_pod: KillPod) -> Self {
        let probes = Probes::new(Arc::clone(&shared), Arc::clone(&wake));
        let backoffs = Backoffs::new(shared.config.restart_delays());
        PodSync {
            shared,
            probes,
            wake,
            certificates: None,
            backoffs,
            sandbox_failures: None,
            waiting: HashMap::new(),
            messages: HashMap::new(),
            mounted: None,
            handler: String::new(),
            counted_volumes: CountedVolumes::default(),
            first_seen: Instant::now(),
            published: None,
            pre_stopped: HashSet::new(),
            failure: None,
            admitted: false,
            claims: HashMap::new(),
            resize: Resize::default(),
            actuated: resize::Actuated::default(),
            kill_pod,
            cancel: Cancel::default(),
        }
    }

    /// Returns true until a status has been published.
    pub fn is_new(&self) -> bool {
        self.published.is_none()
    }

    /// Installs the cancellation token for the next action.
    pub fn begin(&mut self, cancel: Cancel) {
        self.cancel = cancel;
    }

    /// Marks the pod to be reported as failed once its containers have exited.
    pub fn fail(&mut self, failure: PodFailure) {
        self.failure.get_or_insert(failure);
    }

    /// Syncs the pod once. The runtime is queried and the status published before acting, after creating a sandbox (to
    /// report the IP early) and at the end.
    ///
    /// # Errors
    /// The sync should be retried. Errors that concern users have been recorded as events.
    pub async fn sync(&mut self, pod: &Arc<Pod>) -> Result<SyncResult, SyncError> {
        if self.hold_for_drill(pod).await? {
            return Ok(SyncResult::default());
        }
        let (fetched, observed) = tokio::join!(self.prefetch_claims(pod), self.shared.cri.observe(&pod.metadata.uid));
        let mut observed = observed?;
        self.handler.clone_from(&observed.handler);
        if self.is_new() {
            self.resize.resume(&pod.status);
        }
        if plan::has_lost_containers(pod, &observed) {
            let message = "The pod was stopped and its containers were removed before its final status was recorded.";
            self.fail(PodFailure {
                reason: "ContainerStatusUnknown".into(),
                message: message.into(),
                disruption: true,
            });
        }
        self.admit(pod, &observed).await?;
        self.admit_resize(pod);
        let pod = &self.shared.pod_allocations.allocated_pod(pod);
        if let Some(address) = invalidate_stale_sandbox(&mut observed) {
            tracing::warn!(pod = %pod.full_name(), %address, "the pod's address is outside the node's pod CIDRs");
            self.shared.event(pod, false, "SandboxChanged", "Pod sandbox changed, it will be killed and re-created.");
        }
        self.track_containers(pod, &mut observed);
        let deadline = self.check_deadline(pod);
        if self.publish_settled(pod, &observed).is_terminal || self.failure.is_some() {
            return Ok(SyncResult { is_terminal: true, requeue_after: None });
        }
        let plan = plan::plan(pod, &observed, &self.probes.probe_results(), CpuQuotaPolicy::of(&self.shared.config));
        self.waiting.retain(|name, _| plan.start.iter().any(|s| s.name == *name));
        let prepared = self.prepare_with_devices(pod, plan.new_sandbox.is_some(), fetched).await;
        let mut requeue_after = soonest(deadline, self.token_renewal(pod));
        requeue_after =
            soonest(requeue_after, self.shared.csi.republishes(&pod.metadata.uid).then_some(csi::REPUBLISH_PERIOD));
        let acted = match prepared {
            Ok(retry) => self.apply_plan(pod, &observed, &plan).await.map(|delay| soonest(delay, retry)),
            Err(error) => Err(error),
        };
        self.cancel.check()?;
        // Publish any progress, even if the sync failed partway.
        let mut fresh = self.shared.cri.observe(&pod.metadata.uid).await?;
        invalidate_stale_sandbox(&mut fresh);
        self.track_containers(pod, &mut fresh);
        let reported = self.publish_settled(pod, &fresh);
        if self.failure.is_some() {
            return Ok(SyncResult { is_terminal: true, requeue_after: None });
        }
        requeue_after = soonest(requeue_after, acted?);
        Ok(SyncResult {
            is_terminal: reported.is_terminal,
            requeue_after: soonest(requeue_after, reported.requeue_after),
        })
    }

    /// Publishes the status, unless a run-once container has only just started.
    fn publish_settled(&mut self, pod: &Pod, observed: &RuntimePod) -> SyncResult {
        match plan::status_delay(pod, observed, crate::backoff::now()) {
            Some(wait) => SyncResult { is_terminal: false, requeue_after: Some(wait) },
            None => SyncResult { is_terminal: self.publish(pod, observed, false), requeue_after: None },
        }
    }

    /// Runs admission once. A pod that already has containers, as after a kubelet restart, is always admitted.
    async fn admit(&mut self, pod: &Arc<Pod>, observed: &RuntimePod) -> Result<(), SyncError> {
        if self.admitted || self.failure.is_some() {
            return Ok(());
        }
        if compute::is_terminal(&pod.status) {
            return Ok(());
        }
        // A restore of the store can bring back a deleted pod with its UID.
        if self.shared.orphan_teardowns.lock().get(&pod.metadata.uid).is_some_and(|task| !task.is_finished()) {
            return Err(self.failed(pod, "FailedMount", SyncError::OldVolumesRemain));
        }
        // An evicted pod keeps a stopped sandbox, but has given its CPUs and devices back.
        if observed.ready_sandbox().is_none() && observed.containers.is_empty() {
            if let Err(error) = self.check_device_plugins(pod) {
                // The status may date from before a reboot, and say that the pod is ready.
                if pod.status["startTime"].is_string() {
                    self.publish(pod, observed, false);
                }
                return Err(error);
            }
            let node = self.shared.admission_node(pod)?;
            let allocations = &self.shared.pod_allocations;
            if self.first_seen.elapsed() > DELETED_POD_TIMEOUT {
                allocations.remove_deleted_pods(|| self.shared.pods.list());
            }
            let listed = self.shared.pods.list();
            let has_deleted_pods = allocations.has_deleted_pods(&listed);
            let mut admission = allocations.admit(pod, &listed, &node);
            if admission.is_err() {
                if has_deleted_pods && allocations.fits_without_deleted_pods(pod, &listed, &node) {
                    return Err(self.wait_for_deleted_pod(pod));
                }
                admission = self.cancel.or_cancelled(self.preempt(pod, &node, admission)).await?;
            }
            if admission.is_ok() {
                admission = self.allocate(pod).await;
                if admission.is_err() && has_deleted_pods {
                    return Err(self.wait_for_deleted_pod(pod));
                }
            }
            if let Err(failure) = admission {
                // A plugin that died during the allocation is no reason to reject the pod.
                self.check_device_plugins(pod)?;
                let message = failure.message.replacen("Pod was rejected: ", "", 1);
                self.shared.event(pod, true, failure.reason.clone(), message);
                self.failure = Some(failure);
                return Ok(());
            }
        } else {
            self.shared.pod_allocations.adopt(pod);
        }
        self.admitted = true;
        Ok(())
    }

    /// A rejection is final, so a pod that the scheduler no longer counts must not cause one. Upstream ignores such a
    /// pod, although its containers may still use their ports and devices.
    fn wait_for_deleted_pod(&self, pod: &Pod) -> SyncError {
        self.failed(pod, "WaitingForDeletedPod", SyncError::DeletedPodRemains)
    }

    /// Preempts lower-priority pods for a critical pod and admits it once they are gone.
    async fn preempt(&self, pod: &Arc<Pod>, node: &Node, refused: Result<(), PodFailure>) -> Result<(), PodFailure> {
        let admitted = &self.shared.pod_allocations;
        let listed = || self.shared.pods.list();
        let victims = admitted.preemption_victims(pod, &listed(), node)?;
        let mut admission = refused;
        for victim in &victims {
            self.shared.event(victim, true, "Preempting", preemption::MESSAGE);
            let failure =
                PodFailure { reason: "Preempting".into(), message: preemption::MESSAGE.into(), disruption: true };
            (self.kill_pod)(&victim.metadata.uid, failure, victim.grace_period());
        }
        while admission.is_err() && !victims.is_empty() {
            let mut left = std::pin::pin!(admitted.removed.notified());
            left.as_mut().enable();
            admission = admitted.admit(pod, &listed(), node);
            let here = admitted.pods();
            if admission.is_ok() || !victims.iter().any(|v| here.iter().any(|p| p.metadata.uid == v.metadata.uid)) {
                break;
            }
            left.await;
        }
        admission
    }

    /// Allocates exclusive CPUs, memory and devices.
    async fn allocate(&self, pod: &Pod) -> Result<(), PodFailure> {
        let shared = &self.shared;
        let known = shared.knows_all_pods();
        let mut live: HashSet<String> = shared.pod_allocations.pods().iter().map(|p| p.metadata.uid.clone()).collect();
        let listed = shared.pods.list();
        let unfinished = listed.iter().filter(|p| !compute::is_terminal(&p["status"]));
        live.extend(unfinished.filter_map(|p| p["metadata"]["uid"].as_str().map(str::to_owned)));
        let allocated = shared.allocation.admit(pod, &|uid| !known || live.contains(uid)).await;
        if allocated.is_err() {
            shared.pod_allocations.remove(&pod.metadata.uid);
        }
        allocated
    }

    /// Executes the plan and returns the delay until the earliest retry.
    async fn apply_plan(
        &mut self,
        pod: &Arc<Pod>,
        observed: &RuntimePod,
        plan: &plan::Plan,
    ) -> Result<Option<Duration>, SyncError> {
        for kill in &plan.kill {
            self.kill(pod, &kill.id, &kill.name, kill.reason).await?;
        }
        let requeue_after = self.apply_resize(pod, observed, plan).await;
        for id in &plan.remove {
            if let Some(instance) = observed.containers.iter().find(|c| c.id == *id) {
                self.shared.cri.remove(id).await?;
                let log = PathBuf::from(&instance.log_path);
                daemon::task::blocking(move || remove_log(&log)).await;
            }
        }
        for id in &plan.remove_sandboxes {
            self.shared.cri.stop_sandbox(id).await?;
            self.shared.cri.remove_sandbox(id).await?;
        }
        if plan.start.is_empty() {
            return Ok(requeue_after);
        }
        self.cancel.check()?;
        if let Some(left) = self.sandbox_backoff().filter(|_| plan.new_sandbox.is_some()) {
            return Ok(soonest(requeue_after, Some(left)));
        }
        let (id, config, ips) = match (plan.new_sandbox, observed.ready_sandbox()) {
            (Some(attempt), _) => self.create_sandbox(pod, observed, attempt).await?,
            (None, Some(sandbox)) => {
                (sandbox.id.clone(), self.sandbox_config(pod, sandbox.attempt).await?, sandbox.ips.clone())
            }
            (None, None) => return Ok(requeue_after),
        };
        self.write_hosts(pod, &ips)?;
        let mut retry_after = None;
        for start in &plan.start {
            self.cancel.check()?;
            retry_after = soonest(retry_after, self.start(pod, start, &id, &config, &ips).await);
        }
        if plan.new_sandbox.is_some() && retry_after.is_some() {
            STARTS.count_user_namespace_error(pod);
        }
        Ok(soonest(requeue_after, retry_after))
    }

    fn track_containers(&mut self, pod: &Arc<Pod>, observed: &mut RuntimePod) {
        self.actuated.track(pod, observed);
        // Our last published status is newer than the informer's copy.
        let mut current = Pod::clone(pod);
        current.status = overlay(&pod.status, self.published.as_ref());
        self.probes.reconcile(&Arc::new(current), observed);
        self.read_messages(observed);
    }

    /// Reads and caches the termination message of each exited container.
    fn read_messages(&mut self, observed: &RuntimePod) {
        self.messages.retain(|id, _| observed.containers.iter().any(|c| c.id == *id));
        for instance in observed.containers.iter().filter(|c| c.state == ContainerState::Exited) {
            if !self.messages.contains_key(&instance.id) {
                let text = messages::read(instance);
                self.messages.insert(instance.id.clone(), text);
            }
        }
        self.messages.shrink_to_fit();
    }

    /// Computes and publishes the status. Returns true if the pod is terminal.
    fn publish(&mut self, pod: &Pod, observed: &RuntimePod, terminal: bool) -> bool {
        // A pod that was terminal before the kubelet started already has its final status. The status manager writes
        // it only if a restore of the store takes it away.
        if self.published.is_none() && compute::is_terminal(&pod.status) {
            self.shared.status_manager.publish(pod, pod.status.clone());
            return true;
        }
        let mut current = pod.clone();
        current.status = overlay(&pod.status, self.published.as_ref());
        let now = apimachinery::time::now_rfc3339();
        let reported: HashMap<String, String> =
            self.messages.iter().filter(|(_, m)| !m.is_empty()).map(|(k, v)| (k.clone(), v.clone())).collect();
        let input = compute::Input {
            pod: &current,
            observed,
            probe_results: &self.probes.probe_results(),
            waiting: &self.waiting,
            messages: &reported,
            terminal,
            // Report failure only after the containers exit, so that a replacement never overlaps.
            failure: self.failure.as_ref().filter(|_| terminal),
            host_ips: &self.shared.host_ips,
            resize: &self.resize,
            quota_policy: CpuQuotaPolicy::of(&self.shared.config),
            recursive_read_only: self.shared.recursive_read_only(&observed.handler),
            now: &now,
        };
        let mut status = compute::status(&input);
        let is_terminal = compute::is_terminal(&status);
        compute::delay_terminal_phase(&mut status, &input);
        health::report(&mut status, &current.status, |container| self.device_health(pod, container));
        if matches!(current.phase(), "" | "Pending") && status["phase"] == "Running" {
            POD_START.observe_since([], self.first_seen);
        }
        self.published = Some(status.clone());
        self.shared.status_manager.publish(pod, status);
        is_terminal
    }

    /// Enforces `activeDeadlineSeconds` and returns the time remaining.
    fn check_deadline(&mut self, pod: &Arc<Pod>) -> Option<Duration> {
        let limit = pod.spec.active_deadline_seconds?;
        let status = overlay(&pod.status, self.published.as_ref());
        let started: jiff::Timestamp = status["startTime"].as_str()?.parse().ok()?;
        let left = started.as_second() + limit - jiff::Timestamp::now().as_second();
        if left > 0 {
            return u64::try_from(left).ok().map(Duration::from_secs);
        }
        let message = "Pod was active on the node longer than the specified deadline";
        self.shared.event(pod, false, "DeadlineExceeded", message);
        self.fail(PodFailure { reason: "DeadlineExceeded".into(), message: message.into(), disruption: false });
        None
    }

    fn token_renewal(&self, pod: &Pod) -> Option<Duration> {
        let due = self.shared.tokens.next_renewal(&pod.metadata.uid)?;
        let left = due - jiff::Timestamp::now().as_second();
        Some(Duration::from_secs(u64::try_from(left).unwrap_or(0).max(1)))
    }

    async fn kill(&mut self, pod: &Arc<Pod>, id: &str, name: &str, reason: KillReason) -> Result<(), SyncError> {
        let message = match reason {
            KillReason::Probe(FailedProbe::Liveness) => {
                format!("Container {name} failed liveness probe, will be restarted")
            }
            KillReason::Probe(FailedProbe::Startup) => {
                format!("Container {name} failed startup probe, will be restarted")
            }
            KillReason::Changed => format!("Container {name} definition changed, will be restarted"),
            KillReason::Unknown => format!("Container {name} is in unknown state, try killing it before restart"),
            KillReason::Sandbox => format!("Stopping container {name}"),
            KillReason::Resize => format!("Container {name} resize requires restart"),
            KillReason::RestartAll => {
                // KEP-5532 grants neither a grace period nor a preStop hook.
                self.shared.container_event(pod, name, false, "Killing", format!("Stopping container {name}"));
                return Ok(self.shared.cri.stop(id, 0).await?);
            }
        };
        let probe = pod.container(name).and_then(|c| match reason {
            KillReason::Probe(FailedProbe::Liveness) => c.liveness_probe.as_ref(),
            KillReason::Probe(FailedProbe::Startup) => c.startup_probe.as_ref(),
            _ => None,
        });
        let grace = probe
            .and_then(|p| p.termination_grace_period_seconds)
            .or(pod.spec.termination_grace_period_seconds)
            .unwrap_or(30);
        self.stop_container(pod, id, name, grace, &message).await
    }
}

/// Marks the sandbox as not ready if its address is from an earlier pod CIDR, and returns that address. The pod is then
/// reported as not ready, and gets a new sandbox as it does after a reboot.
fn invalidate_stale_sandbox(observed: &mut RuntimePod) -> Option<IpAddr> {
    let sandbox = observed.sandboxes.first_mut().filter(|sandbox| sandbox.ready)?;
    let address = PodCidrs::default().stale_address(&sandbox.ips)?;
    sandbox.ready = false;
    Some(address)
}

fn soonest(a: Option<Duration>, b: Option<Duration>) -> Option<Duration> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (one, other) => one.or(other),
    }
}

/// Removes a container's log, including rotated files and symlinks. Blocks.
fn remove_log(path: &Path) {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|n| n.to_str())) else { return };
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(|n| n.starts_with(name)) {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    log_links::remove_dangling(Path::new(log_links::LOG_DIR), path);
}
