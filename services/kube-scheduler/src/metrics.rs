//! Metrics with upstream's names, in the text format that Prometheus reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::delegated_auth::server::Component;
use daemon::metrics::{Family, Histogram, Page};
use parking_lot::Mutex;
use scheduler_framework::pod::Pod;
use tokio::sync::{mpsc, oneshot};

use crate::queue::{History, PendingPods};
use crate::resource_metrics;

/// Asks the scheduling loop for the pods that it knows.
pub type PodsRequest = oneshot::Sender<Vec<Arc<Pod>>>;

/// Result of a scheduling attempt, with the values of the label `result`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AttemptResult {
    Scheduled,
    Unschedulable,
    Error,
}

impl AttemptResult {
    fn label(self) -> &'static str {
        match self {
            AttemptResult::Scheduled => "scheduled",
            AttemptResult::Unschedulable => "unschedulable",
            AttemptResult::Error => "error",
        }
    }
}

#[derive(Debug, Default)]
struct State {
    synced: bool,
    pending_pods: PendingPods,
    cached_nodes: usize,
    cached_pods: usize,
    /// Attempt durations by profile and result.
    attempts: BTreeMap<(String, AttemptResult), Histogram>,
    /// Durations until binding, by number of attempts.
    sli: BTreeMap<String, Histogram>,
    attempts_per_pod: Option<Histogram>,
    algorithm: Option<Histogram>,
    /// `None` on a standby, and until the caches are synced.
    pods_requests: Option<mpsc::Sender<PodsRequest>>,
    /// Counts by profile and plugin.
    rejections: BTreeMap<(String, &'static str), u64>,
    preemption_attempts: u64,
    victims: Option<Histogram>,
}

/// All metrics of the process, and its readiness.
#[derive(Debug, Default)]
pub struct Metrics(Mutex<State>);

impl Component for Metrics {
    fn metrics(&self) -> String {
        self.text()
    }

    /// As upstream, the page of a standby is empty.
    async fn resource_metrics(&self) -> Option<String> {
        let requests = self.0.lock().pods_requests.clone();
        let (request, answer) = oneshot::channel();
        let pods = async {
            requests?.send(request).await.ok()?;
            answer.await.ok()
        };
        Some(resource_metrics::render(&pods.await.unwrap_or_default()))
    }

    fn readiness(&self) -> Option<(&'static str, bool)> {
        Some(("sched-handler-sync", self.is_synced()))
    }
}

impl Metrics {
    /// Makes `/readyz` succeed, once the initial lists are complete.
    pub fn set_synced(&self) {
        self.0.lock().synced = true;
    }

    pub fn is_synced(&self) -> bool {
        self.0.lock().synced
    }

    /// Returns the requests of `/metrics/resources`, which the caller must answer from now on.
    pub fn take_pods_requests(&self) -> mpsc::Receiver<PodsRequest> {
        let (sender, receiver) = mpsc::channel(1);
        self.0.lock().pods_requests = Some(sender);
        receiver
    }

    /// Observes the search for a node, without preemption and binding.
    pub fn observe_algorithm(&self, duration: Duration) {
        let mut state = self.0.lock();
        state.algorithm.get_or_insert_with(|| Histogram::exponential(0.001, 2.0, 15)).observe(duration.as_secs_f64());
    }

    /// Sets the gauges of queue and cache.
    pub fn set_sizes(&self, pending_pods: PendingPods, nodes: usize, pods: usize) {
        let mut state = self.0.lock();
        (state.pending_pods, state.cached_nodes, state.cached_pods) = (pending_pods, nodes, pods);
    }

    pub fn observe_attempt(&self, profile: &str, result: AttemptResult, duration: Duration) {
        let mut state = self.0.lock();
        let histogram = state.attempts.entry((profile.to_owned(), result));
        histogram.or_insert_with(|| Histogram::exponential(0.001, 2.0, 15)).observe(duration.as_secs_f64());
    }

    pub fn observe_binding(&self, history: History) {
        let mut state = self.0.lock();
        // As upstream, higher numbers share one label value.
        let attempts = if history.attempts < 15 { history.attempts.to_string() } else { "15+".to_owned() };
        let sli = state.sli.entry(attempts).or_insert_with(|| Histogram::exponential(0.01, 2.0, 20));
        sli.observe(history.added.elapsed().as_secs_f64());
        let attempts_per_pod = state.attempts_per_pod.get_or_insert_with(|| Histogram::exponential(1.0, 2.0, 5));
        attempts_per_pod.observe(f64::from(history.attempts));
    }

