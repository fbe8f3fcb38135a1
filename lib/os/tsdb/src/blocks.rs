//! The blocks of the database, and their retention. A block is a file with a sequence of frames, and a frame is a
//! checksummed record with about a minute of samples.
//!
//! New frames are appended to the open block. Frames that cannot be written, because the disk fails or there is none,
//! stay in memory up to a limit.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daemon::fs::{remove_if_exists, with_path};
use telemetry_api::settings::Retention;

use crate::encoding::Reader;
use crate::frame;
use crate::head::MINUTE;
use crate::section::Summary;

/// The retention of frames that are only in memory.
const MEMORY_RETENTION: Retention = Retention { seconds: 3600, bytes: 2 << 20 };
/// The bounds on a block's duration. Every block repeats the labels of its series, so short blocks waste space.
const MIN_BLOCK_DURATION: i64 = 5 * MINUTE;
const MAX_BLOCK_DURATION: i64 = 60 * MINUTE;
/// The file extension. It must change whenever the format does.
const EXTENSION: &str = "block";

#[derive(Clone)]
pub struct Block {
    number: u64,
    summary: Summary,
    /// The length of the complete frames in the block's file.
    written: u64,
    /// The later frames, which are only in memory.
    unwritten: VecDeque<UnwrittenFrame>,
}

#[derive(Clone)]
struct UnwrittenFrame {
    samples: u64,
    bytes: Arc<[u8]>,
}

impl Block {
    fn new(number: u64) -> Block {
        Block { number, summary: Summary::EMPTY, written: 0, unwritten: VecDeque::new() }
    }

    fn path(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{:010}.{EXTENSION}", self.number))
    }

    fn unwritten_bytes(&self) -> u64 {
        self.unwritten.iter().map(|frame| frame.bytes.len() as u64).sum()
    }

    /// Returns the space that the block takes. The file system allocates a file's space in units of 4 KiB.
    fn bytes(&self) -> u64 {
        self.written.next_multiple_of(4096) + self.unwritten_bytes()
    }

    /// Reads the summaries of the frames in the block's file, and truncates the file after the last valid frame.
    /// Returns true if anything was cut off.
    fn recover(&mut self, path: &Path) -> io::Result<bool> {
        let file = File::options().read(true).write(true).open(path)?;
        let length = file.metadata()?.len();
        while let Some(payload) = frame::read(&file, &mut self.written, length)? {
            self.summary.add(Summary::read(&mut Reader(&payload)).ok_or(io::ErrorKind::InvalidData)?);
        }
        if self.written < length {
            file.set_len(self.written)?;
        }
        Ok(self.written < length)
    }

    /// Appends the unwritten frames to the file. A partially written frame is overwritten by the next attempt.
    fn write(&mut self, directory: &Path) -> io::Result<Unsynced> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let path = self.path(directory);
        let file = File::options().write(true).create(true).truncate(false).open(&path)?;
        let is_new = self.written == 0;
        while let Some(frame) = self.unwritten.front() {
            file.write_all_at(&frame.bytes, self.written)?;
            self.written += frame.bytes.len() as u64;
            self.unwritten.pop_front();
        }
        Ok(Unsynced { file, path, is_new })
    }

    /// Calls `visit` with the payload of each frame. A block that has been deleted since it was listed counts as empty.
    pub fn read<E: From<io::Error>>(
        &self,
        directory: Option<&Path>,
        mut visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if let Some(directory) = directory
            && self.written > 0
        {
            let path = self.path(directory);
            let file = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                opened => opened.map_err(with_path(&path))?,
            };
            let mut offset = 0;
            while offset < self.written {
                let Some(payload) = frame::read(&file, &mut offset, self.written).map_err(with_path(&path))? else {
                    return Err(with_path(&path)(io::ErrorKind::InvalidData.into()).into());
                };
                visit(&payload)?;
            }
        }
        for unwritten in &self.unwritten {
            visit(frame::payload(&unwritten.bytes))?;
        }
        Ok(())
    }
}

