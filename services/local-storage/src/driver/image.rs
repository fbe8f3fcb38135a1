//! Operations on image files: allocating their blocks, copying them, and running the programs that make and check their
//! file systems. The functions of this module do blocking I/O.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use linux::filesystem::Extent;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use storage_api::Format;

use super::error::{At as _, Error};

/// The name of the image file in a volume's directory.
pub const FILE: &str = "image";
const MKFS_TIMEOUT: Duration = Duration::from_secs(300);
const FSCK_TIMEOUT: Duration = Duration::from_secs(3600);
/// The number of bytes that are copied between two checks for cancellation.
const COPY_BYTES: u64 = 32 << 20;

/// The arguments of mke2fs. `-b` makes blocks as large as the loop device's sectors. `-i` doubles the default number of
/// inodes, which is too low for a tree of source code. `-m 0` sets no blocks aside for root. `nodiscard` keeps the
/// image's reserved blocks allocated.
const MKE2FS: &str = "-q -F -t ext4 -b 4096 -i 8192 -m 0 -e remount-ro -E nodiscard,assume_storage_prezeroed=1";
/// The arguments of mkfs.xfs. `-K` disables discarding, and `-s` matches the loop device's sector size.
const MKFS_XFS: &str = "-q -K -s size=4096";

/// Calls `visit` for each extent of a file, in order.
pub fn walk(file: &File, mut visit: impl FnMut(Extent) -> io::Result<()>) -> io::Result<()> {
    let mut offset = 0;
    loop {
        let extents = linux::filesystem::extents(file, offset)?;
        let Some(last) = extents.last() else { return Ok(()) };
        offset = last.offset + last.length;
        for extent in extents {
            visit(extent)?;
        }
    }
}

/// Adds up the lengths of the extents for which `counts` returns true.
pub fn sum(file: &File, counts: impl Fn(&Extent) -> bool) -> io::Result<u64> {
    let mut bytes = 0;
    let add = |extent: Extent| {
        if counts(&extent) {
            bytes += extent.length;
        }
        Ok(())
    };
    walk(file, add)?;
    Ok(bytes)
}

/// Extends a file to `bytes`. If `is_reserved`, disk space is allocated for the whole file first, and the length
/// changes only if the allocation succeeds.
pub fn grow(file: &File, bytes: u64, is_reserved: bool) -> io::Result<()> {
    let before = file.metadata()?.len();
    if is_reserved && let Err(error) = reserve(file, bytes) {
        // ext4 keeps the blocks that a failed allocation has obtained, which would leave the disk full.
        let _ = file.set_len(before);
        return Err(error);
    }
    file.set_len(bytes.max(before))
}

/// Allocates the first `bytes` of a file. Each hole is allocated separately, because XFS demands free space for the
/// whole range of a call, even for the parts that are allocated already.
fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    let allocate = |start: u64, end: u64| match end.min(bytes).saturating_sub(start) {
        0 => Ok(()),
        length => Ok(fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, start.cast_signed(), length.cast_signed())?),
    };
    let mut hole_start = 0;
    walk(file, |extent| {
        allocate(hole_start, extent.offset)?;
        hole_start = extent.offset + extent.length;
        Ok(())
    })?;
    allocate(hole_start, bytes)
}

