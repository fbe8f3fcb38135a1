//! All writes: appends, applied entries and votes; and the single thread that syncs.
//!
//! A job is executed at once by its caller, under one lock. In a running member only the consensus thread does that.
//! Nothing here waits for the disk: a second thread syncs, and one sync acknowledges all appends that were written
//! before it started. Appends that arrive during a sync share the next one, which is group commit without a timer.
//!
//! A failed write or sync stops the process, since the state of the disk is unknown afterwards.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Instant;

use openraft::storage::{ApplyResponder, IOFlushed};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use super::apply::Applier;
use super::log::Tail;
use super::thread::{self, Queue, Thread};
use super::transfer::Received;
use super::{Entry, Types};
use crate::engine::Engine;
use crate::error::Error;
use crate::metrics::Metrics;
use crate::wal::{Pending, Stored, Wal, WalError};

/// Receives the result of a job when it is durable.
pub type Done = oneshot::Sender<Result<(), Error>>;

pub enum Job {
    /// Stores entries; the callback is called when they are durable.
    Append {
        /// Indexes and sealed records.
        records: Vec<(u64, Vec<u8>)>,
        callback: IOFlushed<Types>,
    },
    /// Stores the vote durably.
    Vote {
        /// The vote as JSON.
        payload: Vec<u8>,
        done: Done,
    },
    /// Removes entries from the end of the log.
    Truncate {
        /// First index to remove.
        from: u64,
        done: Done,
    },
    /// Removes entries from the beginning of the log.
    Purge {
        /// Last index to remove.
        upto: u64,
        /// Log id of that entry as JSON.
        mark: Vec<u8>,
        done: Done,
    },
    /// Applies committed entries to the state machine.
    Apply {
        /// Entries in log order.
        entries: Vec<(Entry, Option<ApplyResponder<Types>>)>,
        /// Called when the entries are applied and visible, but not yet durable.
        done: Done,
    },
    /// Replaces the state machine by a snapshot from another member.
    Install { received: Received, done: Done },
    /// Makes all applied entries durable without the log.
    Sync { done: Done },
    /// Stops the writer after all earlier jobs.
    Stop,
}

/// Reports failures that the process must not survive.
#[derive(Clone)]
pub struct Fatal(Arc<watch::Sender<Option<String>>>);

impl Fatal {
    pub fn new() -> Self {
        Fatal(Arc::new(watch::Sender::new(None)))
    }

    /// Reports a failure; only the first one counts.
    pub fn raise(&self, reason: &str) {
        tracing::error!("{reason}; stopping this member");
        self.0.send_if_modified(|first| {
            let new = first.is_none();
            first.get_or_insert_with(|| reason.to_owned());
            new
        });
    }

    #[cfg(test)]
    pub fn raised(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits for the first failure and returns it.
    pub async fn wait(&self) -> String {
        let mut receiver = self.0.subscribe();
        let reason = receiver.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            // Cannot happen, since `self` holds the sender.
            None => std::future::pending().await,
        }
    }
}

impl Default for Fatal {
    fn default() -> Self {
        Fatal::new()
    }
}

/// Executes jobs. Clones share the log and the state machine.
#[derive(Clone)]
pub struct Writer(Arc<Shared>);

struct Shared {
    /// `None` once the writer has stopped.
    work: Mutex<Option<Work>>,
    /// Notified when there is something to compact.
    compact: Notify,
    /// Notified when the log has grown by [`PURGE_THRESHOLD_BYTES`].
    grown: Notify,
    /// Set while this is the only member; see [`Writer::set_single_member`].
    alone: AtomicBool,
}

/// Growth of the log in bytes after which it should be purged.
const PURGE_THRESHOLD_BYTES: usize = 16 << 20;

/// The storage that a writer needs.
pub struct Disk {
    pub engine: Engine,
    pub wal: Wal,
    pub metrics: Arc<Metrics>,
    pub faults: Faults,
}

/// Failures of the disk that tests can trigger.
#[derive(Clone, Debug, Default)]
pub struct Faults(Arc<FaultFlags>);

#[derive(Debug, Default)]
struct FaultFlags {
    syncs: AtomicBool,
    writes: AtomicBool,
}

impl Faults {
    /// Makes every following sync of the log fail.
    pub fn fail_syncs(&self) {
        self.0.syncs.store(true, Ordering::Release);
    }

    /// Makes every following write to the log fail, as on a full disk.
    pub fn fail_writes(&self) {
        self.0.writes.store(true, Ordering::Release);
    }

    fn append(&self, wal: &mut Wal, records: &[(u64, Vec<u8>)]) -> Result<Pending, WalError> {
        if self.0.writes.load(Ordering::Acquire) {
            return Err(WalError::Io { path: "wal".into(), source: io::Error::from(io::ErrorKind::StorageFull) });
        }
        wal.append(records)
    }

    fn sync(&self, pending: &Pending) -> Result<(), Error> {
        if self.0.syncs.load(Ordering::Acquire) {
            return Err(Error::Consensus("injected sync failure".into()));
        }
        Ok(pending.sync()?)
    }
}

