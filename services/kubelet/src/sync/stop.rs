//! Stops containers and pods and cleans up after them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::task;
use futures_util::future::join_all;
use tokio::sync::watch;

use super::PodSync;
use super::error::SyncError;
use super::start::is_anything_running;
use super::terminate::{Ended, MINIMUM_GRACE, terminate};
use crate::actions;
use crate::ballast::StopBallast;
use crate::blocking::on_own_thread;
use crate::log_links;
use crate::observed::{ContainerState, RuntimePod};
use crate::path_error::PathError;
use crate::pod::{Container, Pod};
use crate::shared::Shared;
use crate::volumes;

/// How often a shutdown tries to unmount a pod's network volumes, and how long it waits in between.
const UNMOUNT_ATTEMPTS: u32 = 4;
const UNMOUNT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Tracks the running containers of a terminating pod, so that sidecars stop last.
struct TerminationOrder(watch::Sender<BTreeSet<String>>);

impl TerminationOrder {
    fn new(running: impl Iterator<Item = String>) -> Self {
        TerminationOrder(watch::Sender::new(running.collect()))
    }

    /// Waits up to `limit` for the containers that must exit before `name`.
    async fn wait(&self, pod: &Pod, name: &str, limit: Duration) {
        let prerequisites = prerequisites(pod, name);
        let mut running = self.0.subscribe();
        let over = running.wait_for(|running| !prerequisites.iter().any(|other| running.contains(*other)));
        let _ = tokio::time::timeout(limit, over).await;
    }

    fn ended(&self, name: &str) {
        self.0.send_if_modified(|running| running.remove(name));
    }
}

/// Lists the containers that must exit before a sidecar: the main containers and later sidecars (KEP-753).
fn prerequisites<'a>(pod: &'a Pod, name: &str) -> Vec<&'a str> {
    let early = &pod.spec.init_containers;
    let Some(at) = early.iter().position(|c| c.name == name && c.is_sidecar()) else { return Vec::new() };
    let later = early[at + 1..].iter().filter(|c| c.is_sidecar());
    later.chain(&pod.spec.containers).map(|c| c.name.as_str()).collect()
}

impl PodSync {
    /// Runs the preStop hook and stops one container.
    pub(super) async fn stop_container(
        &mut self,
        pod: &Arc<Pod>,
        id: &str,
        name: &str,
        grace: i64,
        message: &str,
    ) -> Result<(), SyncError> {
        let hook_due = self.pre_stopped.insert(id.to_owned());
        if hook_due {
            self.shared.container_event(pod, name, false, "Killing", message);
        }
        let ips = self.sandbox_ips(pod).await;
        let order = TerminationOrder::new(std::iter::empty());
        let stopper = ContainerStopper { shared: Arc::clone(&self.shared), pod: Arc::clone(pod), ips, order };
        let stop = async { self.cancel.or_cancelled(stopper.stop(id, name, grace, hook_due)).await? };
        with_ballast(&self.shared.ballast, grace, stop).await
    }

    async fn sandbox_ips(&self, pod: &Pod) -> Vec<String> {
        let observed = self.shared.cri.observe(&pod.metadata.uid).await.unwrap_or_default();
        observed.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default()
    }

    /// Stops a pod within `grace` seconds: its containers, then the sandbox.
    ///
    /// # Errors
    /// Cancelled if the grace period was shortened. Other errors should be retried.
    pub async fn stop(&mut self, pod: &Arc<Pod>, grace: i64) -> Result<(), SyncError> {
        let ballast = self.shared.ballast.clone();
        with_ballast(&ballast, grace, self.stop_containers_and_sandbox(pod, grace)).await
    }

    async fn stop_containers_and_sandbox(&mut self, pod: &Arc<Pod>, grace: i64) -> Result<(), SyncError> {
        let observed = self.stop_containers(pod, grace).await?;
        for sandbox in &observed.sandboxes {
            self.shared.seats.tear_down(&pod.metadata.namespace, self.shared.cri.stop_sandbox(&sandbox.id)).await?;
        }
        let after = self.shared.cri.observe(&pod.metadata.uid).await?;
        if is_anything_running(&after) {
            return Err(SyncError::StillRunning);
        }
        self.probes.stop_all();
        self.read_messages(&after);
        // Unprepare before the pod is reported terminal, after which its claims may move to another node.
        Ok(self.shared.claims.release(&pod.metadata.uid).await?)
    }

