//! The task that keeps the SR-IOV virtual functions as they are configured. PF stands for physical function, and a
//! plain "function" is a virtual function. A *job* is the desired state of one PF, a *plan* is the list of steps that
//! lead there, and a *holder* is whatever has a function allocated.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use daemon::backoff::Backoff;
use daemon::fs::WriteOptions;
use machine_config::SriovCard;
use netlink::{Handle, Uevents};

use super::desired::{DesiredFunction, Job, Record, jobs};
use super::pf::PhysicalFunction;
use super::plan::{Step, plan};
use super::problem::{Problem, Reason};
use super::{RECORD, apply, executor, holders, read_record, scan};
use crate::config::Subscription;
use crate::host::files;
use crate::machine::Machine;

/// The limit on plans per PF. The first creates the functions, the second configures them, and the others are retries.
const MAX_ROUNDS: u32 = 4;
/// The backoff after a failed step. Some PFs refuse settings until a new function has finished its reset.
const RETRY: Backoff = Backoff::new(Duration::from_millis(300), Duration::from_secs(2));
/// The backoff while a change waits for a function to be released, since the end of an allocation causes no uevent.
const RECHECK: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

struct Task {
    machine: Arc<Machine>,
    /// The settings that this task has applied, by the PF's PCI address. They are also saved in the file [`RECORD`].
    record: Record,
    /// The steps that have failed, by PCI address. They are not retried until the plan or the configuration changes,
    /// since each attempt may interrupt the link.
    failed: BTreeMap<String, (Vec<Step>, Reason)>,
    problems: Vec<Problem>,
}

pub(crate) async fn run(machine: Arc<Machine>, mut updates: Subscription) {
    let record = read_record(&machine.paths);
    let mut task = Task { machine, record, failed: BTreeMap::new(), problems: Vec::new() };
    let mut is_first = true;
    let mut events: Option<Uevents> = None;
    let mut recheck = RECHECK;
    loop {
        let config = updates.begin();
        let entries = &config.machine.devices.sriov;
        if entries.is_empty() && task.record.is_empty() {
            events = None;
            task.problems.clear();
        } else {
            if events.is_none() {
                events = Uevents::new(is_hardware_event).inspect_err(|error| tracing::error!("{error}")).ok();
            }
            let problems = task.converge(entries).await;
            task.report(problems, is_first);
        }
        is_first = false;
        updates.report(task.problems.iter().map(Problem::to_string).collect());
        let nothing_is_in_use = !task.problems.iter().any(Problem::is_in_use);
        tokio::select! {
            () = updates.changed(|new| *new != *config) => task.failed.clear(),
            // This branch is disabled while there is no subscription to uevents.
            Some(()) = async { events.as_ref()?.changed().await.ok() } => {}
            // Poll only while a change waits for a function that is in use. If `nothing_is_in_use` is true, this branch
            // never completes.
            () = recheck.wait_after(nothing_is_in_use) => {}
        }
    }
}

/// Returns false for the uevents of virtual devices, which every pod causes.
fn is_hardware_event(uevent: &str) -> bool {
    uevent.contains("@/devices/") && !uevent.contains("@/devices/virtual/")
}

impl Task {
    async fn converge(&mut self, entries: &[SriovCard]) -> Vec<Problem> {
        if !self.machine.owns_kernel {
            return vec![Problem::general(Reason::SharedKernel)];
        }
        let (jobs, mut problems) = jobs(entries, &scan(&self.machine.paths).await, &self.record);
        for job in jobs {
            let reasons = self.converge_pf(&job).await;
            let read_failure =
                |error: netlink::Error| Reason::Failed { step: "reading".to_owned(), reason: error.to_string() };
            let reasons = reasons.unwrap_or_else(|error| vec![read_failure(error)]);
            problems.extend(reasons.into_iter().map(|reason| job.problem(reason)));
        }
        problems
    }