impl Writer {
    /// Executes a job except for its sync.
    ///
    /// # Errors
    /// The writer has stopped.
    pub fn send(&self, job: Job) -> io::Result<()> {
        let mut slot = self.0.work.lock();
        let work = slot.as_mut().ok_or_else(|| io::Error::other("the writer has stopped"))?;
        if matches!(job, Job::Stop) {
            *slot = None;
            return Ok(());
        }
        match job {
            Job::Append { records, callback } => work.append(&records, callback, self.0.alone.load(Ordering::Relaxed)),
            job => work.handle(job),
        }
        if work.grown > PURGE_THRESHOLD_BYTES {
            work.grown = 0;
            self.0.grown.notify_one();
        }
        if work.applier.compacting() {
            self.0.compact.notify_one();
        }
        Ok(())
    }

    /// Executes a job and waits until it is durable.
    ///
    /// # Errors
    /// The writer has stopped, or the job failed.
    pub async fn submit(&self, job: impl FnOnce(Done) -> Job) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.send(job(sender))?;
        match receiver.await {
            Ok(result) => Ok(result?),
            Err(_) => Err(io::Error::other("the writer has stopped")),
        }
    }

    /// Locates the entries of `[from, to)` on disk.
    ///
    /// # Errors
    /// The writer has stopped.
    pub fn stored(&self, from: u64, to: u64) -> io::Result<Vec<Stored>> {
        let slot = self.0.work.lock();
        let work = slot.as_ref().ok_or_else(|| io::Error::other("the writer has stopped"))?;
        Ok(work.wal.stored(from, to))
    }

    /// Tells the writer whether this is the only member. Then the consensus thread itself syncs an entry that arrives
    /// when there is nothing else to do, since no other member has to wait for it. That saves two context switches per
    /// entry.
    pub fn set_single_member(&self, alone: bool) {
        self.0.alone.store(alone, Ordering::Relaxed);
    }

    /// Returns the current log file and the length of it that survives a power failure.
    #[cfg(test)]
    pub(crate) fn durable(&self) -> Option<(u64, usize)> {
        self.0.work.lock().as_ref().map(|work| work.wal.durable())
    }

    /// Waits until the log has grown by a certain size.
    pub async fn grown(&self) {
        self.0.grown.notified().await;
    }

    /// Compacts in small steps between other work, until the writer stops.
    pub async fn compact(self) {
        loop {
            let Some(more) = self.0.work.lock().as_mut().map(Work::compact_step) else { return };
            if more {
                tokio::task::yield_now().await;
            } else {
                self.0.compact.notified().await;
            }
        }
    }
}

/// Acknowledgement that follows a sync.
enum Acknowledgement {
    Append(IOFlushed<Types>),
    Done(Done),
}

impl Acknowledgement {
    fn answer(self, result: Result<(), Error>) {
        match self {
            Acknowledgement::Append(callback) => callback.io_completed(result.map_err(io::Error::from)),
            Acknowledgement::Done(done) => {
                // The caller may have been cancelled.
                let _ = done.send(result);
            }
        }
    }
}

/// Starts the writer and its sync thread, which ends after [`Job::Stop`].
///
/// # Errors
/// The operating system cannot start a thread.
pub fn start(disk: Disk, tail: Arc<Mutex<Tail>>, applier: Applier, fatal: Fatal) -> io::Result<(Writer, Thread)> {
    let Disk { engine, wal, metrics, faults } = disk;
    let (to_sync, syncer) = {
        let fatal = fatal.clone();
        let metrics = metrics.clone();
        let faults = faults.clone();
        thread::worker("store-sync", move |first, waiting| sync(first, waiting, &faults, &metrics, &fatal))?
    };
    let work = Mutex::new(Some(Work { engine, wal, metrics, faults, tail, applier, to_sync, fatal, grown: 0 }));
    let shared = Shared { work, compact: Notify::new(), grown: Notify::new(), alone: AtomicBool::new(false) };
    Ok((Writer(Arc::new(shared)), syncer))
}

/// A write with the acknowledgement that waits for its sync.
type Unsynced = (Pending, Acknowledgement);

/// Syncs and acknowledges all queued writes. Returns false after a failure, which must stop the thread.
fn sync(first: Unsynced, waiting: &Receiver<Unsynced>, faults: &Faults, metrics: &Metrics, fatal: &Fatal) -> bool {
    // Everything in the queue has been written, so one sync per file covers it.
    let all: Vec<_> = std::iter::once(first).chain(waiting.try_iter()).collect();
    let mut last_of_its_file = all.chunk_by(|(a, _), (b, _)| a.same_file(b)).filter_map(<[_]>::last);
    let start = Instant::now();
    let result = last_of_its_file.try_for_each(|(pending, _)| faults.sync(pending));
    metrics.syncs.since(start);
    if let Err(error) = &result {
        fatal.raise(&format!("cannot sync the log: {error}"));
    }
    for (_, one) in all {
        one.answer(result.clone());
    }
    // A second attempt might succeed although data is lost, since the kernel reports each failure only once.
    result.is_ok()
}

