//! The prober: one task per running container with probes. Results are stored in [`ProbeResults`], and a change wakes
//! the pod worker.
//!
//! ```text
//! container runs ─▶ startup probe (if any) ──ok──▶ started ─▶ readiness and liveness in parallel
//!                         └──failed──▶ killed                       └──liveness failed──▶ killed
//! ```
//!
//! While a pod terminates, only its readiness probes keep running. Their results are published until its containers
//! exit.

mod threshold;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use daemon::task;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::actions::{self, HandlerFailure, Target};
use crate::observed::{ContainerState, RuntimeContainer, RuntimePod};
use crate::pod::{Container, Pod, Probe};
use crate::probe_metrics::ProbeLabels;
use crate::probe_results::{FailedProbe, ProbeResults};
use crate::shared::Shared;
use threshold::Threshold;

/// Upstream's number of attempts for a probe that errors.
const ATTEMPTS: usize = 3;

/// Callback invoked when a probe result changes.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

pub struct Probes {
    shared: Arc<Shared>,
    probe_results: Arc<Mutex<ProbeResults>>,
    tasks: HashMap<String, Task>,
    wake: Wake,
    changed: Arc<Notify>,
    terminating: watch::Sender<bool>,
}

struct Task(Option<AbortHandle>);

impl Drop for Task {
    fn drop(&mut self) {
        if let Some(handle) = &self.0 {
            handle.abort();
        }
    }
}

/// Runs the probes of one container.
#[derive(Clone)]
struct ProbeWorker {
    shared: Arc<Shared>,
    pod: Arc<Pod>,
    container: Container,
    target: Target,
    started_at: i64,
    probe_results: Arc<Mutex<ProbeResults>>,
    wake: Wake,
    terminating: watch::Receiver<bool>,
}

impl Probes {
    pub fn new(shared: Arc<Shared>, wake: Wake) -> Self {
        let changed = Arc::new(Notify::new());
        let notify = Arc::clone(&changed);
        let wake: Wake = Arc::new(move || {
            notify.notify_one();
            wake();
        });
        Probes {
            shared,
            probe_results: Arc::default(),
            tasks: HashMap::new(),
            wake,
            changed,
            terminating: watch::Sender::new(false),
        }
    }

    /// Returns a handle notified on result changes, for use during termination, when the worker ignores wake-ups.
    pub fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }

    pub fn probe_results(&self) -> ProbeResults {
        self.probe_results.lock().clone()
    }

    /// Starts and stops probe workers to match the running containers.
    pub fn reconcile(&mut self, pod: &Arc<Pod>, observed: &RuntimePod) {
        let running: HashMap<&str, &RuntimeContainer> = observed
            .containers
            .iter()
            .filter(|c| c.state == ContainerState::Running)
            .map(|c| (c.id.as_str(), c))
            .collect();
        self.tasks.retain(|id, _| running.contains_key(id.as_str()));
        {
            let mut probe_results = self.probe_results.lock();
            probe_results.started.retain(|id| running.contains_key(id.as_str()));
            probe_results.ready.retain(|id| running.contains_key(id.as_str()));
            probe_results.failed.retain(|id, _| running.contains_key(id.as_str()));
        }
        let sandbox_ip = observed.sandboxes.first().and_then(|s| s.ips.first());
        let ip =
            if pod.spec.host_network { self.shared.host_ips.first() } else { sandbox_ip }.cloned().unwrap_or_default();
        for (id, instance) in running {
            if self.tasks.contains_key(id) {
                continue;
            }
            if let Some(container) = pod.container(&instance.name) {
                let task = self.start(pod, container, instance, &ip);
                self.tasks.insert(id.to_owned(), task);
            }
        }
    }

    /// Stops liveness and startup probes, since a terminating pod is never restarted. Readiness probes continue.
    pub fn stop_liveness_and_startup(&mut self) {
        self.terminating.send_replace(true);
        self.probe_results.lock().failed.clear();
    }

    pub fn stop_all(&mut self) {
        self.tasks.clear();
    }

    fn start(&self, pod: &Arc<Pod>, container: &Container, instance: &RuntimeContainer, ip: &str) -> Task {
        let before = pod.container_status(&instance.id);
        {
            let mut probe_results = self.probe_results.lock();
            if container.startup_probe.is_none() || before.is_some_and(|s| s["started"] == true) {
                probe_results.started.insert(instance.id.clone());
                // Preserve readiness across a kubelet restart until a probe fails.
                if container.readiness_probe.is_none() || before.is_some_and(|s| s["ready"] == true) {
                    probe_results.ready.insert(instance.id.clone());
                }
            }
        }
        if container.startup_probe.is_none()
            && container.readiness_probe.is_none()
            && container.liveness_probe.is_none()
        {
            return Task(None);
        }
        let worker = ProbeWorker {
            shared: Arc::clone(&self.shared),
            pod: Arc::clone(pod),
            container: container.clone(),
            target: Target { id: instance.id.clone(), ip: ip.to_owned() },
            started_at: instance.started_at,
            probe_results: Arc::clone(&self.probe_results),
            wake: Arc::clone(&self.wake),
            terminating: self.terminating.subscribe(),
        };
        Task(Some(tokio::spawn(task::finite("probes", worker.run())).abort_handle()))
    }
}

