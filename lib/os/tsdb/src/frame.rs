//! Frames: checksummed records in an append-only file.
//!
//! After a power cut, the file can end in an incomplete frame or in zeros. The checksum detects both.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// The size of the header: the length of the payload, then the CRC-32 of that length and the payload. Each is a
/// little-endian `u32`.
const HEADER: usize = 8;

/// Returns a frame whose payload is `parts`, one after the other.
pub fn encode(parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut frame = Vec::with_capacity(HEADER + length);
    // Writing the length as a `u64` leaves the upper four bytes free for the checksum.
    frame.extend((length as u64).to_le_bytes());
    for part in parts {
        frame.extend_from_slice(part);
    }
    let sum = checksum(payload(&frame));
    frame[4..HEADER].copy_from_slice(&sum.to_le_bytes());
    frame
}

/// Reads the payload of the frame at `offset`, and advances `offset` past it. Returns `None` if there is no complete
/// and valid frame between `offset` and `end`.
///
/// # Errors
/// The file cannot be read, or is shorter than `end`.
pub fn read(file: &File, offset: &mut u64, end: u64) -> io::Result<Option<Vec<u8>>> {
    let start = *offset + HEADER as u64;
    let Some(remaining) = end.checked_sub(start) else {
        return Ok(None);
    };
    let mut header = [0; HEADER];
    file.read_exact_at(&mut header, *offset)?;
    let header = u64::from_le_bytes(header);
    // The length is the low half of the header, and the checksum is the high half.
    let length = header as u32;
    let sum = (header >> 32) as u32;
    if u64::from(length) > remaining {
        return Ok(None);
    }
    let mut payload = vec![0; length as usize];
    file.read_exact_at(&mut payload, start)?;
    if checksum(&payload) != sum {
        return Ok(None);
    }
    *offset = start + u64::from(length);
    Ok(Some(payload))
}

pub(crate) fn payload(frame: &[u8]) -> &[u8] {
    &frame[HEADER..]
}

fn checksum(payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(payload.len() as u32).to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}
