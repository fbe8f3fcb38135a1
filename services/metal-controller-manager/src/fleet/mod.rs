//! The fleet controller. It keeps a Machine for each Node, controls the power of servers through their baseboard
//! management controllers (BMCs), and repairs servers whose Nodes stay unready.
//!
//! A repair *fences* the server: it cuts the power, confirms that the server is off, and then gives the Node the
//! out-of-service taint so that its pods and volumes can move. Afterwards it starts the server again.
//!
//! The controller must never add that taint without a confirmed power-off. It must also never power off a server whose
//! identity is in doubt, or which the control plane needs for its quorum. These rules span all Machines, so each pass
//! looks at the whole cluster: [`api`] takes a snapshot of the caches, [`plan`] decides, [`api`] carries out the
//! writes, and [`jobs`] runs the requests to BMCs in the background.

mod api;
mod evacuation;
mod job;
mod jobs;
mod kinds;
mod plan;
pub mod reason;
mod servers;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::time::Duration;

use api_types::CustomResource as _;
use client::Client;
use controller::{Action, All, Controller, CrdInstaller, Error, WorkQueue};
use daemon::backoff::Backoff;
use futures_util::{StreamExt as _, stream};
use metal_api::{Machine, MachinePool};
use parking_lot::Mutex;

use api::FleetApi;
pub use api::wall_clock;
use job::Runner;
use jobs::Jobs;
use servers::{RealServers, Servers};

/// The longest time between passes. It is the resolution of the plan's timeouts, and of the polling of BMCs.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
const CONCURRENT_WRITES: usize = 16;

/// Runs the controller until the future is dropped, which also aborts its requests to BMCs. `node_name` is the Node on
/// which this process runs.
pub async fn run(client: &Client, kubeconfig: &Path, node_name: &str) {
    run_with(client, RealServers { kubeconfig: kubeconfig.to_owned() }, node_name).await;
}

async fn run_with<S: Servers>(client: &Client, servers: S, node_name: &str) {
    let installer = CrdInstaller::new(client, crate::NAME, metal_api::GROUP);
    let definitions = [Machine::definition(), MachinePool::definition()];
    tokio::join!(installer.run(&definitions), run_controller(client, servers, node_name));
}

async fn run_controller<S: Servers>(client: &Client, servers: S, node_name: &str) {
    let api = FleetApi::start(client).await;
    let queue = WorkQueue::new();
    queue.add(All);
    let runner = Runner { client: client.clone(), servers, events: api.events.clone() };
    let jobs = Mutex::new(Jobs::new(runner, queue.clone()));
    Controller::with_queue("fleet", queue)
        .backoff(RETRY)
        .triggered_by(&api.machines)
        .triggered_by(&api.pools)
        .triggered_by(&api.nodes)
        .run(|_| reconcile(&api, &jobs, node_name))
        .await;
}

/// Makes one pass over all Machines.
async fn reconcile<S: Servers>(api: &FleetApi, jobs: &Mutex<Jobs<S>>, node_name: &str) -> Result<Action, Error> {
    let writes = {
        let mut jobs = jobs.lock();
        // Collect the reports of the BMC jobs first, so that no report is newer than the snapshot.
        jobs.collect_reports();
        let snapshot = api.snapshot(node_name)?;
        jobs.sync_machines(&snapshot.machines, &api.secrets);
        let plan = plan::plan(&snapshot, &mut jobs.observed);
        for job in plan.jobs {
            jobs.start(job);
        }
        plan.writes
    };
    let requests = stream::iter(writes).map(|write| api.write(write));
    let results: Vec<_> = requests.buffer_unordered(CONCURRENT_WRITES).collect().await;
    for result in results {
        // Ignore Conflict and AlreadyExists, which mean that a cache is stale. The cache's next update starts a new
        // pass.
        if let Err(error) = result
            && !error.is_conflict()
            && !error.is_already_exists()
        {
            return Err(error.into());
        }
    }
    Ok(Action::Requeue(PASS_INTERVAL))
}
