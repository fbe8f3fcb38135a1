//! Lets clients in Go reach a server on a Unix socket.
//!
//! One that dials a bare path, as upstream's kubelet does, sends it as the `:authority` of its requests, and the HTTP/2
//! library refuses them for the slashes. So the value is overwritten on its way in. Its length stays, and no frame has
//! to be rebuilt.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::UnixStream;

/// The lengths and codes of RFC 9113.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The index of `:authority` in the static table of RFC 7541.
const AUTHORITY: usize = 1;
const HUFFMAN: u8 = 0x80;
const BUFFER_BYTES: usize = 4096;

/// Returns a connection that carries the same requests with a valid authority.
pub fn with_valid_authority(mut client: UnixStream) -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(async move {
        let (requests, mut to_client) = client.split();
        let (mut responses, to_server) = tokio::io::split(near);
        // The end of either direction, for whatever reason, closes the connection.
        tokio::select! {
            _ = forward(tokio::io::BufReader::with_capacity(BUFFER_BYTES, requests), to_server) => {}
            _ = tokio::io::copy(&mut responses, &mut to_client) => {}
        }
    });
    far
}

async fn forward(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        let mut header = [0; FRAME_HEADER_BYTES];
        from.read_exact(&mut header).await?;
        // The server allows no frame that needs the third byte of the length.
        let [0, high, low, kind, flags, ..] = header else { return Err(io::ErrorKind::InvalidData.into()) };
        let mut payload = vec![0; usize::from(u16::from_be_bytes([high, low]))];
        from.read_exact(&mut payload).await?;
        if kind == HEADERS {
            let start = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
            payload.get_mut(start..).and_then(overwrite);
        }
        to.write_all(&[&header[..], &payload].concat()).await?;
    }
}

/// Overwrites the literal authority in a block of compressed headers, if it has one.
fn overwrite(block: &mut [u8]) -> Option<()> {
    let mut at = 0;
    loop {
        // An indexed field, a literal that enters the table, a new size of the table, and any other literal.
        let (bits, is_literal) = match *block.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = integer(block, &mut at, bits)?;
        if !is_literal {
            continue;
        }
        if name == 0 {
            let length = integer(block, &mut at, 7)?;
            at += length;
        }
        let start = at;
        let length = integer(block, &mut at, 7)?;
        if name == AUTHORITY {
            block.get_mut(at..at + length)?.fill(b'x');
            block[start] &= !HUFFMAN;
            return Some(());
        }
        at += length;
    }
}

/// Reads a number that begins in the low `bits` of a byte, and moves past it.
fn integer(block: &[u8], at: &mut usize, bits: u8) -> Option<usize> {
    let mut next = || block.get(*at).map(|byte| usize::from(*byte)).inspect(|_| *at += 1);
    let all_ones = (1 << bits) - 1;
    let mut number = next()? & all_ones;
    if number < all_ones {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = next()?;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authority_is_overwritten() {
        let long = |first: u8, filler: u8| [vec![0x41, first, 3], vec![filler; 130]].concat();
        let cases: [(&[u8], &[u8]); 6] = [
            (b"\x83\x44\x02/a\x41\x02/b\x5f\x01c", b"\x83\x44\x02/a\x41\x02xx\x5f\x01c"),
            (b"\x3f\xe1\x1f\x40\x01a\x01b\x01\x82\xff\xfe", b"\x3f\xe1\x1f\x40\x01a\x01b\x01\x02xx"),
            (&long(0xff, b'/'), &long(0x7f, b'x')),
            (b"\x83\xbe\xbf", b"\x83\xbe\xbf"),
            (b"\x41\x85/a", b"\x41\x85/a"),
            (b"\xff\xff\xff\xff\xff", b"\xff\xff\xff\xff\xff"),
        ];
        for (sent, expected) in cases {
            let mut block = sent.to_vec();
            overwrite(&mut block);
            assert_eq!(block, expected, "{sent:x?}");
        }
    }
}
