//! The cluster autoscaler: wakes the Machines on which pending pods would fit, and drains those that are not needed.
//!
//! It only sets `status.autoscaler.sleep`; [`crate::fleet`] switches the servers. It must never remove a pod other than
//! by eviction, or put a Machine to sleep that it could not wake. [`cluster_state`] keeps what [`watches`] bring, [`plan`]
//! decides, and [`api`] writes.

mod api;
mod cluster_state;
mod kinds;
mod plan;
mod pod_events;
mod watches;

use std::path::Path;
use std::time::Duration;

use client::Client;
use controller::Informer;
use daemon::backoff::{Backoff, cooldown_after};
use daemon::{Outcome, task};
use nix::time::{ClockId, clock_gettime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use api::Api;
use cluster_state::ClusterState;
use plan::Planner;
use pod_events::PodEventQueue;
use watches::Watches;

/// As for the threads of the main runtime: the selectors of devices are CEL, which nests deeply.
const STACK_SIZE: usize = 4 << 20;
/// The least times between passes: when a machine may have to wake, and for any other change.
const URGENT_REST: Duration = Duration::from_millis(50);
const REST: Duration = Duration::from_secs(1);
const NOTICE_INTERVAL: Duration = Duration::from_millis(20);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// Runs until it is dropped. Tenants decide how much work there is, so it shares neither a thread nor a connection
/// with repairs and load balancers.
pub async fn run(kubeconfig: &Path) -> Outcome {
    let client = Client::from_kubeconfig(kubeconfig)?;
    let (mut report, ended) = oneshot::channel();
    std::thread::Builder::new().name("autoscaler".to_owned()).stack_size(STACK_SIZE).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(task::local::finite("autoscaler", async {
                tokio::select! {
                    biased;
                    () = report.closed() => {}
                    () = serve(&client) => {}
                }
            })),
            Err(error) => drop(report.send(error)),
        }
    })?;
    Err(ended.await?.into())
}

async fn serve(client: &Client) {
    let mut api = Api::start(client).await;
    loop {
        let [mut machines, mut pools] = [&api.machines, &api.pools].map(Informer::subscribe_from_now);
        while !api.read().has_work() {
            tokio::select! {
                _ = machines.recv() => sleep(REST).await,
                _ = pools.recv() => {}
            }
            while machines.try_recv().is_ok() {}
        }
        drop((machines, pools));
        scale(client, &mut api).await;
    }
}

/// Follows the cluster until no pool autoscales and every Machine has been given back.
async fn scale(client: &Client, api: &mut Api) {
    let mut world = ClusterState::default();
    let mut watches = Watches::start(client, &mut world).await;
    let [mut machines, mut pools] = [&api.machines, &api.pools].map(Informer::subscribe_from_now);
    let (mut planner, mut notices, mut retry) = (Planner::default(), PodEventQueue::default(), RETRY);
    let mut next_notice = Instant::now();
    loop {
        while machines.try_recv().is_ok() {}
        let fleet = api.read();
        if !fleet.has_work() {
            return api.evict(Default::default());
        }
        let began = processor_time();
        let plan = planner.plan(&fleet, &mut world, &processor_time);
        notices.replace(plan.notices, fleet.now);
        let cost = processor_time().saturating_sub(began);
        let [soon, later] = [URGENT_REST.max(cost), REST.max(cooldown_after(cost))].map(|rest| Instant::now() + rest);
        let mut due = Instant::from_std(plan.due);
        // The leadership may have ended meanwhile.
        tokio::task::yield_now().await;
        api.evict(plan.evictions);
        if api.write(plan.writes).await {
            retry.reset();
        } else {
            due = due.min(Instant::now() + retry.next_delay());
        }
        // Changes have queued up during the writes.
        let soon = soon.max(Instant::now() + URGENT_REST);
        loop {
            tokio::select! {
                () = sleep_until(due.max(soon)) => break,
                is_urgent = watches.next(&mut world) => due = due.min(if is_urgent { soon } else { later }),
                _ = machines.recv() => due = due.min(later),
                _ = pools.recv() => due = soon,
                () = sleep_until(next_notice), if !notices.is_empty() => {
                    notices.pop(fleet.now).into_iter().for_each(|notice| api.tell(&notice));
                    next_notice = Instant::now() + NOTICE_INTERVAL;
                }
            }
        }
    }
}

/// That of this thread, so that a busy host is not held against a tenant.
fn processor_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from).unwrap_or_default()
}
