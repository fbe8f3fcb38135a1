//! Machines and MachinePools: which server each Node is, its power, and its repair.
//!
//! It must never taint a Node without a confirmed Off, power off a server whose identity is in doubt, or cost the store
//! its quorum. [`plan`] decides, [`api`] writes, and [`job`] talks to the BMCs.

mod api;
mod evacuation;
mod job;
pub mod kinds;
mod plan;

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

use client::Client;
use controller::Informer;
use daemon::backoff::{Backoff, cooldown_after};
use daemon::task;
use futures_util::{StreamExt as _, stream};
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::sleep;
use tracing::{info, warn};

use api::Api;
use job::{Access, Runner};
use kinds::{MACHINES, definitions, reason};
use plan::{Job, JobReport, ObservedState, Snapshot};

/// The resolution of the plan's waits, and of the polling of BMCs.
const TICK: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
const CONCURRENT_WRITES: usize = 16;

/// Runs until it is dropped, which also ends its jobs.
pub async fn run(client: &Client, kubeconfig: &Path, node_name: &str) {
    install(client).await;
    let api = Api::start(client).await;
    let runner = Runner { client: client.clone(), kubeconfig: kubeconfig.to_owned() };
    let [mut machines, mut nodes] = [&api.machines, &api.nodes].map(Informer::subscribe_from_now);
    let mut jobs = Jobs::default();
    let mut retry = RETRY;
    loop {
        while machines.try_recv().is_ok() || nodes.try_recv().is_ok() {}
        while let Some(done) = jobs.running.try_join_next_with_id() {
            jobs.finish(&api, done.ok());
        }
        let fleet = api.read(node_name);
        jobs.follow(&fleet, &api.secrets);
        let plan = plan::plan(&fleet, &mut jobs.observed);
        // A node can change its Node as often as it likes.
        let rest = sleep(cooldown_after(fleet.now.elapsed()));
        plan.jobs.into_iter().for_each(|job| jobs.start(&runner, job));
        let writes = stream::iter(plan.writes).map(|write| api.write(write)).buffer_unordered(CONCURRENT_WRITES);
        let outcomes: Vec<_> = writes.collect().await;
        match outcomes.into_iter().filter_map(Result::err).find(|it| !it.is_conflict() && !it.is_already_exists()) {
            Some(error) => {
                warn!(%error, "failed to update Machines");
                if error.is_not_found() {
                    install(client).await;
                }
                sleep(retry.next_delay()).await;
            }
            None => retry.reset(),
        }
        rest.await;
        let is_urgent =
            fleet.machines.iter().any(|it| it.is_waking() || (it.operation().is_some() && !it.is_planned_outage()));
        tokio::select! {
            _ = machines.recv() => {}
            _ = nodes.recv() => {}
            Some(done) = jobs.running.join_next_with_id(), if is_urgent => jobs.finish(&api, done.ok()),
            () = sleep(TICK) => {}
        }
    }
}

async fn install(client: &Client) {
    let mut retry = RETRY;
    while let Err(error) = definitions::install(client).await {
        info!(%error, "Machines are not served yet");
        sleep(retry.next_delay()).await;
    }
}

/// The maps are by the Machine's UID.
#[derive(Default)]
struct Jobs {
    observed: HashMap<String, ObservedState>,
    bmcs: HashMap<String, Contact>,
    running: JoinSet<(Job, JobReport)>,
}

struct Contact {
    access: Access,
    job: Option<AbortHandle>,
}

impl Drop for Contact {
    fn drop(&mut self) {
        self.job.iter().for_each(AbortHandle::abort);
    }
}

impl Jobs {
    /// Forgets Machines that are gone, and all that was read through another address or password.
    fn follow(&mut self, fleet: &Snapshot, secrets: &Informer) {
        for machine in &fleet.machines {
            let (uid, access) = (&machine.metadata.uid, job::access(machine, secrets));
            if self.bmcs.get(uid).is_none_or(|known| known.access != access) {
                self.bmcs.insert(uid.clone(), Contact { access, job: None });
                self.observed.remove(uid);
            }
        }
        if self.bmcs.len() > fleet.machines.len() {
            let present: HashSet<&String> = fleet.machines.iter().map(|machine| &machine.metadata.uid).collect();
            self.bmcs.retain(|uid, _| present.contains(uid));
            self.observed.retain(|uid, _| present.contains(uid));
        }
    }

    fn start(&mut self, runner: &Runner, job: Job) {
        let Some(contact) = self.bmcs.get_mut(&job.machine.metadata.uid) else { return };
        let (runner, access) = (runner.clone(), contact.access.clone());
        contact.job.iter().for_each(AbortHandle::abort);
        contact.job = Some(self.running.spawn(task::finite("BMC", async move {
            let report = runner.run(&job, access).await;
            (job, report)
        })));
    }

    fn finish(&mut self, api: &Api, done: Option<(Id, (Job, JobReport))>) {
        let Some((id, (job, report))) = done else { return };
        let metadata = &job.machine.metadata;
        if let Some((action, Ok(()))) = &report.order {
            api.note(MACHINES, metadata, ("Normal", reason("PowerOrdered", format!("sent the order {action:?}"))));
        }
        let awaited = self.bmcs.get_mut(&metadata.uid).and_then(|contact| contact.job.take_if(|job| job.id() == id));
        if let Some(memory) = self.observed.get_mut(&metadata.uid).filter(|_| awaited.is_some()) {
            memory.finish(report);
        }
    }
}