    /// Stops a pod's containers for a node shutdown, reports that they are not ready, and unmounts its network
    /// volumes.
    pub async fn halt(&mut self, pod: &Arc<Pod>, grace: i64) -> Result<(), SyncError> {
        let ballast = self.shared.ballast.clone();
        with_ballast(&ballast, grace, self.stop_containers(pod, grace)).await?;
        self.probes.stop_all();
        let after = self.shared.cri.observe(&pod.metadata.uid).await?;
        self.read_messages(&after);
        self.publish(pod, &after, false);
        self.unmount_for_shutdown(pod).await
    }

    /// Unmounts a pod's network volumes in several attempts, since a shutdown does not wait for the worker's retries.
    async fn unmount_for_shutdown(&self, pod: &Pod) -> Result<(), SyncError> {
        let uid = &pod.metadata.uid;
        if !self.shared.has_network_volumes(uid).await {
            return Ok(());
        }
        for _ in 1..UNMOUNT_ATTEMPTS {
            let Err(error) = self.unmount_network_volumes(uid).await else { return Ok(()) };
            tracing::warn!(pod = %pod.full_name(), %error, "failed to unmount network volumes; retrying");
            tokio::time::sleep(UNMOUNT_RETRY_DELAY).await;
        }
        self.unmount_network_volumes(uid).await
    }

    /// Writes their data while the network, the CSI drivers and any storage servers on this node are still running.
    async fn unmount_network_volumes(&self, uid: &str) -> Result<(), SyncError> {
        unmount_sub_paths(&self.shared, uid).await?;
        let built_in = |unmount: fn(&Path, &str) -> std::io::Result<()>| {
            let (root, uid) = (self.shared.root.clone(), uid.to_owned());
            on_own_thread("volume-teardown", move || unmount(&root, &uid))
        };
        // A server that is gone must not keep the volumes of another kind mounted.
        let csi = self.shared.csi.release_network_volumes(uid);
        let (nfs, iscsi, csi) = tokio::join!(built_in(volumes::unmount_nfs), built_in(volumes::unmount_iscsi), csi);
        nfs.and(iscsi).map_err(SyncError::RemoveVolumes).and(csi.map_err(SyncError::ReleaseCsiVolumes))
    }

    /// Returns the pod as it was before. All preStop hooks run concurrently. Main containers stop in parallel, then
    /// sidecars in reverse order.
    async fn stop_containers(&mut self, pod: &Arc<Pod>, grace: i64) -> Result<RuntimePod, SyncError> {
        self.probes.stop_liveness_and_startup();
        self.waiting.clear();
        let observed = self.shared.cri.observe(&pod.metadata.uid).await?;
        self.publish(pod, &observed, false);
        let ips = observed.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default();
        let running = || {
            observed.containers.iter().filter(|c| matches!(c.state, ContainerState::Running | ContainerState::Unknown))
        };
        let mut due = Vec::new();
        for instance in running() {
            let hook_due = self.pre_stopped.insert(instance.id.clone());
            if hook_due {
                let text = format!("Stopping container {}", instance.name);
                self.shared.container_event(pod, &instance.name, false, "Killing", text);
            }
            due.push((instance, hook_due));
        }
        let order = TerminationOrder::new(running().map(|c| c.name.clone()));
        let stopper = ContainerStopper { shared: Arc::clone(&self.shared), pod: Arc::clone(pod), ips, order };
        let work = join_all(due.iter().map(|(c, hook)| stopper.stop(&c.id, &c.name, grace, *hook)));
        let cancel = self.cancel.clone();
        cancel
            .or_cancelled(self.publish_readiness_during(pod, work))
            .await?
            .into_iter()
            .collect::<Result<Vec<()>, SyncError>>()?;
        Ok(observed)
    }

