//! The remote write requests that one receiver has not accepted yet.
//!
//! The backlog is a queue whose older part is in files and whose newer part is in memory. While the receiver keeps up,
//! nothing is written to disk.
//!
//! A namespace may add requests only while its own disk usage is smaller than the backlog's free space, which is the
//! size limit minus the usage of all namespaces. A single namespace thus gets at most half of the space, and cannot
//! displace the samples of other namespaces. In the code, a namespace is called a *tenant*.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use daemon::fs::{remove_if_exists, sync_parent};
use tsdb::frame;

/// When the batches in memory exceed this size, they are moved to disk even if the receiver has not failed.
const SPILL_BYTES: usize = 1 << 20;
/// When a new batch is more than this much newer than the oldest batch in memory, all batches are moved to disk.
const SPILL_MILLIS: i64 = 15_000;
/// The size limit of the batches in memory while writes to the disk fail. Beyond it, the oldest batches are dropped.
const MEMORY_BYTES: usize = 2 << 20;
/// How often the file is synced. A power cut loses the batches that are unsynced or in memory: about a minute's worth.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The number of files in a full backlog. When the backlog overflows, the oldest file is deleted as a whole.
const FILES: u64 = 128;
/// The file with the number of the first batch that is still to be sent.
const CURSOR: &str = "cursor";
/// The size of the cursor file: an 8-byte header with a length and a checksum, and the 8-byte number.
const CURSOR_FILE_BYTES: u64 = 16;
/// The tenant of the machine's own metrics, which have no limit.
const MACHINE_TENANT: u32 = 0;

/// One request, with samples of one scrape.
#[derive(Debug, Clone)]
pub struct Batch {
    /// A sequence number, which the backlog assigns.
    pub number: u64,
    /// A checksum of the target's labels.
    pub target: u32,
    /// A checksum of the pod's namespace, or 0 ([`MACHINE_TENANT`]) for the machine's own metrics.
    pub tenant: u32,
    /// The time of the scrape in Unix milliseconds.
    pub time: i64,
    pub samples: u32,
    pub body: Bytes,
}

impl Batch {
    /// Encodes the batch as a frame, which is a record with a length and a checksum.
    fn frame(&self) -> Vec<u8> {
        frame::encode(&[
            &self.number.to_be_bytes(),
            &self.target.to_be_bytes(),
            &self.tenant.to_be_bytes(),
            &self.time.to_be_bytes(),
            &self.samples.to_be_bytes(),
            &self.body,
        ])
    }

    /// Reads the batch at `offset`, and advances `offset` past it. Returns `None` at `end` or at a damaged frame.
    fn read(file: &File, offset: &mut u64, end: u64) -> Option<Batch> {
        let mut body = Bytes::from(frame::read(file, offset, end).ok()??);
        Some(Batch {
            number: body.try_get_u64().ok()?,
            target: body.try_get_u32().ok()?,
            tenant: body.try_get_u32().ok()?,
            time: body.try_get_i64().ok()?,
            samples: body.try_get_u32().ok()?,
            body,
        })
    }
}

/// A file of batches. Those between the offsets `start` and `end` have not been accepted yet.
struct Segment {
    path: PathBuf,
    start: u64,
    end: u64,
    /// The number of samples that have not been accepted yet.
    samples: u64,
    /// The bytes that each tenant has in the file.
    tenants: BTreeMap<u32, u64>,
}

impl Segment {
    fn new(path: PathBuf) -> Segment {
        Segment { path, start: 0, end: 0, samples: 0, tenants: BTreeMap::new() }
    }

    fn count(&mut self, batch: &Batch) {
        self.samples += u64::from(batch.samples);
        if batch.tenant != MACHINE_TENANT {
            *self.tenants.entry(batch.tenant).or_default() += batch.body.len() as u64;
        }
    }
}

pub struct Backlog {
    /// The number of samples that were dropped because of a limit or a damaged file.
    pub dropped: u64,
    directory: PathBuf,
    limit: u64,
    segments: VecDeque<Segment>,
    /// The file of the last segment, while batches are appended to it.
    writer: Option<File>,
    synced: Instant,
    memory: VecDeque<Batch>,
    memory_bytes: usize,
    next_number: u64,
    /// Suppresses further warnings about dropped samples until the backlog is empty again.
    has_warned_about_drops: bool,
    /// Suppresses further warnings about disk errors until the backlog is empty again.
    has_warned_about_disk: bool,
}