    /// Plans and applies until no step is left. Returns the reasons for whatever is still not in effect.
    async fn converge_pf(&mut self, job: &Job) -> Result<Vec<Reason>, netlink::Error> {
        let handle = Handle::new()?;
        let mut retry = RETRY;
        let mut round = 0;
        let mut failure = None;
        loop {
            let pf = PhysicalFunction::read(&handle, &self.machine.paths, &job.address).await?;
            let mut earlier = self.record.get(&job.address).cloned().unwrap_or_default();
            let mut plan = plan(&pf, &job.functions, &earlier, &holders(&self.machine).await);
            let earlier_failure = self.failed.remove(&job.address).filter(|(steps, _)| *steps == plan.steps);
            let Some(first) = plan.steps.first() else {
                if plan.reasons.is_empty() {
                    self.remember(&job.address, job.functions.clone());
                }
                return Ok(plan.reasons);
            };
            // Give up if the same steps have failed before, or if steps remain after the last round.
            if earlier_failure.is_some() || round == MAX_ROUNDS {
                let no_effect = || Reason::Failed { step: first.to_string(), reason: "no lasting effect".to_owned() };
                let reason = earlier_failure.map(|(_, reason)| reason).or(failure).unwrap_or_else(no_effect);
                plan.reasons.push(reason.clone());
                self.failed.insert(job.address.clone(), (plan.steps, reason));
                return Ok(plan.reasons);
            }
            // Both the new and the old settings are recorded before any step is performed, so that either can be undone
            // after a crash.
            if !job.functions.is_empty() {
                earlier.resize_with(job.functions.len(), DesiredFunction::default);
                let combined = job.functions.iter().zip(&earlier).map(|(new, old)| new.merged_with(old)).collect();
                self.remember(&job.address, combined);
            }
            failure = self.perform(&handle, &pf, plan.steps).await?;
            round += 1;
            if failure.is_some() && round < MAX_ROUNDS {
                tokio::time::sleep(retry.next_delay()).await;
            }
        }
    }

    /// Performs the steps, and returns the first failure. A disruptive step is skipped if its function has been
    /// allocated since the plan was made. The next plan then reports the function as in use. After a step is skipped or
    /// has failed, `executor::skip` drops the later steps that depend on it.
    async fn perform(
        &self,
        handle: &Handle,
        pf: &PhysicalFunction,
        steps: Vec<Step>,
    ) -> Result<Option<Reason>, netlink::Error> {
        let mut steps = VecDeque::from(steps);
        let mut failure = None;
        while let Some(step) = steps.pop_front() {
            if executor::is_disruptive(pf, &step) {
                let now = PhysicalFunction::read(handle, &self.machine.paths, &pf.address).await?;
                if executor::is_held(&now, &step, &holders(&self.machine).await) {
                    executor::skip(&step, &mut steps);
                    continue;
                }
            }
            match apply::apply(&self.machine, handle, pf, &step).await {
                Ok(()) => tracing::info!("device {}: {step}", pf.address),
                Err(error) => {
                    failure.get_or_insert_with(|| Reason::Failed { step: step.to_string(), reason: error.to_string() });
                    executor::skip(&step, &mut steps);
                }
            }
        }
        Ok(failure)
    }

    /// Updates a PF's entry in the record, and saves the record if it has changed. An empty list removes the entry.
    fn remember(&mut self, address: &str, functions: Vec<DesiredFunction>) {
        if self.record.get(address).map(Vec::as_slice).unwrap_or_default() == functions {
            return;
        }
        self.record.insert(address.to_owned(), functions);
        self.record.retain(|_, functions| !functions.is_empty());
        let json = serde_json::json!(self.record).to_string();
        if let Err(error) = files::replace(&self.machine.paths.at(RECORD), json.as_bytes(), WriteOptions::PUBLIC) {
            tracing::error!("{error}");
        }
    }

    /// Shows new problems on the console. The first outcome also goes into the boot report.
    fn report(&mut self, problems: Vec<Problem>, is_first: bool) {
        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            self.machine.console_warn(&problem.to_string());
        }
        if is_first && problems.is_empty() {
            self.machine.stages.done("sriov", format!("{} functions", self.record.values().flatten().count()));
        } else if is_first {
            self.machine.stages.failed("sriov", problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; "));
        }
        self.problems = problems;
    }
}