    pub fn count_rejections(&self, profile: &str, plugins: &BTreeSet<&'static str>) {
        let mut state = self.0.lock();
        for plugin in plugins {
            *state.rejections.entry((profile.to_owned(), plugin)).or_default() += 1;
        }
    }

    pub fn count_preemption_attempt(&self) {
        self.0.lock().preemption_attempts += 1;
    }

    /// Observes the number of victims of one preemption.
    #[expect(clippy::cast_precision_loss, reason = "a few pods")]
    pub fn observe_victims(&self, victims: usize) {
        self.0.lock().victims.get_or_insert_with(|| Histogram::exponential(1.0, 2.0, 7)).observe(victims as f64);
    }

    /// Formats all metrics for Prometheus.
    pub fn text(&self) -> String {
        let state = self.0.lock();
        let mut page = Page::default();
        let PendingPods { active, backoff, unschedulable, gated } = state.pending_pods;
        let name = page.family(Family::gauge("scheduler_pending_pods", "Pending pods, by queue."));
        for (queue, size) in
            [("active", active), ("backoff", backoff), ("gated", gated), ("unschedulable", unschedulable)]
        {
            page.sample(name, &[("queue", queue)], size);
        }
        let name =
            page.family(Family::gauge("scheduler_cache_size", "Nodes and pods in the scheduler's cache, by type."));
        for (kind, size) in [("nodes", state.cached_nodes), ("pods", state.cached_pods)] {
            page.sample(name, &[("type", kind)], size);
        }
        write_attempts(&mut page, &state.attempts);
        let name = page.family(Family::histogram(
            "scheduler_pod_scheduling_sli_duration_seconds",
            "Time from entering the queue until the pod is bound, by number of attempts.",
        ));
        for (attempts, histogram) in &state.sli {
            page.histogram(name, &[("attempts", attempts)], histogram);
        }
        let name = page
            .family(Family::counter("scheduler_plugin_rejections_total", "Rejections of pods, by plugin and profile."));
        for ((profile, plugin), count) in &state.rejections {
            page.sample(name, &[("plugin", plugin), ("profile", profile)], count);
        }
        let family = Family::counter("scheduler_preemption_attempts_total", "Attempts to preempt pods.");
        page.single(family, state.preemption_attempts);
        for (family, histogram) in [
            (
                Family::histogram(
                    "scheduler_pod_scheduling_attempts",
                    "Scheduling attempts needed until a pod was bound.",
                ),
                &state.attempts_per_pod,
            ),
            (
                Family::histogram("scheduler_scheduling_algorithm_duration_seconds", "Time to find a node for a pod."),
                &state.algorithm,
            ),
            (
                Family::histogram("scheduler_preemption_victims", "Pods selected for eviction in each preemption."),
                &state.victims,
            ),
        ] {
            let name = page.family(family);
            histogram.iter().for_each(|histogram| page.histogram(name, &[], histogram));
        }
        controller::metrics::write(&mut page);
        client::metrics::finish(page)
    }
}

fn write_attempts(page: &mut Page, attempts: &BTreeMap<(String, AttemptResult), Histogram>) {
    let name = page
        .family(Family::counter("scheduler_schedule_attempts_total", "Scheduling attempts, by profile and result."));
    for ((profile, result), histogram) in attempts {
        page.sample(name, &[("profile", profile), ("result", result.label())], histogram.count());
    }
    let name = page.family(Family::histogram(
        "scheduler_scheduling_attempt_duration_seconds",
        "Time that scheduling attempts take, by profile and result.",
    ));
    for ((profile, result), histogram) in attempts {
        page.histogram(name, &[("profile", profile), ("result", result.label())], histogram);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_format() {
        let metrics = Metrics::default();
        metrics.observe_attempt("p", AttemptResult::Scheduled, Duration::from_micros(1500));
        metrics.set_sizes(PendingPods { gated: 2, ..PendingPods::default() }, 3, 4);
        let text = metrics.text();
        for expected in [
            "scheduler_pending_pods{queue=\"gated\"} 2",
            "scheduler_cache_size{type=\"nodes\"} 3",
            "scheduler_schedule_attempts_total{profile=\"p\",result=\"scheduled\"} 1",
            "scheduler_scheduling_attempt_duration_seconds_bucket{profile=\"p\",result=\"scheduled\",le=\"0.001\"} 0",
            "scheduler_scheduling_attempt_duration_seconds_bucket{profile=\"p\",result=\"scheduled\",le=\"0.002\"} 1",
        ] {
            assert!(text.lines().any(|line| line == expected), "{expected} in\n{text}");
        }
    }
}