    /// Publishes readiness changes while `work` runs, so that traffic drains before the pod exits.
    async fn publish_readiness_during<T>(&mut self, pod: &Pod, work: impl Future<Output = T>) -> T {
        let probe_changed = self.probes.changed();
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = probe_changed.notified() => {
                    if let Ok(observed) = self.shared.cri.observe(&pod.metadata.uid).await {
                        self.publish(pod, &observed, false);
                    }
                }
            }
        }
    }

    /// Releases the resources of a stopped pod. Exited containers and logs are kept, unless the pod was evicted.
    pub async fn release(&mut self, pod: &Arc<Pod>) -> Result<(), SyncError> {
        let observed = self.shared.cri.observe(&pod.metadata.uid).await?;
        self.read_messages(&observed);
        self.publish(pod, &observed, true);
        let uid = &pod.metadata.uid;
        self.shared.objects.release(uid);
        self.shared.tokens.forget(uid);
        self.shared.trust_bundles.forget(uid);
        self.certificates = None;
        self.shared.allocation.forget(uid).await;
        self.shared.pod_allocations.remove(uid);
        if self.shared.is_shutting_down() {
            self.unmount_for_shutdown(pod).await?;
        }
        remove_volumes(&self.shared, uid).await?;
        self.mounted = None;
        self.counted_volumes = volumes::metrics::CountedVolumes::default();
        if let Some(cgroups) = self.shared.cgroups.clone() {
            let uid = uid.clone();
            task::blocking(move || cgroups.remove(&uid)).await.map_err(SyncError::RemoveCgroup)?;
        }
        // Its writable layers and logs may be what has filled the disk. They go last, since the runtime needs the space
        // that the volumes have freed to record their removal. This cannot wait until the API has the final status,
        // because a full disk may be what keeps the store from taking it.
        if self.published.as_ref().unwrap_or(&pod.status)["reason"] == "Evicted" {
            self.remove_containers(pod, &observed).await?;
        }
        Ok(())
    }

    /// Removes the pod's containers, logs and sandboxes.
    pub async fn remove(&mut self, pod: &Arc<Pod>) -> Result<(), SyncError> {
        let observed = self.shared.cri.observe(&pod.metadata.uid).await?;
        self.shared.seats.tear_down(&pod.metadata.namespace, self.remove_observed(pod, &observed)).await
    }

    async fn remove_observed(&self, pod: &Pod, observed: &RuntimePod) -> Result<(), SyncError> {
        self.remove_containers(pod, observed).await?;
        for sandbox in &observed.sandboxes {
            // `stop` has stopped all sandboxes that existed then, and each further call would run the CNI plugin.
            if sandbox.ready {
                self.shared.cri.stop_sandbox(&sandbox.id).await?;
            }
            self.shared.cri.remove_sandbox(&sandbox.id).await?;
        }
        Ok(())
    }

    /// Removes the pod's containers and their logs.
    async fn remove_containers(&self, pod: &Pod, observed: &RuntimePod) -> Result<(), SyncError> {
        for container in &observed.containers {
            self.shared.cri.remove(&container.id).await?;
        }
        let logs = pod.log_directory();
        Ok(task::blocking(move || remove_logs(Path::new(&logs))).await?)
    }

    /// Queues the final status, followed by deletion of the API object.
    pub fn finalize(&self, pod: &Pod) {
        let status = self.published.clone().unwrap_or_default();
        self.shared.status_manager.finish(pod, status);
    }
}

/// Runs `stop`, and makes room for it on a full disk, where the runtime's calls either hang or fail.
async fn with_ballast<T>(
    ballast: &StopBallast,
    grace: i64,
    stop: impl Future<Output = Result<T, SyncError>>,
) -> Result<T, SyncError> {
    let grace_period = Duration::from_secs(grace.clamp(MINIMUM_GRACE, i32::MAX.into()).unsigned_abs());
    let outcome = tokio::select! {
        outcome = stop => outcome,
        never = ballast.release_after(grace_period) => match never {},
    };
    if outcome.as_ref().is_err_and(|error| !matches!(error, SyncError::Cancelled(_))) {
        ballast.release_if_full().await;
    }
    outcome
}

/// Removes a pod's log directory and the symlinks that point into it. Blocks.
fn remove_logs(directory: &Path) -> Result<(), PathError> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(PathError::new(directory, error)),
        _ => log_links::remove_dangling(Path::new(log_links::LOG_DIR), directory),
    }
    Ok(())
}

struct ContainerStopper {
    shared: Arc<Shared>,
    pod: Arc<Pod>,
    ips: Vec<String>,
    order: TerminationOrder,
}

