//! Graceful node shutdown: stops pods in priority order and reports their status. Init stops the API server after the
//! kubelet for that reason, and the kubelet asks init for more time if its pods need it.
//!
//! With a configured grace period, pods are terminated for good, as upstream does it. Without one, upstream leaves them
//! to be killed. Here, they are then halted until the next boot, unless they would never restart.
//!
//! Without one, the pods that have network volumes also stop before all others, because their storage may be served by
//! other pods of this node, as with Rook and Longhorn.
//!
//! A plain kubelet restart leaves pods alone. A marker file written by init distinguishes the two.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::config::{KubeletConfiguration, ShutdownPeriod};
use crate::pod::{CRITICAL_PRIORITY, Pod, RestartPolicy};
use crate::pod_workers::PodWorkers;
use crate::shared::{Shared, ShutdownPhase};
use crate::status::compute::PodFailure;
use crate::volumes;

/// Pods that stop together.
struct Stage {
    pods: Vec<Arc<Pod>>,
    /// The longest grace period of a pod, in seconds.
    grace_limit: u64,
    /// The time after which the next stage begins regardless.
    timeout: Duration,
}

impl Stage {
    fn grace_of(&self, pod: &Pod) -> i64 {
        pod.grace_period().min(i64::try_from(self.grace_limit).unwrap_or(i64::MAX))
    }
}

/// The time for unmounting network volumes, which a pod gets even if it uses up its grace period.
const UNMOUNT_TIME: Duration = Duration::from_secs(15);

/// The longest times for regular and for critical pods, if none are configured.
const DEFAULT_PERIODS: [ShutdownPeriod; 2] = [
    ShutdownPeriod { priority: 0, shutdown_grace_period_seconds: 90 },
    ShutdownPeriod { priority: CRITICAL_PRIORITY, shutdown_grace_period_seconds: 30 },
];

/// Marks the Node as not ready and stops all pods, if the node is shutting down.
pub async fn run(shared: &Arc<Shared>, workers: &PodWorkers) {
    if !Path::new(init_api::ENDING).exists() {
        return;
    }
    shared.shutdown_phase.send_replace(ShutdownPhase::StoppingPods);
    shared.node_event(false, "NodeShutdown", "Shutdown manager detected shutdown event");
    let configured = periods(&shared.config);
    let pods = shared.pod_allocations.pods();
    let mut storage_clients = HashSet::new();
    for uid in pods.iter().map(|pod| &pod.metadata.uid) {
        if shared.has_network_volumes(uid).await {
            storage_clients.insert(uid.clone());
        }
    }
    // The first stage also waits for the pods that are in no stage.
    let mut other_pods = Some(finish_unmounting(shared, workers, pods.clone()));
    for stage in plan(pods, &storage_clients, &configured) {
        let ends = |pod: &&Arc<Pod>| !configured.is_empty() || pod.spec.restart_policy == RestartPolicy::Never;
        let ended: Vec<&Arc<Pod>> = stage.pods.iter().filter(ends).collect();
        ended.iter().for_each(|pod| terminate(workers, pod, stage.grace_of(pod)));
        // A pod that is terminating ignores the halt. For such a pod, the halt waits until its volumes are unmounted.
        let others = OptionFuture::from(other_pods.take());
        let stopped = async { tokio::join!(halt(workers, &stage), wait_until_terminated(shared, &ended), others) };
        if tokio::time::timeout(stage.timeout, stopped).await.is_err() {
            tracing::warn!("pods are still running or have mounted volumes after {:?}", stage.timeout);
        }
        // Other nodes can attach a volume only after the Node's status has stopped listing it as in use.
        shared.volumes_in_use.update_needed.notify_one();
    }
    // Give the final status updates a moment to be sent.
    shared.shutdown_phase.send_replace(ShutdownPhase::Finished);
    let deadline = Instant::now() + STATUS_FLUSH_TIMEOUT;
    shared.status_manager.flush(deadline).await;
    // The Node's reporter drops the only receiver after its last update.
    if timeout_at(deadline, shared.shutdown_phase.closed()).await.is_err() {
        tracing::warn!("failed to report the shutdown in the node status");
    }
}

