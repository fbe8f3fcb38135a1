//! Prepares an image archive for `cortenctl images import`. A compressed file or a pipe is unpacked into a temporary
//! tar file, which can then be read for many machines at once.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;

use anyhow::{Context as _, ensure};
use tokio::sync::Mutex;

use crate::progress::Progress;

type Decoder = fn(&mut dyn BufRead, &mut File) -> io::Result<u64>;

/// The compression formats that k3s and `docker load` accept, by their magic bytes. Each decoder handles concatenated
/// streams, which parallel compressors write.
const FORMATS: &[(&[u8], Decoder)] = &[
    (b"\x1f\x8b", |from, to| io::copy(&mut flate2::bufread::MultiGzDecoder::new(from), to)),
    (b"BZh", |from, to| io::copy(&mut bzip2::bufread::MultiBzDecoder::new(from), to)),
    // The argument `true` allows concatenated streams.
    (b"\xfd7zXZ\0", |from, to| io::copy(&mut lzma_rust2::XzReader::new(from, true), to)),
    (b"\x28\xb5\x2f\xfd", decode_zstd),
    // pzstd begins with a skippable frame.
    (b"\x50\x2a\x4d\x18", decode_zstd),
    (b"\x04\x22\x4d\x18", decode_lz4),
    // The legacy format of lz4.
    (b"\x02\x21\x4c\x18", decode_lz4),
];

fn decode_zstd(from: &mut dyn BufRead, to: &mut File) -> io::Result<u64> {
    let mut decoder = zstd::Decoder::with_buffer(from)?;
    // Allow windows of up to 2^31 bytes, the largest that `zstd --long` writes.
    decoder.window_log_max(31)?;
    io::copy(&mut decoder, to)
}

fn decode_lz4(from: &mut dyn BufRead, to: &mut File) -> io::Result<u64> {
    let mut length = 0;
    // A decoder stops at the end of a frame, so each frame of the input needs a new decoder.
    while !from.fill_buf()?.is_empty() {
        length += io::copy(&mut lz4_flex::frame::FrameDecoder::new(&mut *from), to)?;
    }
    Ok(length)
}

/// An uncompressed tar file. The lock keeps each seek and its read together.
pub(super) struct Archive(Mutex<File>);

impl Archive {
    /// Opens a path, or standard input for `-`. Anything but a plain tar file is copied to a temporary file.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        ensure!(!path.is_dir(), "it is a directory: name the archives in it, or pipe an OCI layout through tar");
        let is_stdin = path == Path::new("-");
        let mut source: Box<dyn Read> = if is_stdin { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
        let mut start = Vec::new();
        // Eight bytes cover the longest magic number.
        source.by_ref().take(8).read_to_end(&mut start)?;
        ensure!(!start.is_empty(), "it is empty");
        let decode: Decoder = match FORMATS.iter().find(|(magic, _)| start.starts_with(magic)) {
            Some((_, decode)) => *decode,
            // An uncompressed regular file is used in place. A pipe must be copied, because it cannot seek.
            None if !is_stdin && path.is_file() => return Ok(Self(File::open(path)?.into())),
            None => |from, to| io::copy(from, to),
        };
        let _progress = Progress::spinner(&format!("unpacking {}", path.display()));
        let mut source = BufReader::new(start.as_slice().chain(source));
        let cannot_unpack = || format!("cannot unpack it to {}", std::env::temp_dir().display());
        let mut copy = tempfile::tempfile().with_context(cannot_unpack)?;
        decode(&mut source, &mut copy).with_context(cannot_unpack)?;
        Ok(Self(copy.into()))
    }

    /// Returns the size of the tar file in bytes.
    pub(super) async fn size(&self) -> io::Result<u64> {
        Ok(self.0.lock().await.metadata()?.len())
    }

    /// Reads the chunk that starts at `offset`. The chunk is empty at the end of the file.
    pub(super) async fn chunk(&self, offset: u64) -> io::Result<Vec<u8>> {
        let mut file = self.0.lock().await;
        let mut bytes = Vec::with_capacity(machine_api::CHUNK);
        file.seek(SeekFrom::Start(offset))?;
        (&*file).take(machine_api::CHUNK as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}
