//! The payload of a frame: a [`Summary`], followed by a [`Section`] for each target that has new rows.
//!
//! A frame is one record in a block (a file of the database). A target is a scraped metrics page, and a row is one
//! scrape of a target.
//!
//! Each section is compressed separately, so that a query can skip the targets that it does not need.

use std::borrow::Cow;

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use telemetry_api::series::Labels;

use crate::encoding::{Reader, put, put_bytes, put_signed};

/// Rows that are shorter than this many bytes are not compressed, because deflate would gain nothing.
const MIN_DEFLATE_BYTES: usize = 200;

/// Sections are raw deflate streams. The frame's checksum makes zlib's header and checksum unnecessary.
const HAS_ZLIB_HEADER: bool = false;

/// The time range and the number of samples of a frame or a block. Times are in Unix milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct Summary {
    pub earliest: i64,
    pub latest: i64,
    /// The milliseconds of recording that the frame or block covers. Jumps of the clock are not counted.
    pub duration: i64,
    pub samples: u64,
}

impl Summary {
    pub const EMPTY: Summary = Summary { earliest: i64::MAX, latest: i64::MIN, duration: 0, samples: 0 };

    pub fn add(&mut self, other: Summary) {
        self.earliest = self.earliest.min(other.earliest);
        self.latest = self.latest.max(other.latest);
        self.duration += other.duration;
        self.samples += other.samples;
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        put_signed(out, self.earliest);
        put_signed(out, self.latest);
        put_signed(out, self.duration);
        put(out, self.samples);
    }

    pub fn read(reader: &mut Reader) -> Option<Summary> {
        Some(Summary {
            earliest: reader.signed()?,
            latest: reader.signed()?,
            duration: reader.signed()?,
            samples: reader.number()?,
        })
    }
}

/// The rows of one target in one frame.
pub struct Section<'a> {
    /// The number of the target in the block.
    pub target: u64,
    /// The labels of the target. Only its first section in a block has them.
    pub labels: Option<Labels>,
    /// The uncompressed length of the rows. `stored` is compressed exactly if it is shorter than this length.
    length: usize,
    stored: &'a [u8],
}

/// A compressor that is allocated on first use and shared by the sections of one frame, since its tables are large.
#[derive(Default)]
pub struct Deflater(Option<Compress>);

impl Deflater {
    /// Compresses the rows. Returns them unchanged if that would not make them shorter.
    pub fn deflate<'a>(&mut self, rows: &'a [u8]) -> Cow<'a, [u8]> {
        if rows.len() < MIN_DEFLATE_BYTES {
            return rows.into();
        }
        let compress = self.0.get_or_insert_with(|| Compress::new(Compression::default(), HAS_ZLIB_HEADER));
        let mut out = Vec::with_capacity(rows.len());
        let is_whole = matches!(compress.compress_vec(rows, &mut out, FlushCompress::Finish), Ok(Status::StreamEnd));
        compress.reset();
        if is_whole && out.len() < rows.len() { out.into() } else { rows.into() }
    }
}

impl<'a> Section<'a> {
    /// Appends a section to `out`. `stored` is the result of [`Deflater::deflate`] for rows of `length` bytes.
    pub fn put(out: &mut Vec<u8>, target: u64, labels: Option<&Labels>, length: usize, stored: &[u8]) {
        put(out, target);
        // The count of labels is stored plus one, so that 0 can stand for `None`.
        put(out, labels.map_or(0, |labels| labels.len() as u64 + 1));
        for (name, value) in labels.into_iter().flatten() {
            put_bytes(out, name.as_bytes());
            put_bytes(out, value.as_bytes());
        }
        put(out, length as u64);
        put_bytes(out, stored);
    }

    pub fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let target = reader.number()?;
        let labels = match reader.number()? {
            0 => None,
            count_plus_one => {
                let mut labels = Labels::new();
                for _ in 1..count_plus_one {
                    labels.insert(reader.text()?.to_owned(), reader.text()?.to_owned());
                }
                Some(labels)
            }
        };
        Some(Section {
            target,
            labels,
            length: u32::try_from(reader.number()?).ok()? as usize,
            stored: reader.bytes()?,
        })
    }

    /// Returns the uncompressed rows, or `None` if they are corrupt.
    pub fn rows(&self) -> Option<Cow<'a, [u8]>> {
        if self.stored.len() == self.length {
            return Some(self.stored.into());
        }
        let mut rows = Vec::with_capacity(self.length);
        Decompress::new(HAS_ZLIB_HEADER).decompress_vec(self.stored, &mut rows, FlushDecompress::Finish).ok()?;
        (rows.len() == self.length).then_some(rows.into())
    }
}