const STATUS_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Init's default stop timeout for a service.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(30);
const MARGIN: Duration = Duration::from_secs(5);

/// Asks init to extend the kubelet's stop timeout if the grace periods exceed it.
pub async fn extend_stop_timeout(shared: Arc<Shared>) {
    let stages = plan(Vec::new(), &HashSet::new(), &periods(&shared.config));
    let needed = stages.iter().fold(MARGIN, |sum, stage| sum.saturating_add(stage.timeout));
    if needed <= DEFAULT_STOP_TIMEOUT {
        return;
    }
    let ms = u64::try_from(needed.as_millis()).unwrap_or(u64::MAX);
    let request = init_api::Request::ServiceGrace("kubelet".to_owned(), ms);
    // Under another init system there is no socket.
    if Path::new(init_api::SOCKET).exists()
        && let Err(error) = daemon::task::blocking(move || init_api::call(&request)).await
    {
        tracing::warn!("failed to extend the stop timeout; the shutdown grace period may be cut short: {error}");
    }
}

/// Returns the periods by ascending priority. `shutdownGracePeriod` yields two: regular pods, then critical ones.
fn periods(config: &KubeletConfiguration) -> Vec<ShutdownPeriod> {
    let mut periods = config.options.shutdown_grace_period_by_pod_priority.clone();
    if !config.shutdown_grace_period.is_zero() {
        let critical = config.shutdown_grace_period_critical_pods.0.as_secs();
        let regular = config.shutdown_grace_period.0.as_secs().saturating_sub(critical);
        let one = |priority, shutdown_grace_period_seconds| ShutdownPeriod { priority, shutdown_grace_period_seconds };
        periods = vec![one(0, regular), one(CRITICAL_PRIORITY, critical)];
    }
    periods.sort_by_key(|p| p.priority);
    periods
}

/// Returns the stages in their order. `storage_clients` has the UIDs of the pods with network volumes.
fn plan(pods: Vec<Arc<Pod>>, storage_clients: &HashSet<String>, configured: &[ShutdownPeriod]) -> Vec<Stage> {
    if !configured.is_empty() {
        return by_priority(pods, configured, Duration::ZERO);
    }
    let (clients, others) = pods.into_iter().partition(|pod| storage_clients.contains(&pod.metadata.uid));
    let mut stages = by_priority(clients, &DEFAULT_PERIODS, UNMOUNT_TIME);
    stages.extend(by_priority(others, &DEFAULT_PERIODS, Duration::ZERO));
    stages
}

/// Assigns each pod to the highest period that its priority reaches, or else to the lowest. Each stage may take its
/// period and `extra_time`.
fn by_priority(pods: Vec<Arc<Pod>>, periods: &[ShutdownPeriod], extra_time: Duration) -> Vec<Stage> {
    let stage = |period: &ShutdownPeriod| {
        let grace_limit = period.shutdown_grace_period_seconds;
        Stage { pods: Vec::new(), grace_limit, timeout: Duration::from_secs(grace_limit).saturating_add(extra_time) }
    };
    let mut stages: Vec<Stage> = periods.iter().map(stage).collect();
    for pod in pods {
        let priority = pod.spec.priority.unwrap_or(0);
        // Static pods are critical regardless of their priority.
        let priority = if pod.is_critical() { priority.max(CRITICAL_PRIORITY) } else { priority };
        let reached = periods.iter().take_while(|p| p.priority <= priority).count();
        if let Some(stage) = stages.get_mut(reached.saturating_sub(1)) {
            stage.pods.push(pod);
        }
    }
    stages
}

/// Halts the pods, and waits until their workers are idle.
async fn halt(workers: &PodWorkers, stage: &Stage) {
    let (busy, mut all_idle) = mpsc::channel(1);
    for pod in &stage.pods {
        workers.halt(&pod.metadata.uid, stage.grace_of(pod), busy.clone());
    }
    drop(busy);
    all_idle.recv().await;
}