impl ProbeWorker {
    async fn run(self) {
        let ended = || async { self.terminating.clone().wait_for(|terminating| *terminating).await.map(drop) };
        let started = self.probe_results.lock().started.contains(&self.target.id);
        if let Some(probe) = self.container.startup_probe.as_ref().filter(|_| !started) {
            let started = tokio::select! {
                started = self.startup(probe) => started,
                _ = ended() => false,
            };
            if !started {
                return;
            }
        }
        let readiness = async {
            if let Some(probe) = &self.container.readiness_probe {
                self.readiness(probe).await;
            }
        };
        let liveness = async {
            if let Some(probe) = &self.container.liveness_probe {
                tokio::select! {
                    () = self.liveness(probe) => {}
                    _ = ended() => {}
                }
            }
        };
        tokio::join!(readiness, liveness);
    }

    async fn startup(&self, probe: &Probe) -> bool {
        let mut ticker = self.ticker(probe).await;
        let mut threshold = Threshold::new(1, probe.failure_threshold);
        loop {
            ticker.tick().await;
            match self.run_probe(probe, "Startup").await.and_then(|ok| threshold.observe(ok)) {
                Some(true) => {
                    let mut probe_results = self.probe_results.lock();
                    probe_results.started.insert(self.target.id.clone());
                    if self.container.readiness_probe.is_none() {
                        probe_results.ready.insert(self.target.id.clone());
                    }
                    drop(probe_results);
                    (self.wake)();
                    return true;
                }
                Some(false) => {
                    self.mark_failed(FailedProbe::Startup);
                    return false;
                }
                None => {}
            }
        }
    }

    async fn readiness(&self, probe: &Probe) {
        let mut ticker = self.ticker(probe).await;
        let mut threshold = Threshold::new(probe.success_threshold, probe.failure_threshold);
        loop {
            ticker.tick().await;
            let verdict = self.run_probe(probe, "Readiness").await.and_then(|ok| threshold.observe(ok));
            let changed = match verdict {
                Some(true) => self.probe_results.lock().ready.insert(self.target.id.clone()),
                Some(false) => self.probe_results.lock().ready.remove(&self.target.id),
                None => false,
            };
            if changed {
                (self.wake)();
            }
        }
    }

    async fn liveness(&self, probe: &Probe) {
        let mut ticker = self.ticker(probe).await;
        let mut threshold = Threshold::new(1, probe.failure_threshold);
        loop {
            ticker.tick().await;
            if self.run_probe(probe, "Liveness").await.and_then(|ok| threshold.observe(ok)) == Some(false) {
                self.mark_failed(FailedProbe::Liveness);
                return;
            }
        }
    }

    /// An exec probe may leave children that are never reaped.
    fn allow_for_zombies(&self) {
        if let Some(cgroups) = &self.shared.cgroups
            && let Err(error) = cgroups.allow_for_zombies(&self.pod, crate::machine_info::has_tasks_to_spare())
        {
            tracing::debug!(pod = %self.pod.full_name(), %error, "failed to raise the PID limit");
        }
    }

    fn unhealthy(&self, text: String) {
        self.shared.container_event(&self.pod, &self.container.name, true, "Unhealthy", text);
    }

    fn mark_failed(&self, probe: FailedProbe) {
        self.probe_results.lock().failed.insert(self.target.id.clone(), probe);
        (self.wake)();
    }

    /// Returns a ticker with the probe's period that starts `initialDelaySeconds` after the container did.
    async fn ticker(&self, probe: &Probe) -> tokio::time::Interval {
        let running_for = Duration::from_nanos(u64::try_from(crate::backoff::now() - self.started_at).unwrap_or(0));
        let delay = seconds(probe.initial_delay_seconds, 0).saturating_sub(running_for);
        let mut ticker = interval_at(Instant::now() + delay, seconds(probe.period_seconds, 10));
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticker
    }

    /// Runs the probe once. Returns `None` if it errored.
    async fn run_probe(&self, probe: &Probe, title: &'static str) -> Option<bool> {
        let limit = seconds(probe.timeout_seconds, 1);
        let cri = &self.shared.cri;
        let mut outcome = actions::run_probe(cri, &self.container, &probe.handler, &self.target, limit).await;
        for _ in 1..ATTEMPTS {
            if !matches!(outcome, Err(HandlerFailure::Unknown(_) | HandlerFailure::Truncated(_))) {
                break;
            }
            outcome = actions::run_probe(cri, &self.container, &probe.handler, &self.target, limit).await;
        }
        self.shared.probe_metrics.count(ProbeLabels {
            namespace: self.pod.metadata.namespace.clone(),
            pod: self.pod.metadata.name.clone(),
            uid: self.pod.metadata.uid.clone(),
            container: self.container.name.clone(),
            kind: title,
            result: match &outcome {
                Ok(_) => "successful",
                Err(HandlerFailure::Failed(_)) => "failed",
                Err(HandlerFailure::Unknown(_) | HandlerFailure::Truncated(_)) => "unknown",
            },
        });
        if probe.handler.exec.is_some() {
            self.allow_for_zombies();
        }
        match outcome {
            Ok(None) => Some(true),
            Ok(Some(warning)) => {
                let text = format!("{title} probe warning: {warning}");
                self.shared.container_event(&self.pod, &self.container.name, true, "ProbeWarning", text);
                Some(true)
            }
            Err(HandlerFailure::Failed(text)) => {
                self.unhealthy(format!("{title} probe failed: {text}"));
                Some(false)
            }
            Err(HandlerFailure::Unknown(text)) => {
                self.unhealthy(format!("{title} probe errored and resulted in unknown state: {text}"));
                None
            }
            Err(HandlerFailure::Truncated(text)) => {
                self.unhealthy(format!("{title} probe errored and resulted in failure state: {text}"));
                None
            }
        }
    }
}

/// Converts a spec field where zero means `default`.
fn seconds(value: i64, default: u64) -> Duration {
    Duration::from_secs(u64::try_from(value).ok().filter(|v| *v > 0).unwrap_or(default))
}
