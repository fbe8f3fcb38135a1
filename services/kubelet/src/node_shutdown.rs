//! Graceful node shutdown: stops pods in priority order and reports their status. Init stops the API server after the
//! kubelet for that reason, and the kubelet asks init for more time if its pods need it.
//!
//! With a configured grace period, pods are terminated for good, as upstream does it. Without one, upstream leaves them
//! to be killed. Here, they are then halted until the next boot, unless they would never restart.
//!
//! A plain kubelet restart leaves pods alone. A marker file written by init distinguishes the two.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::config::{KubeletConfiguration, ShutdownPeriod};
use crate::pod::{CRITICAL_PRIORITY, Pod, RestartPolicy};
use crate::pod_workers::PodWorkers;
use crate::shared::Shared;
use crate::status::compute::PodFailure;

/// A priority group and its grace period in seconds.
type PriorityGroup = (Vec<Arc<Pod>>, u64);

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
    shared.shutting_down.send_replace(true);
    shared.node_event(false, "NodeShutdown", "Shutdown manager detected shutdown event");
    let configured = periods(&shared.config);
    for (pods, seconds) in stages(shared.pod_allocations.pods(), or_default(&configured)) {
        let returns = |pod: &Arc<Pod>| configured.is_empty() && pod.spec.restart_policy != RestartPolicy::Never;
        let (halted, ended): (Vec<_>, Vec<_>) = pods.into_iter().partition(returns);
        tokio::join!(halt_group(workers, &halted, seconds), terminate_group(shared, workers, &ended, seconds));
    }
    // Give the final status updates a moment to be sent.
    let deadline = Instant::now() + STATUS_FLUSH_TIMEOUT;
    shared.status_manager.flush(deadline).await;
    // The Node's reporter drops the only receiver after its last update.
    if timeout_at(deadline, shared.shutting_down.closed()).await.is_err() {
        tracing::warn!("failed to report the shutdown in the node status");
    }
}

const STATUS_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Init's default stop timeout for a service.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(30);
const MARGIN: Duration = Duration::from_secs(5);

/// Asks init to extend the kubelet's stop timeout if the grace periods exceed it.
pub async fn extend_stop_timeout(shared: Arc<Shared>) {
    let configured = periods(&shared.config);
    let seconds =
        or_default(&configured).iter().fold(0_u64, |sum, p| sum.saturating_add(p.shutdown_grace_period_seconds));
    let needed = Duration::from_secs(seconds).saturating_add(MARGIN);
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

fn or_default(configured: &[ShutdownPeriod]) -> &[ShutdownPeriod] {
    if configured.is_empty() { &DEFAULT_PERIODS } else { configured }
}

/// Assigns each pod to the highest period that its priority reaches, or else to the lowest.
fn stages(pods: Vec<Arc<Pod>>, periods: &[ShutdownPeriod]) -> Vec<PriorityGroup> {
    let mut stages: Vec<PriorityGroup> =
        periods.iter().map(|p| (Vec::new(), p.shutdown_grace_period_seconds)).collect();
    for pod in pods {
        let priority = pod.spec.priority.unwrap_or(0);
        // Static pods are critical regardless of their priority.
        let priority = if pod.is_critical() { priority.max(CRITICAL_PRIORITY) } else { priority };
        let reached = periods.iter().take_while(|p| p.priority <= priority).count();
        if let Some((members, _)) = stages.get_mut(reached.saturating_sub(1)) {
            members.push(pod);
        }
    }
    stages
}

async fn halt_group(workers: &PodWorkers, pods: &[Arc<Pod>], seconds: u64) {
    let limit = i64::try_from(seconds).unwrap_or(i64::MAX);
    let (busy, mut all_idle) = mpsc::channel(1);
    for pod in pods {
        workers.halt(&pod.metadata.uid, pod.grace_period().min(limit), busy.clone());
    }
    drop(busy);
    if tokio::time::timeout(Duration::from_secs(seconds), all_idle.recv()).await.is_err() {
        tracing::warn!("pods are still running after the shutdown grace period of {seconds}s");
    }
}

async fn terminate_group(shared: &Shared, workers: &PodWorkers, pods: &[Arc<Pod>], seconds: u64) {
    let limit = i64::try_from(seconds).unwrap_or(i64::MAX);
    for pod in pods {
        let failure = PodFailure {
            reason: "Terminated".into(),
            message: "Pod was terminated in response to imminent node shutdown.".into(),
            disruption: true,
        };
        workers.kill(&pod.metadata.uid, failure, pod.grace_period().min(limit));
    }
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        let left = shared.pod_allocations.removed.notified();
        let still = shared.pod_allocations.pods();
        if !pods.iter().any(|p| still.iter().any(|s| s.metadata.uid == p.metadata.uid)) {
            return;
        }
        if timeout_at(deadline, left).await.is_err() {
            tracing::warn!("pods are still running after the shutdown grace period of {seconds}s");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn ended(config: &str, pods: &[(&str, i64)]) -> Vec<(Vec<String>, u64)> {
        let config: KubeletConfiguration = apimachinery::config_file::parse_lenient(config).unwrap();
        let pod = |(name, priority): &(&str, i64)| {
            Arc::new(Pod::from_value(&json!({"metadata": {"name": name}, "spec": {"priority": priority}})).unwrap())
        };
        let stages = stages(pods.iter().map(pod).collect(), &periods(&config));
        let names = |pods: Vec<Arc<Pod>>| pods.iter().map(|p| p.metadata.name.clone()).collect();
        stages.into_iter().map(|(pods, seconds)| (names(pods), seconds)).collect()
    }

    #[test]
    fn critical_pods_terminate_last() {
        let pods = [("dns", 2_000_001_000), ("web", 0), ("batch", -5)];
        let config = "{shutdownGracePeriod: 25s, shutdownGracePeriodCriticalPods: 10s}";
        let web = vec!["web".to_owned(), "batch".to_owned()];
        let dns = vec!["dns".to_owned()];
        assert_eq!(ended(config, &pods), [(web, 15), (dns, 10)]);
        assert!(ended("{}", &pods).is_empty());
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
