//! Ethernet frames on a byte stream: each follows its length, a big-endian 32-bit number.

use std::io::{Error, ErrorKind, Read, Result, Write};

/// The size of QEMU's buffer for a frame (`NET_BUFSIZE`).
const FRAME_BYTES_MAX: u32 = 4096 + 65_536;

pub fn read(mut stream: impl Read) -> Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length > FRAME_BYTES_MAX {
        return Err(Error::new(ErrorKind::InvalidData, format!("a frame of {length} bytes")));
    }
    let mut frame = vec![0; length as usize];
    stream.read_exact(&mut frame)?;
    Ok(frame)
}

pub fn write(mut stream: impl Write, frame: &[u8]) -> Result<()> {
    let length = u32::try_from(frame.len()).map_err(Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), frame].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_frames_of_a_possible_size_are_read() {
        for (bytes, want) in [
            (&b"\0\0\0\x02abc"[..], Ok(b"ab".to_vec())),
            (b"\0\0\0\x02a", Err(ErrorKind::UnexpectedEof)),
            (b"GET / HTTP/1.1", Err(ErrorKind::InvalidData)),
        ] {
            assert_eq!(read(bytes).map_err(|error| error.kind()), want);
        }
    }
}