/// Atomically makes `to` share the blocks of `from`. Returns false if their file systems do not support that.
pub fn reflink(from: &File, to: &File) -> io::Result<bool> {
    match linux::filesystem::reflink(from, to) {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EOPNOTSUPP | Errno::EXDEV)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Copies `from` into the empty file `to`, by reflink if possible. `path` is the path of `to`, for error messages.
/// Without a reflink, `check` is called before each range is copied, and an error from it aborts the copy.
pub fn copy(from: &File, to: &File, path: &Path, check: impl Fn() -> Result<(), Error>) -> Result<(), Error> {
    if reflink(from, to).at(path)? {
        return Ok(());
    }
    // The data is found by its extents, which are accurate only after a sync. SEEK_DATA would mistake reserved ranges
    // for data once they are in the page cache.
    from.sync_all().at(path)?;
    // An unwritten extent is only reserved space, and reads as zeros.
    for range in ranges(from, |extent| !extent.is_unwritten).at(path)? {
        check()?;
        copy_range(from, to, range).at(path)?;
    }
    drop_page_cache(from);
    to.set_len(from.metadata().at(path)?.len()).at(path)
}

/// Gives a file blocks of its own wherever it shares them with another file. `path` and `check` are as for [`copy`].
pub fn unshare(file: &File, path: &Path, check: impl Fn() -> Result<(), Error>) -> Result<(), Error> {
    let flags = FallocateFlags::FALLOC_FL_UNSHARE_RANGE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    // One call for the whole file would also allocate its holes.
    for Range { start, end } in ranges(file, |extent| extent.is_shared).at(path)? {
        check()?;
        fallocate(file, flags, start.cast_signed(), (end - start).cast_signed()).at(path)?;
    }
    Ok(())
}

/// Lists the parts of a file whose extents are selected, in ranges of at most [`COPY_BYTES`].
fn ranges(file: &File, is_selected: impl Fn(&Extent) -> bool) -> io::Result<Vec<Range<u64>>> {
    let bytes = file.metadata()?.len();
    let mut ranges: Vec<Range<u64>> = Vec::new();
    walk(file, |extent| {
        if !is_selected(&extent) {
            return Ok(());
        }
        let end = bytes.min(extent.offset + extent.length);
        for start in (extent.offset..end).step_by(COPY_BYTES as usize) {
            let range = start..end.min(start + COPY_BYTES);
            match ranges.last_mut() {
                // Neighbouring extents are joined, since each range costs a system call that may wait for the disk.
                Some(last) if last.end == range.start && range.end - last.start <= COPY_BYTES => last.end = range.end,
                _ => ranges.push(range),
            }
        }
        Ok(())
    })?;
    Ok(ranges)
}

/// Copies a range to the same offset with copy_file_range(2), which makes a reflink if both files are on the same XFS
/// file system.
pub fn copy_range(mut from: &File, mut to: &File, range: Range<u64>) -> io::Result<()> {
    from.seek(SeekFrom::Start(range.start))?;
    to.seek(SeekFrom::Start(range.start))?;
    io::copy(&mut from.take(range.end - range.start), &mut to).map(drop)
}

/// Evicts a file from the page cache. Otherwise, each direct write of a loop device would first have to evict pages. A
/// failure is harmless.
pub fn drop_page_cache(file: &File) {
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

/// Makes the file system for a format, if it has one. The image must contain only zeros.
pub fn make_file_system(image: &Path, format: Format) -> Result<(), Error> {
    let (program, arguments, features) = match format {
        Format::Ext4 => ("/usr/sbin/mke2fs", MKE2FS, &[][..]),
        Format::Xfs => ("/usr/sbin/mkfs.xfs", MKFS_XFS, disk_layout::xfs::MKFS_ARGUMENTS),
        Format::Block | Format::Directory => return Ok(()),
    };
    let arguments: Vec<&str> = arguments.split(' ').chain(features.iter().copied()).collect();
    let max_exit_code = 0;
    run(program, &arguments, image, MKFS_TIMEOUT, max_exit_code)
}

/// Repairs an unmounted ext4 file system, if the kernel has found errors in it. The kernel replays the journal itself.
pub fn repair_ext4(image: &Path) -> Result<(), Error> {
    /// The highest exit code with which e2fsck reports that it has repaired everything.
    const REPAIRED: i32 = 3;
    if !Ext4::read(&File::open(image).at(image)?).at(image)?.has_errors {
        return Ok(());
    }
    tracing::warn!("checking {}, which has errors", image.display());
    run("/usr/sbin/e2fsck", &["-p"], image, FSCK_TIMEOUT, REPAIRED)
}

/// Runs a program on an image. Exit codes up to `max_exit_code` count as success.
fn run(
    program: &'static str,
    arguments: &[&str],
    image: &Path,
    timeout: Duration,
    max_exit_code: i32,
) -> Result<(), Error> {
    const MAX_MESSAGE_WORDS: usize = 80;
    let mut command = Command::new(program);
    command.args(arguments).arg(image);
    let message = match daemon::child::run_blocking(command, timeout) {
        Ok(output) if output.status.code().is_some_and(|code| code <= max_exit_code) => return Ok(()),
        Ok(output) => {
            let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
            format!(
                "{}: {}",
                output.status,
                text.split_whitespace().take(MAX_MESSAGE_WORDS).collect::<Vec<_>>().join(" ")
            )
        }
        Err(error) => error.to_string(),
    };
    Err(Error::Program { program, message })
}

/// The size and the error state of an ext4 file system, as its superblock records them.
pub struct Ext4 {
    pub bytes: u64,
    pub has_errors: bool,
}

impl Ext4 {
    pub fn read(device: &File) -> io::Result<Ext4> {
        const SUPERBLOCK_OFFSET: u64 = 1024;
        /// The block size is `1024 << LOG_BLOCK_SIZE` bytes, and at most 64 KiB.
        const MAX_LOG_BLOCK_SIZE: u64 = 6;
        /// The feature flag that says that the block count has an upper half.
        const INCOMPAT_64BIT: u64 = 0x80;
        /// The bit of the state that says that the kernel has found errors.
        const ERROR_FS: u64 = 2;
        // The offsets of fields in `struct ext4_super_block`. The state is the upper half of the word at `MAGIC`.
        const BLOCKS_COUNT_LO: usize = 0x4;
        const LOG_BLOCK_SIZE: usize = 0x18;
        const MAGIC: usize = 0x38;
        const FEATURE_INCOMPAT: usize = 0x60;
        const BLOCKS_COUNT_HI: usize = 0x150;
        let mut raw = [0; 1024];
        device.read_exact_at(&mut raw, SUPERBLOCK_OFFSET)?;
        let field = |at: usize| u64::from(u32::from_le_bytes([raw[at], raw[at + 1], raw[at + 2], raw[at + 3]]));
        let high = if field(FEATURE_INCOMPAT) & INCOMPAT_64BIT == 0 { 0 } else { field(BLOCKS_COUNT_HI) };
        let block_bytes: u64 = 1024 << field(LOG_BLOCK_SIZE).min(MAX_LOG_BLOCK_SIZE);
        let bytes = (high << 32 | field(BLOCKS_COUNT_LO)).saturating_mul(block_bytes);
        let state = field(MAGIC) >> 16;
        Ok(Ext4 { bytes, has_errors: state & ERROR_FS != 0 })
    }
}
