//! Reads and writes the image file of a volume in segments of 16 MiB.
//!
//! Holes of the sparse file are skipped, and the data is dropped from the page cache afterwards, so that a backup does
//! not evict the cache of running pods. All functions here block.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::unistd::{Whence, lseek};

use crate::error::Error;
use crate::pack::{BLOCK_BYTES, SEGMENT_BYTES, is_zeros};

pub(crate) struct Image {
    file: File,
    path: PathBuf,
    pub(crate) bytes: u64,
    /// The unread part of the current data extent. It is remembered because finding its end is slow in a fragmented
    /// file.
    data: Range<u64>,
}

impl Image {
    /// Opens an image, which must have at least `needed` bytes.
    pub(crate) fn open(path: &Path, is_writable: bool, needed: u64) -> Result<Image, Error> {
        let file = File::options().read(true).write(is_writable).open(path).map_err(Error::file(path))?;
        let bytes = file.metadata().map_err(Error::file(path))?.len();
        if bytes < needed {
            return Err(Error::ShortImage { path: path.to_owned(), bytes, needed });
        }
        // Disable readahead. Readahead would bring preallocated ranges into the cache, and `SEEK_DATA` would then
        // report them as data.
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
        Ok(Image { file, path: path.to_owned(), bytes, data: 0..0 })
    }

    /// Reads the next segment that contains data into `segment`, and returns its number, or `None` at the end.
    pub(crate) fn read_next(&mut self, segment: &mut [u8]) -> Result<Option<u32>, Error> {
        self.try_read_next(segment).map_err(Error::file(&self.path))
    }

    fn try_read_next(&mut self, segment: &mut [u8]) -> io::Result<Option<u32>> {
        if !self.find_data()? {
            return Ok(None);
        }
        let number = self.data.start / SEGMENT_BYTES as u64;
        let start = number * SEGMENT_BYTES as u64;
        let end = start + SEGMENT_BYTES as u64;
        segment.fill(0);
        while self.find_data()? && self.data.start < end {
            let part = self.data.start..self.data.end.min(end);
            let target = &mut segment[(part.start - start) as usize..(part.end - start) as usize];
            self.file.read_exact_at(target, part.start)?;
            self.data.start = part.end;
        }
        uncache(&self.file, start..end);
        Ok(Some(number as u32))
    }

    /// Moves on to the next range of data if the current one is used up. Returns false at the end.
    fn find_data(&mut self) -> io::Result<bool> {
        if self.data.is_empty() {
            let start = match lseek(&self.file, self.data.end.cast_signed(), Whence::SeekData) {
                // There is no data after the offset.
                Err(Errno::ENXIO) => return Ok(false),
                start => start?,
            };
            self.data = start.cast_unsigned()..lseek(&self.file, start, Whence::SeekHole)?.cast_unsigned();
        }
        Ok(true)
    }

    /// Writes a segment, but skips blocks that contain only zeros.
    pub(crate) fn write(&self, number: u32, segment: &[u8]) -> Result<(), Error> {
        let start = u64::from(number) * SEGMENT_BYTES as u64;
        let mut offset = start;
        let (blocks, _) = segment.as_chunks::<BLOCK_BYTES>();
        // A run is a sequence of blocks that are either all empty or all have data.
        for run in blocks.chunk_by(|first, second| is_zeros(first) == is_zeros(second)) {
            let bytes = run.as_flattened();
            if !is_zeros(&run[0]) {
                // The last block may extend past the end of the image.
                let inside = self.bytes.saturating_sub(offset).min(bytes.len() as u64) as usize;
                self.file.write_all_at(&bytes[..inside], offset).map_err(Error::file(&self.path))?;
            }
            offset += bytes.len() as u64;
        }
        // Uncache from the start of the image instead of only this segment, because pages that were still dirty during
        // earlier calls can only be dropped now.
        uncache(&self.file, 0..offset);
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.file.sync_all().map_err(Error::file(&self.path))?;
        uncache(&self.file, 0..self.bytes);
        Ok(())
    }
}

/// Advises the kernel to drop the clean pages of a range from the page cache, and to start writing the dirty ones.
pub(crate) fn uncache(file: &File, range: Range<u64>) {
    let bytes = (range.end - range.start).cast_signed();
    let _ = posix_fadvise(file, range.start.cast_signed(), bytes, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}
