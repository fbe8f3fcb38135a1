//! Runs [`Job`]s, which are requests to baseboard management controllers (BMCs), as background tasks. The module `plan`
//! decides which jobs to start, and receives their reports.
//!
//! A BMC can take many seconds to answer, so no pass of the controller waits for an answer. Each Machine has at most
//! one job.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use controller::{All, Informer, WorkQueue};
use daemon::task;
use metal_api::Machine;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::job::{BmcAccess, Runner, bmc_access};
use super::kinds::Secret;
use super::plan::{Job, JobReport, ObservedState};
use super::servers::Servers;

pub struct Jobs<S> {
    runner: Arc<Runner<S>>,
    /// The controller's queue. When a job for a repair or a wake-up ends, it adds to this queue to trigger a pass.
    queue: WorkQueue<All>,
    /// The BMC settings and the running job of each Machine, by the Machine's UID.
    bmcs: HashMap<String, BmcState>,
    /// The readings and timers that the plan keeps for each Machine, by the Machine's UID.
    pub observed: HashMap<String, ObservedState>,
}

struct BmcState {
    access: BmcAccess,
    job: Option<RunningJob>,
}

/// The task of a job. Dropping it aborts the task.
struct RunningJob {
    task: AbortHandle,
    report: oneshot::Receiver<JobReport>,
}

impl Drop for RunningJob {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<S: Servers> Jobs<S> {
    pub fn new(runner: Runner<S>, queue: WorkQueue<All>) -> Self {
        Jobs { runner: Arc::new(runner), queue, bmcs: HashMap::new(), observed: HashMap::new() }
    }

    /// Applies the reports of all jobs that have ended.
    pub fn collect_reports(&mut self) {
        for (uid, bmc) in &mut self.bmcs {
            let Some(job) = &mut bmc.job else { continue };
            let Ok(report) = job.report.try_recv() else { continue };
            bmc.job = None;
            if let Some(observed) = self.observed.get_mut(uid) {
                observed.finish_job(report);
            }
        }
    }

    /// Forgets Machines that have been deleted. If the address or the credentials of a BMC have changed, it also aborts
    /// that Machine's job and forgets its observed state, because the old readings may describe another server.
    pub fn sync_machines(&mut self, machines: &[Arc<Machine>], secrets: &Informer<Secret>) {
        for machine in machines {
            let uid = &machine.metadata.uid;
            let access = bmc_access(machine, secrets);
            if self.bmcs.get(uid).is_none_or(|known| known.access != access) {
                self.bmcs.insert(uid.clone(), BmcState { access, job: None });
                self.observed.remove(uid);
            }
        }
        // Every Machine has an entry now, so any additional entry belongs to a deleted Machine.
        if self.bmcs.len() > machines.len() {
            let present: HashSet<&String> = machines.iter().map(|machine| &machine.metadata.uid).collect();
            self.bmcs.retain(|uid, _| present.contains(uid));
            self.observed.retain(|uid, _| present.contains(uid));
        }
    }

    /// Starts a job, and aborts any earlier job of the same Machine.
    pub fn start(&mut self, job: Job) {
        let Some(bmc) = self.bmcs.get_mut(&job.machine.metadata.uid) else { return };
        bmc.job = None;
        let runner = Arc::clone(&self.runner);
        let access = bmc.access.clone();
        let queue = self.queue.clone();
        let (sender, report) = oneshot::channel();
        let handle = tokio::spawn(task::finite("BMC", async move {
            // The receiver is gone only if the job has just been replaced.
            let _ = sender.send(runner.run(&job, access).await);
            // Pods are waiting for a repair or a wake-up, so the report is handled at once. Other reports can wait for
            // the next regular pass.
            if job.machine.is_being_repaired() || job.machine.is_waking() {
                queue.add(All);
            }
        }));
        bmc.job = Some(RunningJob { task: handle.abort_handle(), report });
    }
}