impl ContainerStopper {
    /// Runs the preStop hook if due, waits for the container's turn and stops it. Safe to drop and call again with a
    /// shorter grace period.
    async fn stop(&self, id: &str, name: &str, grace: i64, hook_due: bool) -> Result<(), SyncError> {
        // The API allows periods that no clock can reach.
        let grace = grace.min(i32::MAX.into());
        let pod = &self.pod;
        let clock = Instant::now();
        let hook = pod.container(name).and_then(|c| c.lifecycle.as_ref()?.pre_stop.as_ref().map(|h| (c, h)));
        if let Some((container, hook)) = hook.filter(|_| hook_due && grace > 0) {
            let limit = Duration::from_secs(u64::try_from(grace).unwrap_or(0));
            let target = self.shared.target(pod, id, &self.ips);
            // The runtime may respond long after the command timed out.
            let done = actions::run_hook(&self.shared.cri, container, hook, &target, limit);
            match tokio::time::timeout(limit, done).await {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(unencrypted))) => self.shared.event(pod, true, "LifecycleHTTPFallback", unencrypted),
                Err(_) => tracing::info!(pod = %pod.full_name(), container = name, "preStop hook timed out"),
                Ok(Err(error)) => {
                    tracing::info!(pod = %pod.full_name(), container = name, %error, "preStop hook failed");
                    self.shared.container_event(pod, name, true, "FailedPreStopHook", "PreStopHook failed");
                }
            }
        }
        let left = || grace - i64::try_from(clock.elapsed().as_secs()).unwrap_or(0);
        let max_wait = Duration::from_secs(u64::try_from(left()).unwrap_or(0));
        self.order.wait(pod, name, max_wait).await;
        let left = left().max(MINIMUM_GRACE);
        let (cri, seats) = (&self.shared.cri, &self.shared.seats);
        let ended = terminate(cri, seats, id, pod.container(name).and_then(Container::stop_signal), left).await?;
        // A sidecar's signal must not wait for the seat below.
        self.order.ended(name);
        if ended == Ended::Directly {
            // The process has exited or been killed, so this call only waits until the runtime has recorded that.
            seats.tear_down(&pod.metadata.namespace, cri.stop(id, left)).await?;
        }
        Ok(())
    }
}

/// Tears down the volumes of a pod and removes its directory. CSI drivers come first, since that directory has the only
/// record of their volumes.
pub async fn remove_volumes(shared: &Shared, uid: &str) -> Result<(), SyncError> {
    unmount_sub_paths(shared, uid).await?;
    shared.csi.release(uid).await.map_err(SyncError::ReleaseCsiVolumes)?;
    let (root, uid, exclusive) = (shared.root.clone(), uid.to_owned(), Arc::clone(&shared.exclusive_volumes));
    let remove = move || volumes::teardown(&root, &uid).map(|()| exclusive.wake_waiting_pods());
    on_own_thread("volume-teardown", remove).await.map_err(SyncError::RemoveVolumes)
}

/// The bind mounts of `subPath`s would keep a volume mounted that its driver is about to detach.
async fn unmount_sub_paths(shared: &Shared, uid: &str) -> Result<(), SyncError> {
    let sub_paths = volumes::sub_paths_dir(&shared.root, uid);
    if !sub_paths.exists() {
        return Ok(());
    }
    let unmounted = on_own_thread("volume-teardown", move || volumes::unmount_below(&sub_paths)).await;
    unmounted.map_err(SyncError::RemoveVolumes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod() -> Pod {
        let sidecar = |name: &str| json!({"name": name, "restartPolicy": "Always"});
        let spec = json!({"initContainers": [sidecar("s1"), {"name": "i"}, sidecar("s2")], "containers": [{"name": "a"}, {"name": "b", "restartPolicy": "Always"}]});
        Pod::from_value(&json!({"spec": spec})).unwrap()
    }

    #[test]
    fn sidecars_stop_after_main_containers() {
        for (name, before) in [("s1", &["s2", "a", "b"][..]), ("s2", &["a", "b"]), ("i", &[]), ("a", &[]), ("b", &[])] {
            assert_eq!(prerequisites(&pod(), name), before, "{name}");
        }
    }

    #[tokio::test]
    async fn a_sidecar_waits_for_its_prerequisites_or_the_timeout() {
        let order = TerminationOrder::new(["s1", "s2", "a"].map(str::to_owned).into_iter());
        let pod = pod();
        order.wait(&pod, "a", Duration::MAX).await;
        order.wait(&pod, "s2", Duration::ZERO).await;
        let mut waiting = std::pin::pin!(order.wait(&pod, "s1", Duration::MAX));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        order.ended("a");
        assert!(futures_util::poll!(&mut waiting).is_pending());
        order.ended("s2");
        waiting.await;
    }
}