impl Backlog {
    /// Opens a backlog, with the batches that an earlier process has left. Its files take at most `limit` bytes.
    pub fn open(directory: &Path, limit: u64) -> Backlog {
        let cursor = Self::read_cursor(directory).unwrap_or(0);
        let mut backlog = Backlog {
            dropped: 0,
            directory: directory.to_owned(),
            limit,
            segments: VecDeque::new(),
            writer: None,
            synced: Instant::now(),
            memory: VecDeque::new(),
            memory_bytes: 0,
            next_number: cursor,
            has_warned_about_drops: false,
            has_warned_about_disk: false,
        };
        let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut paths: Vec<_> = paths.filter(|path| !path.ends_with(CURSOR)).collect();
        paths.sort();
        for path in paths {
            match backlog.recover(path.clone(), cursor) {
                Ok(segment) if segment.samples > 0 => backlog.segments.push_back(segment),
                Ok(_) => backlog.remove(&path),
                Err(error) => {
                    backlog.warn_about_disk(&error);
                    backlog.remove(&path);
                }
            }
        }
        backlog
    }

    /// Scans a file at startup. Batches with numbers below `cursor` have been accepted already.
    fn recover(&mut self, path: PathBuf, cursor: u64) -> io::Result<Segment> {
        let file = File::open(&path)?;
        let length = file.metadata()?.len();
        let mut segment = Segment::new(path);
        while let Some(batch) = Batch::read(&file, &mut segment.end, length) {
            self.next_number = self.next_number.max(batch.number + 1);
            if batch.number < cursor {
                segment.start = segment.end;
            } else {
                segment.count(&batch);
            }
        }
        if segment.end < length {
            let (path, lost) = (segment.path.display(), length - segment.end);
            tracing::warn!("remote write: the last {lost} bytes of {path} are damaged, possibly by a power cut");
        }
        Ok(segment)
    }

    pub fn pending_samples(&self) -> u64 {
        let on_disk = self.segments.iter().map(|segment| segment.samples);
        on_disk.chain(self.memory.iter().map(|batch| batch.samples.into())).sum()
    }

