//! Has volumes backed up, one at a time: on the schedule, and when their objects ask for it.

use std::collections::HashMap;
use std::time::Duration;

use apimachinery::cron::Schedule;
use client::{Client, EventRecorder};
use controller::WorkQueue;
use daemon::backoff::Backoff;
use jiff::Timestamp;
use parking_lot::Mutex;
use storage_api::{BackupStatus, Kind, Record, Spec};
use tokio::time::Instant;

use super::{Agent, Key, plan, shorten};
use crate::driver::Driver;
use crate::resources::{self, CLAIMS};

/// Each attempt holds the volume's writes for a moment.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(15 * 60));
/// The interval at which a sealed volume is asked whether its last pod has gone.
const SEALED_RETRY: Duration = Duration::from_secs(1);

/// Consecutive attempts that have failed for one request, or for the schedule.
struct Failures {
    request: Option<String>,
    count: u32,
    next: Instant,
}

pub struct Backups {
    schedule: Option<Schedule>,
    queue: WorkQueue<String>,
    failures: Mutex<HashMap<String, Failures>>,
    recorder: EventRecorder,
}

impl Backups {
    pub fn new(client: &Client, node: &str, schedule: Option<Schedule>) -> Self {
        let recorder = EventRecorder::new(client.clone(), crate::NAME, Some(node));
        Backups { schedule, queue: WorkQueue::new(), failures: Mutex::default(), recorder }
    }

    /// Queues a backup that may be due, and returns the status to report.
    pub fn observe(&self, driver: &Driver, spec: &Spec, record: &Record) -> BackupStatus {
        let request = plan::open_request(spec, record);
        let is_due = plan::is_backup_due(spec, record, driver.is_in_use(&record.id), self.period_start());
        if is_due || request.is_some() {
            self.queue.add(record.id.clone());
        }
        // Whoever waits for a request must not take an earlier failure for its answer.
        let was_tried = self.failures.lock().get(&record.id).is_some_and(|failed| failed.request.as_ref() == request);
        let failure = record.backup.failure.as_deref().filter(|_| request.is_none() || was_tried);
        BackupStatus { failure: failure.map(shorten), ..record.backup.clone() }
    }

    /// Intervals count from 1970, so that a restart does not shift them.
    fn period_start(&self) -> Option<Timestamp> {
        self.schedule.as_ref()?.last(Timestamp::UNIX_EPOCH, Timestamp::now())
    }

    pub async fn run(&self, agent: &Agent) {
        let work = async {
            while let Some(id) = self.queue.next().await {
                if Box::pin(self.attempt(agent, &id)).await.is_none() {
                    self.failures.lock().remove(&id);
                }
                self.queue.done(&id);
            }
        };
        tokio::join!(work, self.follow_schedule(agent));
    }

    async fn follow_schedule(&self, agent: &Agent) -> Option<()> {
        loop {
            let start = self.period_start()?;
            daemon::clock::sleep_through(start..self.schedule.as_ref()?.next(start)?).await;
            agent.sync_all(Kind::Volume);
        }
    }

    /// Returns `None` if nothing is left to do for this volume.
    async fn attempt(&self, agent: &Agent, id: &str) -> Option<()> {
        let spec = resources::spec(&*agent.volumes.get("", id)?)?;
        let record = agent.driver.record(Kind::Volume, id)?;
        let request = plan::open_request(&spec, &record).cloned();
        if spec.sealed {
            // The backup would fail for the same reason, and report it.
            let _ = agent.driver.look_at_use(id).await;
        }
        if !plan::is_backup_due(&spec, &record, agent.driver.is_in_use(id), self.period_start()) {
            if request.is_some() && !spec.erase {
                self.queue.add_after(id.to_owned(), SEALED_RETRY);
            }
            return None;
        }
        let before = self.failures.lock().get(id).filter(|it| it.request == request).map(|it| (it.count, it.next));
        if before.is_some_and(|(_, next)| Instant::now() < next) {
            return Some(());
        }
        let outcome = agent.driver.back_up(id, request.clone()).await;
        let claim = resources::referent(CLAIMS, &spec.claim_ref);
        let has_failed = outcome.is_err();
        if has_failed {
            let count = before.map_or(0, |(count, _)| count) + 1;
            let delay = RETRY.after(count);
            self.failures.lock().insert(id.to_owned(), Failures { request, count, next: Instant::now() + delay });
            self.queue.add_after(id.to_owned(), delay);
        }
        agent.queue.add(Key(Kind::Volume, id.to_owned()));
        match outcome {
            Ok(BackupStatus { last, sent_bytes, .. }) => {
                let message = format!("Backup {} is verified; {sent_bytes} bytes were sent", last?);
                self.recorder.event(&claim, "Normal", "BackupSucceeded", &message).await;
            }
            Err(error) => {
                self.recorder.event(&claim, "Warning", "BackupFailed", &shorten(&daemon::chain(&error))).await
            }
        }
        has_failed.then_some(())
    }
}
