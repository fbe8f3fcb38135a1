//! The autoscaler's controller. Each pass looks at the whole cluster, because the pending pods are packed together.
//!
//! Pods change all the time, so not every change starts a pass. An *urgent* change, such as a new unschedulable pod,
//! starts a pass at once. *Routine* changes are batched.

use std::time::Duration;

use client::Client;
use controller::{Action, All, Controller, Error, WorkQueue};
use daemon::backoff::{Backoff, cooldown_after};
use daemon::clock::thread_time;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::api::{AutoscalerApi, Drains};
use super::cluster_state::{ClusterState, Urgency};
use super::plan::Planner;
use super::pod_events::PodEventQueue;
use super::watches::Watches;

/// The shortest pause after a pass, in which the watches can deliver the effects of its writes.
const MIN_PASS_INTERVAL: Duration = Duration::from_millis(50);
/// A routine change starts a pass no sooner than this after the previous pass. The wait is longer after a costly pass.
const ROUTINE_PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the rate of Events about pending pods.
const POD_EVENT_INTERVAL: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), MAX_RETRY_DELAY);

struct Scaler<'a> {
    api: &'a AutoscalerApi,
    queue: WorkQueue<All>,
    state: Mutex<State>,
    has_pod_events: Notify,
    is_finished: Notify,
}

struct State {
    cluster: ClusterState,
    planner: Planner,
    drains: Drains,
    pod_events: PodEventQueue,
    /// The earliest time at which routine changes start a pass.
    next_routine_pass: Instant,
}

/// Runs until no pool autoscales and the autoscaler has removed its status from every Machine.
pub async fn run(client: &Client, api: &AutoscalerApi) {
    let mut cluster = ClusterState::default();
    let watches = Watches::start(client, &mut cluster).await;
    let state = State {
        cluster,
        planner: Planner::default(),
        drains: Drains::new(client, &api.events),
        pod_events: PodEventQueue::default(),
        next_routine_pass: Instant::now(),
    };
    let scaler = Scaler {
        api,
        queue: WorkQueue::new(),
        state: Mutex::new(state),
        has_pod_events: Notify::new(),
        is_finished: Notify::new(),
    };
    // `All` is the queue's only key, and stands for the whole cluster.
    scaler.queue.add(All);
    // A controller normally pauses after a pass in proportion to its cost (the cooldown). One tenant's costly pods
    // would then delay waking Machines for other tenants. The cooldown is therefore applied only to routine changes,
    // through `next_routine_pass`.
    let controller = Controller::with_queue("autoscaler", scaler.queue.clone()).without_cooldown();
    let controller = controller.backoff(RETRY).triggered_by(&api.pools);
    tokio::select! {
        biased;
        () = scaler.is_finished.notified() => {}
        () = controller.run(|_| scaler.reconcile()) => {}
        () = scaler.send_pod_events() => {}
        () = scaler.follow_changes(watches) => {}
    }
}

impl Scaler<'_> {
    async fn reconcile(&self) -> Result<Action, Error> {
        let snapshot = self.api.snapshot();
        if !snapshot.has_work() {
            self.is_finished.notify_one();
            return Ok(Action::AwaitChange);
        }
        let cpu_time_before = thread_time();
        let plan = {
            let mut state = self.state.lock();
            let State { cluster, planner, .. } = &mut *state;
            planner.plan(&snapshot, cluster, &thread_time)
        };
        let cpu_time = thread_time().saturating_sub(cpu_time_before);
        self.state.lock().next_routine_pass = Instant::now() + ROUTINE_PASS_INTERVAL.max(cooldown_after(cpu_time));
        self.state.lock().pod_events.replace(plan.pending_pods, snapshot.now);
        self.has_pod_events.notify_one();
        // Planning can take seconds. Yielding lets the caller drop this future before it writes, if the leadership has
        // ended meanwhile.
        tokio::task::yield_now().await;
        self.state.lock().drains.update(plan.evictions);
        let all_succeeded = self.api.write_all(plan.writes).await;
        // Even a stream of urgent changes must leave this thread idle half of the time.
        sleep(MIN_PASS_INTERVAL.max(cpu_time)).await;
        let next_pass = Instant::from_std(plan.next_pass).saturating_duration_since(Instant::now());
        if all_succeeded {
            return Ok(Action::Requeue(next_pass));
        }
        // The error below causes a backoff of up to `MAX_RETRY_DELAY`. If the plan needs a pass sooner, that pass is
        // queued separately, so that one Machine whose writes keep failing does not delay the deadlines of the others.
        if next_pass < MAX_RETRY_DELAY {
            self.queue.add_after(All, next_pass);
        }
        // Unexpected errors have been logged already. All other failures mean that an object has changed since it was
        // cached.
        Err(Error::StaleCache)
    }

    /// Applies the watched changes to the cluster state, and starts passes for them.
    async fn follow_changes(&self, mut watches: Watches) {
        let mut machines = self.api.machines.subscribe_from_now();
        let mut has_routine_changes = false;
        loop {
            let routine_pass = self.state.lock().next_routine_pass;
            let urgency = tokio::select! {
                change = watches.next() => change.apply_to(&mut self.state.lock().cluster),
                _ = machines.recv() => Urgency::Routine,
                () = sleep_until(routine_pass), if has_routine_changes => {
                    // Start a pass for the batched changes by treating them as urgent. If a pass has run during the
                    // sleep and has postponed `next_routine_pass`, keep waiting instead.
                    if self.state.lock().next_routine_pass > routine_pass { Urgency::Routine } else { Urgency::Urgent }
                }
            };
            has_routine_changes = urgency == Urgency::Routine;
            if urgency == Urgency::Urgent {
                self.queue.add(All);
            }
        }
    }

    async fn send_pod_events(&self) {
        loop {
            let next = self.state.lock().pod_events.pop(Instant::now().into_std());
            match next {
                Some(pending) => {
                    self.api.send_pod_event(&pending);
                    sleep(POD_EVENT_INTERVAL).await;
                }
                None => self.has_pod_events.notified().await,
            }
        }
    }
}