/// Waits for the attempts to unmount the network volumes of pods that have ended or are orphans, and are therefore not
/// among the `admitted` ones.
async fn finish_unmounting(shared: &Shared, workers: &PodWorkers, admitted: Vec<Arc<Pod>>) {
    let (busy, mut all_idle) = mpsc::channel(1);
    let mut teardowns = Vec::new();
    for uid in volumes::pod_uids(&shared.root) {
        if !admitted.iter().any(|pod| pod.metadata.uid == uid) && shared.has_network_volumes(&uid).await {
            workers.halt(&uid, 0, busy.clone());
            teardowns.extend(shared.orphan_teardowns.lock().remove(&uid));
        }
    }
    drop(busy);
    tokio::join!(all_idle.recv(), join_all(teardowns));
}

fn terminate(workers: &PodWorkers, pod: &Pod, grace: i64) {
    let failure = PodFailure {
        reason: "Terminated".into(),
        message: "Pod was terminated in response to imminent node shutdown.".into(),
        disruption: true,
    };
    workers.kill(&pod.metadata.uid, failure, grace);
}

async fn wait_until_terminated(shared: &Shared, pods: &[&Arc<Pod>]) {
    loop {
        let left = shared.pod_allocations.removed.notified();
        let still = shared.pod_allocations.pods();
        if !pods.iter().any(|p| still.iter().any(|s| s.metadata.uid == p.metadata.uid)) {
            return;
        }
        left.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ended(config: &str, pods: &[(&str, i64)]) -> Vec<(Vec<String>, u64)> {
        let config: KubeletConfiguration = apimachinery::config_file::parse_lenient(config).unwrap();
        let pod = |(name, priority): &(&str, i64)| {
            let pod = json!({"metadata": {"name": name, "uid": name}, "spec": {"priority": priority}});
            Arc::new(Pod::from_value(&pod).unwrap())
        };
        let storage_clients = HashSet::from(["database".to_owned(), "metrics".to_owned()]);
        let stages = plan(pods.iter().map(pod).collect(), &storage_clients, &periods(&config));
        let names = |pods: Vec<Arc<Pod>>| pods.iter().map(|p| p.metadata.name.clone()).collect();
        stages.into_iter().map(|stage| (names(stage.pods), stage.timeout.as_secs())).collect()
    }

    #[test]
    fn critical_pods_terminate_last() {
        let pods = [("dns", 2_000_001_000), ("web", 0), ("batch", -5)];
        let config = "{shutdownGracePeriod: 25s, shutdownGracePeriodCriticalPods: 10s}";
        let web = vec!["web".to_owned(), "batch".to_owned()];
        let dns = vec!["dns".to_owned()];
        assert_eq!(ended(config, &pods), [(web, 15), (dns, 10)]);
        assert!(periods(&apimachinery::config_file::parse_lenient("{}").unwrap()).is_empty());
    }

    #[test]
    fn pods_with_network_volumes_stop_first_unless_periods_are_configured() {
        let pods = [("osd", 2_000_001_000), ("metrics", 2_000_000_000), ("engine", 1_000_000_000), ("database", 0)];
        let stage = |names: &str, seconds| (names.split(' ').map(str::to_owned).collect(), seconds);
        let by_default = [stage("database", 105), stage("metrics", 45), stage("engine", 90), stage("osd", 30)];
        assert_eq!(ended("{}", &pods), by_default);
        let config = "{shutdownGracePeriod: 25s, shutdownGracePeriodCriticalPods: 10s}";
        assert_eq!(ended(config, &pods), [stage("engine database", 15), stage("osd metrics", 10)]);
    }

    #[test]
    fn pods_terminate_in_priority_order() {
        let pods = [("high", 9000), ("edge", 1000), ("low", 5), ("none", 0), ("between", 999)];
        let period =
            |priority: i32, seconds: u64| format!("{{priority: {priority}, shutdownGracePeriodSeconds: {seconds}}}");
        let config = format!(
            "{{shutdownGracePeriodByPodPriority: [{}, {}, {}]}}",
            period(5000, 3),
            period(5, 10),
            period(1000, 5)
        );
        let names = |all: &[&str]| all.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let want = [(names(&["low", "none", "between"]), 10), (names(&["edge"]), 5), (names(&["high"]), 3)];
        assert_eq!(ended(&config, &pods), want);
    }
}
