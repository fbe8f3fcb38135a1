//! Image files: reserving, copying, and the programs that make and check their file systems. All of it blocks.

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

pub const FILE: &str = "image";
const MKFS_TIMEOUT: Duration = Duration::from_secs(300);
const FSCK_TIMEOUT: Duration = Duration::from_secs(3600);
/// How much is copied between two looks at whether to go on.
const COPY_BYTES: u64 = 32 << 20;

/// Blocks must not be smaller than the loop device's sectors. Discarding would give the reservation away. The default
/// of one inode for 16 KiB runs out under a source tree.
const MKE2FS: &str = "-q -F -t ext4 -b 4096 -i 8192 -m 0 -e remount-ro -E nodiscard,assume_storage_prezeroed=1";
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

/// Adds up the lengths of some extents.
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

/// Makes a file `bytes` long, in one step. With `is_reserved` it gets blocks for all its holes first.
pub fn grow(file: &File, bytes: u64, is_reserved: bool) -> io::Result<()> {
    let before = file.metadata()?.len();
    if is_reserved && let Err(error) = reserve(file, bytes) {
        // ext4 keeps the blocks that a failed allocation has obtained, which would leave the disk full.
        let _ = file.set_len(before);
        return Err(error);
    }
    file.set_len(bytes.max(before))
}

/// Names only the holes, because XFS wants free room for the whole range even where it is allocated.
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

/// Makes `to` share the blocks of `from`, in one instant. Returns false if their disks cannot.
pub fn reflink(from: &File, to: &File) -> io::Result<bool> {
    match linux::filesystem::reflink(from, to) {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EOPNOTSUPP | Errno::EXDEV)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Copies into an empty file, by reflink if possible. Gives up, with success, once `should_continue` returns false.
pub fn copy(from: &File, to: &File, should_continue: impl Fn() -> bool) -> io::Result<()> {
    if reflink(from, to)? {
        return Ok(());
    }
    // Extents and not SEEK_DATA, which takes reserved ranges for data once they are in the cache. They are true only
    // after a sync.
    from.sync_all()?;
    let bytes = from.metadata()?.len();
    walk(from, |extent| {
        if extent.is_unwritten {
            return Ok(());
        }
        let end = bytes.min(extent.offset + extent.length);
        for offset in (extent.offset..end).step_by(COPY_BYTES as usize).take_while(|_| should_continue()) {
            copy_range(from, to, offset..end.min(offset + COPY_BYTES))?;
        }
        Ok(())
    })?;
    drop_page_cache(from);
    to.set_len(bytes)
}

/// Copies to the same place with copy_file_range(2), which on one XFS makes a reflink.
pub fn copy_range(mut from: &File, mut to: &File, range: Range<u64>) -> io::Result<()> {
    from.seek(SeekFrom::Start(range.start))?;
    to.seek(SeekFrom::Start(range.start))?;
    io::copy(&mut from.take(range.end - range.start), &mut to).map(drop)
}

/// Drops a file from the cache, which the loop device would have to do at each write. It is only advice.
pub fn drop_page_cache(file: &File) {
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

/// Makes the file system of a format, if it has one, in a file of zeros.
pub fn make_file_system(image: &Path, format: Format) -> Result<(), Error> {
    let (program, arguments, features) = match format {
        Format::Ext4 => ("/usr/sbin/mke2fs", MKE2FS, &[][..]),
        Format::Xfs => ("/usr/sbin/mkfs.xfs", MKFS_XFS, disk_layout::xfs::MKFS_ARGUMENTS),
        Format::Block | Format::Directory => return Ok(()),
    };
    let arguments: Vec<&str> = arguments.split(' ').chain(features.iter().copied()).collect();
    run(program, &arguments, image, MKFS_TIMEOUT, 0)
}

/// Repairs an ext4 that is not mounted, if the kernel has found errors in it. The kernel replays the journal itself.
pub fn repair_ext4(image: &Path) -> Result<(), Error> {
    /// Below 4, e2fsck has repaired all that it found.
    const REPAIRED: i32 = 3;
    if !Ext4::read(&File::open(image).at(image)?).at(image)?.has_errors {
        return Ok(());
    }
    tracing::warn!("checking {}, which has errors", image.display());
    run("/usr/sbin/e2fsck", &["-p"], image, FSCK_TIMEOUT, REPAIRED)
}

fn run(
    program: &'static str,
    arguments: &[&str],
    image: &Path,
    timeout: Duration,
    max_exit_code: i32,
) -> Result<(), Error> {
    let mut command = Command::new(program);
    command.args(arguments).arg(image);
    let message = match daemon::child::run_blocking(command, timeout) {
        Ok(output) if output.status.code().is_some_and(|code| code <= max_exit_code) => return Ok(()),
        Ok(output) => {
            let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
            format!("{}: {}", output.status, text.split_whitespace().take(80).collect::<Vec<_>>().join(" "))
        }
        Err(error) => error.to_string(),
    };
    Err(Error::Program { program, message })
}

/// What the superblock of an ext4 says.
pub struct Ext4 {
    pub bytes: u64,
    pub has_errors: bool,
}

impl Ext4 {
    pub fn read(device: &File) -> io::Result<Ext4> {
        const INCOMPAT_64BIT: u64 = 0x80;
        const ERROR_FS: u64 = 2;
        // The offsets of fields in `struct ext4_super_block`. The state is the upper half of the word at `MAGIC`.
        const BLOCKS_COUNT_LO: usize = 0x4;
        const LOG_BLOCK_SIZE: usize = 0x18;
        const MAGIC: usize = 0x38;
        const FEATURE_INCOMPAT: usize = 0x60;
        const BLOCKS_COUNT_HI: usize = 0x150;
        let mut block = [0; 1024];
        device.read_exact_at(&mut block, 1024)?;
        let field = |at: usize| u64::from(u32::from_le_bytes([block[at], block[at + 1], block[at + 2], block[at + 3]]));
        let high = if field(FEATURE_INCOMPAT) & INCOMPAT_64BIT == 0 { 0 } else { field(BLOCKS_COUNT_HI) };
        let bytes = (high << 32 | field(BLOCKS_COUNT_LO)).saturating_mul(1024 << field(LOG_BLOCK_SIZE).min(6));
        Ok(Ext4 { bytes, has_errors: (field(MAGIC) >> 16) & ERROR_FS != 0 })
    }
}