    pub fn disk_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end).sum()
    }

    fn has_space_for(&self, tenant: u32) -> bool {
        if tenant == MACHINE_TENANT {
            return true;
        }
        let used_by_tenant: u64 = self.segments.iter().filter_map(|segment| segment.tenants.get(&tenant)).sum();
        let used_by_all: u64 = self.segments.iter().flat_map(|segment| segment.tenants.values()).sum();
        used_by_tenant < self.limit.saturating_sub(used_by_all)
    }

    /// Adds a batch. If `is_receiver_down`, the batch is written to disk at once.
    pub fn push(&mut self, batch: Batch, is_receiver_down: bool) {
        if !self.has_space_for(batch.tenant) {
            self.drop_samples(batch.samples.into());
            return;
        }
        let is_behind = self.memory.front().is_some_and(|oldest| batch.time - oldest.time > SPILL_MILLIS);
        self.memory_bytes += batch.body.len();
        self.memory.push_back(Batch { number: self.next_number, ..batch });
        self.next_number += 1;
        if is_receiver_down || is_behind || self.memory_bytes > SPILL_BYTES {
            self.spill();
        }
        while self.memory_bytes > MEMORY_BYTES {
            let samples = self.pop_memory().map_or(0, |batch| batch.samples);
            self.drop_samples(samples.into());
        }
    }

    fn pop_memory(&mut self) -> Option<Batch> {
        let batch = self.memory.pop_front()?;
        self.memory_bytes -= batch.body.len();
        Some(batch)
    }

    /// Moves the batches from memory to disk, up to the first error. The file is synced only every [`SYNC_INTERVAL`].
    pub fn spill(&mut self) {
        while let Some(batch) = self.memory.front().cloned() {
            if let Err(error) = self.write(&batch) {
                self.warn_about_disk(&error);
                break;
            }
            self.pop_memory();
        }
        if self.synced.elapsed() >= SYNC_INTERVAL {
            self.sync_or_warn();
        }
        while self.disk_bytes() > self.limit {
            self.drop_segment();
        }
    }

    /// Makes all batches durable, at shutdown.
    pub fn close(&mut self) {
        self.spill();
        self.sync_or_warn();
    }

    fn sync_or_warn(&mut self) {
        if let Err(error) = self.sync() {
            self.warn_about_disk(&error);
        }
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        // Start a new file if none is open, or if the current file has reached its share of the limit.
        if self.writer.is_none() || self.segments.back().is_none_or(|last| last.end >= self.limit / FILES) {
            self.sync()?;
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            // The zero padding makes the file names sort in numerical order.
            let path = self.directory.join(format!("{:020}", batch.number));
            self.writer = Some(File::create(&path)?);
            self.segments.push_back(Segment::new(path));
        }
        let (file, last) = self.writer.as_ref().zip(self.segments.back_mut()).ok_or(io::ErrorKind::NotFound)?;
        let frame = batch.frame();
        // A frame that was written in part is overwritten by the next attempt.
        file.write_all_at(&frame, last.end)?;
        last.end += frame.len() as u64;
        last.count(batch);
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    fn sync(&mut self) -> io::Result<()> {
        self.synced = Instant::now();
        let Some((file, last)) = self.writer.as_ref().zip(self.segments.back()) else { return Ok(()) };
        file.sync_data().and_then(|()| sync_parent(&last.path))
    }

    /// Returns up to `count` of the oldest batches. They stay until they are acknowledged.
    pub fn oldest(&mut self, count: usize) -> Vec<Batch> {
        while let Some(first) = self.segments.front() {
            let mut batches = Vec::new();
            if let Ok(file) = File::open(&first.path) {
                let mut offset = first.start;
                while batches.len() < count
                    && let Some(batch) = Batch::read(&file, &mut offset, first.end)
                {
                    batches.push(batch);
                }
            }
            if !batches.is_empty() {
                return batches;
            }
            // Nothing can be read from this file, so it is damaged or empty.
            self.drop_segment();
        }
        if self.memory.is_empty() {
            self.has_warned_about_drops = false;
            self.has_warned_about_disk = false;
        }
        self.memory.iter().take(count).cloned().collect()
    }

    /// Removes the batches up to this number.
    pub fn acknowledge(&mut self, number: u64) {
        let had_files = !self.segments.is_empty();
        while let Some(first) = self.segments.front_mut() {
            if let Ok(file) = File::open(&first.path) {
                let mut offset = first.start;
                while let Some(batch) = Batch::read(&file, &mut offset, first.end)
                    && batch.number <= number
                {
                    first.start = offset;
                    first.samples -= u64::from(batch.samples);
                }
            }
            if first.start < first.end {
                break;
            }
            self.drop_segment();
        }
        while self.memory.front().is_some_and(|batch| batch.number <= number) {
            self.pop_memory();
        }
        // The cursor is needed only for batches in files, since batches in memory do not survive a restart.
        // The cursor is not synced. If it is lost, some requests are merely sent again.
        if had_files && let Err(error) = self.write_cursor(number + 1) {
            self.warn_about_disk(&error);
        }
    }

    /// Returns `None` if the cursor file is missing or damaged.
    fn read_cursor(directory: &Path) -> Option<u64> {
        let file = File::open(directory.join(CURSOR)).ok()?;
        let bytes = frame::read(&file, &mut 0, CURSOR_FILE_BYTES).ok().flatten()?;
        bytes.try_into().ok().map(u64::from_be_bytes)
    }

    fn write_cursor(&self, number: u64) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(self.directory.join(CURSOR))?;
        file.write_all_at(&frame::encode(&[&number.to_be_bytes()]), 0)
    }

    /// Deletes the oldest file. Samples in it that were not sent yet count as dropped.
    fn drop_segment(&mut self) {
        let Some(segment) = self.segments.pop_front() else { return };
        if self.segments.is_empty() {
            self.writer = None;
        }
        self.remove(&segment.path);
        self.drop_samples(segment.samples);
    }

    fn remove(&mut self, path: &Path) {
        if let Err(error) = remove_if_exists(path) {
            self.warn_about_disk(&error);
        }
    }

    fn drop_samples(&mut self, samples: u64) {
        self.dropped += samples;
        if samples > 0 && !self.has_warned_about_drops {
            self.has_warned_about_drops = true;
            let directory = self.directory.display();
            tracing::warn!(
                "remote write drops samples: the backlog in {directory} is damaged or full, \
                 or a namespace has used up its share"
            );
        }
    }

    fn warn_about_disk(&mut self, error: &io::Error) {
        if !self.has_warned_about_disk {
            self.has_warned_about_disk = true;
            tracing::warn!("remote write: {}: {error}", self.directory.display());
        }
    }
}