/// A file to which frames have been written. The caller syncs it after releasing the database's lock.
pub struct Unsynced {
    file: File,
    path: PathBuf,
    is_new: bool,
}

impl Unsynced {
    #[expect(clippy::disallowed_methods, reason = "all methods of the store block, and its callers know that")]
    pub fn sync(self) -> io::Result<()> {
        self.file.sync_data()?;
        if self.is_new {
            daemon::fs::sync_parent(&self.path)?;
        }
        Ok(())
    }
}

/// All blocks: the closed blocks, and the open block that receives new frames.
pub struct Blocks {
    pub directory: Option<PathBuf>,
    pub disk_errors: u64,
    /// The number of files that ended in an incomplete frame at startup.
    pub torn_files: u64,
    /// The number of samples that were dropped from memory before they could be written.
    pub lost: u64,
    retention: Retention,
    /// Oldest first.
    closed: VecDeque<Block>,
    open: Block,
    /// True from a disk error until the next successful write. Only the first error is logged.
    is_failing: bool,
}

impl Blocks {
    /// Finds the existing blocks in the directory. Without a `disk`, all frames are kept in memory.
    pub fn open(disk: Option<(&Path, Retention)>) -> Blocks {
        let mut blocks = Blocks {
            directory: disk.map(|(directory, _)| directory.to_owned()),
            disk_errors: 0,
            torn_files: 0,
            lost: 0,
            retention: disk.map_or(MEMORY_RETENTION, |(_, retention)| retention),
            closed: VecDeque::new(),
            open: Block::new(0),
            is_failing: false,
        };
        if let Some((directory, _)) = disk {
            match numbers(directory) {
                Ok(numbers) => {
                    for number in numbers {
                        blocks.recover(directory, number);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => blocks.report(&with_path(directory)(error)),
            }
        }
        blocks.trim();
        blocks
    }

    /// Adds an existing file as a closed block, and gives the open block the next number.
    fn recover(&mut self, directory: &Path, number: u64) {
        let mut block = Block::new(number);
        let path = block.path(directory);
        match block.recover(&path) {
            Ok(false) => {}
            // An incomplete frame was cut off the end of the file.
            Ok(true) => {
                self.torn_files += 1;
                tracing::warn!(
                    "history: removed the damaged end of {}, which a power cut may have caused",
                    path.display()
                );
            }
            Err(error) => {
                self.report(&with_path(&path)(error));
                // Keep an unreadable file as an empty block, so that the retention deletes it later.
                block = Block::new(number);
            }
        }
        self.closed.push_back(block);
        self.open = Block::new(number + 1);
    }

    fn retention_millis(&self) -> i64 {
        i64::try_from(self.retention.seconds.saturating_mul(1000)).unwrap_or(i64::MAX)
    }

    /// Returns how long a block stays open. Retention can only delete whole blocks, so a block is limited to about a
    /// quarter of the retention time.
    fn block_duration(&self) -> i64 {
        (self.retention_millis() / 4).clamp(MIN_BLOCK_DURATION, MAX_BLOCK_DURATION)
    }

    /// Returns the size budget of one block: the size limit divided by the number of blocks that cover the retention
    /// time. At most 24 blocks are counted, so that a long retention does not make the budget tiny.
    pub fn block_bytes(&self) -> u64 {
        self.retention.bytes / (self.retention_millis() / self.block_duration()).clamp(1, 24) as u64
    }

    fn all(&self) -> impl Iterator<Item = &Block> {
        self.closed.iter().chain([&self.open])
    }

    pub fn disk_bytes(&self) -> u64 {
        self.all().map(|block| block.written).sum()
    }

    /// Returns the closed blocks that have samples within `times`, in the order of writing, and the open block.
    pub fn list(&self, times: &RangeInclusive<i64>) -> (Vec<Block>, Block) {
        let overlaps =
            |block: &&Block| block.summary.earliest <= *times.end() && block.summary.latest >= *times.start();
        (self.closed.iter().filter(overlaps).cloned().collect(), self.open.clone())
    }

    /// Adds a frame to the open block, applies the retention, and writes to disk. Returns the files to sync.
    pub fn push(&mut self, summary: Summary, frame: Vec<u8>) -> Vec<Unsynced> {
        self.open.summary.add(summary);
        self.open.unwritten.push_back(UnwrittenFrame { samples: summary.samples, bytes: frame.into() });
        self.trim();
        let Some(directory) = self.directory.clone() else {
            return Vec::new();
        };
        let mut files = Vec::new();
        if let Err(error) = self.write_pending(&directory, &mut files) {
            self.report(&with_path(&directory)(error));
        } else if self.is_failing {
            self.is_failing = false;
            tracing::info!("history: writing to the disk works again");
        }
        self.bound_memory();
        files
    }

    /// Writes all unwritten frames in order, up to the first error. Adds each file that it has written to `files`.
    fn write_pending(&mut self, directory: &Path, files: &mut Vec<Unsynced>) -> io::Result<()> {
        for block in self.closed.iter_mut().chain([&mut self.open]) {
            if !block.unwritten.is_empty() {
                files.push(block.write(directory)?);
            }
        }
        Ok(())
    }

    /// Counts a disk error, and logs it unless the disk was failing already.
    pub fn report(&mut self, error: &io::Error) {
        self.disk_errors += 1;
        if !self.is_failing {
            self.is_failing = true;
            tracing::warn!("history: {error}; until the disk works again, only recent samples are kept, in memory");
        }
    }

    /// Begins a new block if the open block is old or large enough. Returns true if it did.
    pub fn rotate(&mut self) -> bool {
        let Block { number, summary: Summary { duration, .. }, .. } = self.open;
        // Only closed blocks can be deleted or dropped from memory. The open block is therefore closed early once it
        // exceeds an eighth of the size limit, or a quarter of the memory limit. A block that is closed early must
        // still span `MIN_BLOCK_DURATION`.
        let is_large =
            self.open.bytes() > self.retention.bytes / 8 || self.open.unwritten_bytes() > MEMORY_RETENTION.bytes / 4;
        let min_duration = if is_large { MIN_BLOCK_DURATION } else { self.block_duration() };
        let is_due = duration >= min_duration;
        if is_due {
            self.closed.push_back(std::mem::replace(&mut self.open, Block::new(number + 1)));
        }
        is_due
    }

    /// Deletes the oldest closed block while the size limit is exceeded, or while the other blocks alone cover the
    /// retention time.
    fn trim(&mut self) {
        let mut bytes: u64 = self.all().map(Block::bytes).sum();
        let mut duration: i64 = self.all().map(|block| block.summary.duration).sum();
        let (max_bytes, max_duration) = (self.retention.bytes, self.retention_millis());
        while let Some(oldest) =
            self.closed.pop_front_if(|oldest| bytes > max_bytes || duration - oldest.summary.duration >= max_duration)
        {
            bytes -= oldest.bytes();
            duration -= oldest.summary.duration;
            let Some(directory) = &self.directory else { continue };
            let path = oldest.path(directory);
            if let Err(error) = remove_if_exists(&path) {
                self.report(&with_path(&path)(error));
            }
        }
    }

    /// Drops the unwritten frames of the oldest closed blocks while they use too much memory.
    fn bound_memory(&mut self) {
        let mut bytes: u64 = self.all().map(Block::unwritten_bytes).sum();
        for block in &mut self.closed {
            if bytes > MEMORY_RETENTION.bytes {
                bytes -= block.unwritten_bytes();
                self.lost += block.unwritten.drain(..).map(|frame| frame.samples).sum::<u64>();
            }
        }
    }
}

/// Lists the numbers of the blocks in a directory, in order.
fn numbers(directory: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let stem = name.to_str().and_then(|name| name.strip_suffix(EXTENSION)?.strip_suffix('.'));
        if let Some(number) = stem.and_then(|stem| stem.parse::<u32>().ok()) {
            numbers.push(u64::from(number));
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}
