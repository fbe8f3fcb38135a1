//! A reflink copy that is made while its source is still being written.
//!
//! FICLONE takes about 30 µs for each extent and holds all writes meanwhile, and a database makes tens of thousands.
//! So the blocks are shared in small steps beforehand. Whatever is written after that gets blocks that are not shared,
//! and only those are left for the freeze, where finding them takes a tenth of the time.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{XFS_SUPER_MAGIC, fstatfs};

use super::image;

/// Nothing else may copy the source meanwhile, since that would make new blocks look like old ones.
pub struct IncrementalClone<'a> {
    from: &'a File,
    to: &'a File,
    bytes: u64,
    /// Where the source had no data at the last look.
    gaps: Vec<Range<u64>>,
}

impl<'a> IncrementalClone<'a> {
    /// Shares all blocks with an empty file. Returns `None` if the two cannot share any.
    pub fn start(from: &'a File, to: &'a File) -> io::Result<Option<IncrementalClone<'a>>> {
        let source = from.metadata()?;
        let is_on_one_xfs = source.dev() == to.metadata()?.dev() && fstatfs(to)?.filesystem_type() == XFS_SUPER_MAGIC;
        // Cloning nothing tells whether this XFS has the feature.
        if !is_on_one_xfs || !image::reflink(to, to)? {
            return Ok(None);
        }
        to.set_len(source.len())?;
        let clone = IncrementalClone { from, to, bytes: source.len(), gaps: Vec::new() };
        let mut offset = 0;
        while let Some(last) = linux::filesystem::extents(from, offset)?.last() {
            clone.share(offset..last.offset + last.length)?;
            offset = last.offset + last.length;
        }
        Ok(Some(clone))
    }

    /// Shares what has been written since.
    pub fn catch_up(&mut self) -> io::Result<()> {
        let mut gaps = Vec::new();
        let mut end = 0;
        image::walk(self.from, |extent| {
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

    /// Drops what the source has discarded. The copy is then as the source was during the last [`Self::catch_up`].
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