struct Work {
    engine: Engine,
    wal: Wal,
    metrics: Arc<Metrics>,
    faults: Faults,
    tail: Arc<Mutex<Tail>>,
    applier: Applier,
    to_sync: Queue<Unsynced>,
    fatal: Fatal,
    /// Bytes of entries since [`Writer::grown`] was last notified.
    grown: usize,
}

impl Work {
    fn handle(&mut self, job: Job) {
        match job {
            Job::Vote { payload, done } => {
                let written = self.wal.vote(payload);
                self.sync_later(written, Acknowledgement::Done(done));
            }
            Job::Truncate { from, done } => {
                let written = self.wal.truncate(from);
                self.sync_later(written, Acknowledgement::Done(done));
            }
            Job::Purge { upto, mark, done } => {
                let written = self.wal.purge(upto, mark);
                self.sync_later(written, Acknowledgement::Done(done));
            }
            Job::Apply { entries, done } => self.apply(entries, done),
            Job::Install { received, done } => {
                let result = self.applier.install(&received);
                if let Err(error) = &result {
                    self.fatal.raise(&format!("cannot install a snapshot: {error}"));
                }
                let _ = done.send(result);
            }
            Job::Sync { done } => self.flush(done),
            Job::Append { records, callback } => self.append(&records, callback, false),
            Job::Stop => {}
        }
    }

    fn append(&mut self, records: &[(u64, Vec<u8>)], callback: IOFlushed<Types>, alone: bool) {
        let written = self.faults.append(&mut self.wal, records);
        let bytes = records.iter().map(|(_, record)| record.len()).sum::<usize>();
        self.metrics.log_bytes.add(bytes as u64);
        self.grown += bytes;
        if let Some(spare) = self.wal.start_preallocation() {
            // Without a spare file the next one is created when it is needed.
            if let Err(error) = thread::background("store-spare", move || spare.make()) {
                tracing::debug!(%error, "cannot start a thread to preallocate a WAL file");
            }
        }
        let mut idle = false;
        if let (Ok(_), Some((first, _)), Some((last, _))) = (&written, records.first(), records.last()) {
            let mut tail = self.tail.lock();
            idle = alone && tail.has_applied_before(*first);
            tail.written(*last);
        }
        match written {
            Ok(pending) if idle => {
                let start = Instant::now();
                let result = self.faults.sync(&pending);
                self.metrics.syncs.since(start);
                if let Err(error) = &result {
                    self.fatal.raise(&format!("cannot sync the log: {error}"));
                    // A second attempt might succeed although data is lost, so nothing is acknowledged any more.
                    self.to_sync = Queue::closed();
                }
                Acknowledgement::Append(callback).answer(result);
            }
            written => self.sync_later(written, Acknowledgement::Append(callback)),
        }
    }

    /// Queues a write for the sync thread, which acknowledges it.
    fn sync_later(&self, written: Result<Pending, WalError>, waiting: Acknowledgement) {
        match written {
            Ok(pending) => {
                if let Err(unsent) = self.to_sync.send((pending, waiting)) {
                    unsent.1.answer(Err(Error::Consensus("the sync thread has stopped".into())));
                }
            }
            Err(error) => {
                self.fatal.raise(&format!("cannot write the log: {error}"));
                waiting.answer(Err(error.into()));
            }
        }
    }

    /// Flushes the database on a dedicated thread, since that is slow and no caller waits for it.
    fn flush(&self, done: Done) {
        let engine = self.engine.clone();
        let fatal = self.fatal.clone();
        let metrics = self.metrics.clone();
        let flush = move || {
            let start = Instant::now();
            let result = engine.sync();
            metrics.flushes.since(start);
            if let Err(error) = &result {
                fatal.raise(&format!("cannot flush the database: {error}"));
            }
            // The caller may have been cancelled.
            let _ = done.send(result);
        };
        if let Err(error) = thread::background("store-flush", flush) {
            self.fatal.raise(&format!("cannot start a thread to flush the database: {error}"));
        }
    }

    fn apply(&mut self, entries: Vec<(Entry, Option<ApplyResponder<Types>>)>, done: Done) {
        let last = entries.last().map(|(entry, _)| entry.log_id.index);
        let result = self.applier.apply(entries);
        match &result {
            Ok(()) => {
                if let Some(last) = last {
                    self.tail.lock().applied(last);
                }
            }
            Err(error) => self.fatal.raise(&format!("cannot apply: {error}")),
        }
        let _ = done.send(result);
    }

    /// Runs one step of a compaction and returns whether there is more to do.
    fn compact_step(&mut self) -> bool {
        match self.applier.compact_step() {
            Ok(()) => self.applier.compacting(),
            Err(error) => {
                self.fatal.raise(&format!("cannot compact: {error}"));
                false
            }
        }
    }
}
