//! Makes a reflink copy of an image while it is still being written, so that the file system in the image has to be
//! frozen only briefly at the end.
//!
//! Cloning a whole file with the FICLONE ioctl takes about 30 µs for each extent and stalls all writes meanwhile. A
//! database creates tens of thousands of extents. The blocks are therefore shared in small steps before the freeze. Any
//! later write goes to new, unshared blocks. Only the unshared blocks remain to be cloned during the freeze, and
//! finding them takes a tenth as long as FICLONE. The functions of this module do blocking I/O.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{XFS_SUPER_MAGIC, fstatfs};

use super::image;

/// A copy in progress. Nothing else may clone the source meanwhile, because the source's new blocks would then be
/// shared too and be mistaken for blocks that this copy has already.
pub struct IncrementalClone<'a> {
    from: &'a File,
    to: &'a File,
    bytes: u64,
    /// The ranges in which the source had no data during the last [`Self::catch_up`].
    gaps: Vec<Range<u64>>,
}

impl<'a> IncrementalClone<'a> {
    /// Makes the empty file `to` share all blocks of `from`. Returns `None` if the two files cannot share blocks.
    pub fn start(from: &'a File, to: &'a File) -> io::Result<Option<IncrementalClone<'a>>> {
        let source = from.metadata()?;
        let is_on_one_xfs = source.dev() == to.metadata()?.dev() && fstatfs(to)?.filesystem_type() == XFS_SUPER_MAGIC;
        // Cloning the empty file onto itself tests whether this XFS supports reflinks.
        if !is_on_one_xfs || !image::reflink(to, to)? {
            return Ok(None);
        }
        to.set_len(source.len())?;
        let clone = IncrementalClone { from, to, bytes: source.len(), gaps: Vec::new() };
        let mut offset = 0;
        // Each call lists a limited number of extents, which makes one small step.
        while let Some(last) = linux::filesystem::extents(from, offset)?.last() {
            clone.share(offset..last.offset + last.length)?;
            offset = last.offset + last.length;
        }
        Ok(Some(clone))
    }

    /// Clones the blocks that have been written since the previous call, or since the start.
    pub fn catch_up(&mut self) -> io::Result<()> {
        let mut gaps = Vec::new();
        let mut end = 0;
        image::walk(self.from, |extent| {
            // An unwritten extent is allocated but reads as zeroes, so it counts as a gap.
            if extent.is_unwritten {
                return Ok(());
            }
            if end < extent.offset {
                gaps.push(end..extent.offset);
            }
            end = extent.offset + extent.length;
            if extent.is_shared { Ok(()) } else { self.share(extent.offset..end) }
        })?;
        if end < self.bytes {
            gaps.push(end..self.bytes);
        }
        self.gaps = gaps;
        Ok(())
    }

    /// Punches holes where the source has discarded data. The copy then equals the source as it was during the last
    /// [`Self::catch_up`].
    pub fn finish(self) -> io::Result<()> {
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        for Range { start, end } in self.gaps {
            fallocate(self.to, punch, start.cast_signed(), (end - start).cast_signed())?;
        }
        Ok(())
    }

    fn share(&self, range: Range<u64>) -> io::Result<()> {
        image::copy_range(self.from, self.to, range)
    }
}
