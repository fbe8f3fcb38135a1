//! Encodes and decodes SPDY/3.1 frames. SPDY multiplexes the streams of an exec or attach session, such as stdin and
//! stdout, over one connection.
//!
//! Every frame starts with an 8-byte header, whose first bit is set for control frames. The first four bytes hold the
//! version and type of a control frame, or the 31-bit stream ID of a data frame. One byte of flags and a 24-bit payload
//! length follow.

use super::Error;
use super::headers::{Headers, Reader, Writer};
use bytes::{Buf, Bytes, BytesMut};

const VERSION: u16 = 3;
/// Size of the frame header in bytes.
const HEADER_BYTES: usize = 8;
/// The flag that marks the sender's last frame on a stream.
const FIN: u8 = 1;
/// Selects the 31 bits of a stream ID.
const STREAM_ID_MASK: u32 = 0x7fff_ffff;
/// Maximum control frame size in bytes, far above what peers send.
const CONTROL_LIMIT: usize = 64 * 1024;
/// The length field has 24 bits.
const DATA_LIMIT: usize = (1 << 24) - 1;

/// The types of control frames.
mod kind {
    pub const SYN_STREAM: u16 = 1;
    pub const SYN_REPLY: u16 = 2;
    pub const RST_STREAM: u16 = 3;
    pub const PING: u16 = 6;
    pub const GOAWAY: u16 = 7;
    pub const HEADERS: u16 = 8;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    SynStream {
        /// Odd IDs are initiated by the client.
        stream: u32,
        headers: Headers,
    },
    SynReply {
        stream: u32,
        headers: Headers,
    },
    /// Ends a stream in both directions.
    Reset {
        stream: u32,
        status: u32,
    },
    /// Must be echoed by the receiver.
    Ping(u32),
    GoAway,
    /// Data of a stream, or a part of it.
    Data {
        stream: u32,
        /// Half-closes the stream after this data.
        fin: bool,
        data: Bytes,
    },
    /// An ignored control frame: SETTINGS, HEADERS or WINDOW_UPDATE.
    Other(u16),
}

/// Turns frames into bytes.
#[derive(Debug, Default)]
pub struct Encoder {
    headers: Writer,
}

impl Encoder {
    /// Encodes a SYN_STREAM frame.
    pub fn open(&mut self, stream: u32, headers: &[(&str, &str)]) -> Bytes {
        let mut body = Vec::new();
        body.extend_from_slice(&stream.to_be_bytes());
        // No associated stream, highest priority, no credential slot.
        body.extend_from_slice(&[0; 6]);
        self.headers.write(headers, &mut body);
        control(kind::SYN_STREAM, &body)
    }

    /// Encodes a SYN_REPLY frame.
    #[cfg(test)]
    pub fn accept(&mut self, stream: u32) -> Bytes {
        let mut body = stream.to_be_bytes().to_vec();
        self.headers.write(&[], &mut body);
        control(kind::SYN_REPLY, &body)
    }

    pub fn ping(id: u32) -> Bytes {
        control(kind::PING, &id.to_be_bytes())
    }

    /// Encodes data in as many frames as needed; `fin` half-closes the stream.
    pub fn data(stream: u32, mut data: &[u8], fin: bool) -> Bytes {
        let mut out = Vec::with_capacity(data.len() + HEADER_BYTES);
        loop {
            let (chunk, rest) = data.split_at(data.len().min(DATA_LIMIT));
            data = rest;
            let flags = if fin && data.is_empty() { FIN } else { 0 };
            out.extend_from_slice(&(stream & STREAM_ID_MASK).to_be_bytes());
            put_length(&mut out, flags, chunk.len());
            out.extend_from_slice(chunk);
            if data.is_empty() {
                return out.into();
            }
        }
    }
}

fn control(kind: u16, body: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(body.len() + HEADER_BYTES);
    // The first bit marks a control frame.
    out.extend_from_slice(&(0x8000 | VERSION).to_be_bytes());
    out.extend_from_slice(&kind.to_be_bytes());
    put_length(&mut out, 0, body.len());
    out.extend_from_slice(body);
    out.into()
}

fn put_length(out: &mut Vec<u8>, flags: u8, length: usize) {
    let [_, high, middle, low] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    out.extend_from_slice(&[flags, high, middle, low]);
}

/// A streaming decoder. Data frames are emitted in parts as they arrive, without buffering.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The caller appends received bytes here.
    pub input: BytesMut,
    headers: Reader,
    rest: Option<Rest>,
}

/// The remainder of a partially received data frame.
#[derive(Clone, Copy, Debug)]
struct Rest {
    stream: u32,
    fin: bool,
    length: usize,
}

impl Decoder {
    /// Returns `None` if more input is needed.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, Error> {
        if let Some(rest) = self.rest {
            return Ok(self.data(rest));
        }
        let Some(head) = self.input.first_chunk::<HEADER_BYTES>().copied() else { return Ok(None) };
        let length = u32::from_be_bytes([0, head[5], head[6], head[7]]) as usize;
        // The first bit is clear in a data frame.
        if head[0] & 0x80 == 0 {
            self.input.advance(HEADER_BYTES);
            let stream = u32::from_be_bytes([head[0], head[1], head[2], head[3]]);
            return Ok(self.data(Rest { stream, fin: head[4] & FIN != 0, length }));
        }
        let version = u16::from_be_bytes([head[0] & 0x7f, head[1]]);
        if version != VERSION {
            return Err(Error::Version(version));
        }
        if length > CONTROL_LIMIT {
            return Err(Error::TooLong(length));
        }
        if self.input.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        let frame = self.input.split_to(HEADER_BYTES + length);
        self.control(u16::from_be_bytes([head[2], head[3]]), &frame[HEADER_BYTES..]).map(Some)
    }

    /// Returns as much of a data frame's payload as has arrived, and remembers how much is still missing.
    fn data(&mut self, rest: Rest) -> Option<Frame> {
        let available = self.input.len().min(rest.length);
        let missing = rest.length - available;
        // Wait for more input, unless the frame has no payload at all.
        if available == 0 && missing > 0 {
            self.rest = Some(rest);
            return None;
        }
        self.rest = (missing > 0).then_some(Rest { length: missing, ..rest });
        let data = self.input.split_to(available).freeze();
        Some(Frame::Data { stream: rest.stream, fin: rest.fin && missing == 0, data })
    }

    fn control(&mut self, kind: u16, body: &[u8]) -> Result<Frame, Error> {
        let number = |at: usize| -> Result<u32, Error> {
            let bytes = body.get(at..).and_then(|b| b.first_chunk::<4>()).ok_or(Error::Short)?;
            Ok(u32::from_be_bytes(*bytes))
        };
        let stream = || number(0).map(|n| n & STREAM_ID_MASK);
        Ok(match kind {
            kind::SYN_STREAM => {
                // The headers follow the stream ID (4 bytes), the associated stream ID (4), priority (1) and slot (1).
                let header_block = body.get(10..).ok_or(Error::Short)?;
                Frame::SynStream { stream: stream()?, headers: self.headers.read(header_block)? }
            }
            kind::SYN_REPLY => {
                // The headers follow the 4-byte stream ID.
                let header_block = body.get(4..).ok_or(Error::Short)?;
                Frame::SynReply { stream: stream()?, headers: self.headers.read(header_block)? }
            }
            kind::HEADERS => {
                // The frame is ignored, but its headers must be decompressed, because the compressed headers of later
                // frames may refer to them.
                let header_block = body.get(4..).ok_or(Error::Short)?;
                self.headers.read(header_block)?;
                Frame::Other(kind)
            }
            kind::RST_STREAM => Frame::Reset { stream: stream()?, status: number(4)? },
            kind::PING => Frame::Ping(number(0)?),
            kind::GOAWAY => Frame::GoAway,
            other => Frame::Other(other),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The values for the `fin` parameters.
    const LAST: bool = true;
    const NOT_LAST: bool = false;

    /// Decodes `bytes`, fed `step` bytes at a time.
    fn decode(bytes: &[u8], step: usize) -> Result<Vec<Frame>, Error> {
        let mut decoder = Decoder::default();
        let mut frames = Vec::new();
        for chunk in bytes.chunks(step) {
            decoder.input.extend_from_slice(chunk);
            while let Some(frame) = decoder.next_frame()? {
                frames.push(frame);
            }
        }
        Ok(frames)
    }

    fn data(stream: u32, text: &'static str, fin: bool) -> Frame {
        Frame::Data { stream, fin, data: Bytes::from_static(text.as_bytes()) }
    }

    #[test]
    fn frames_round_trip() {
        let mut encoder = Encoder::default();
        let bytes = [
            encoder.open(1, &[("streamType", "error")]),
            encoder.open(3, &[("streamType", "stdin")]),
            encoder.accept(1),
            Encoder::data(3, b"abc", NOT_LAST),
            Encoder::data(3, b"", LAST),
            Encoder::ping(7),
        ]
        .concat();
        // The encoder converts header names to lower case.
        let headers = |v: &str| vec![("streamtype".to_owned(), v.to_owned())];
        let want = vec![
            Frame::SynStream { stream: 1, headers: headers("error") },
            Frame::SynStream { stream: 3, headers: headers("stdin") },
            Frame::SynReply { stream: 1, headers: Vec::new() },
            data(3, "abc", NOT_LAST),
            data(3, "", LAST),
            Frame::Ping(7),
        ];
        assert_eq!(decode(&bytes, bytes.len()), Ok(want.clone()));
        // If the input arrives byte by byte, the data frame "abc" at index 3 is decoded in three pieces.
        let mut chunks = want;
        chunks.splice(3..4, [data(3, "a", NOT_LAST), data(3, "b", NOT_LAST), data(3, "c", NOT_LAST)]);
        assert_eq!(decode(&bytes, 1), Ok(chunks));
    }

    #[test]
    fn only_last_chunk_carries_fin() {
        let bytes = Encoder::data(5, b"xyz", LAST);
        // The first 10 bytes are the 8-byte header and "xy".
        assert_eq!(decode(&bytes, 10), Ok(vec![data(5, "xy", NOT_LAST), data(5, "z", LAST)]));
    }

    #[test]
    fn resets_are_distinguished_from_ignored_frames() {
        // The body has the stream ID 5 and the status 2, in four bytes each.
        let reset = control(kind::RST_STREAM, &[0, 0, 0, 5, 0, 0, 0, 2]);
        // Types 4 and 9 are SETTINGS and WINDOW_UPDATE.
        let bytes = [reset, control(kind::GOAWAY, &[0; 8]), control(4, &[0; 4]), control(9, &[0; 8])].concat();
        let want = vec![Frame::Reset { stream: 5, status: 2 }, Frame::GoAway, Frame::Other(4), Frame::Other(9)];
        assert_eq!(decode(&bytes, 3), Ok(want));
    }

    #[test]
    fn malformed_input_is_an_error() {
        // A frame of SPDY version 2.
        assert_eq!(decode(b"\x80\x02\x00\x01\x00\x00\x00\x00", 8), Err(Error::Version(2)));
        // A control frame with the largest possible length.
        assert_eq!(decode(b"\x80\x03\x00\x01\x00\xff\xff\xff", 8), Err(Error::TooLong(0x00ff_ffff)));
        // A PING with a body of one byte instead of four.
        assert_eq!(decode(b"\x80\x03\x00\x06\x00\x00\x00\x01\x00", 9), Err(Error::Short));
        // A SYN_STREAM without a body.
        assert_eq!(decode(b"\x80\x03\x00\x01\x00\x00\x00\x00", 8), Err(Error::Short));
    }

    #[test]
    fn fuzz_spdy() {
        let mut encoder = Encoder::default();
        let frames = [
            encoder.open(1, &[("streamType", "stdin")]),
            encoder.accept(1),
            Encoder::data(1, b"abc", LAST),
            Encoder::ping(7),
            control(kind::RST_STREAM, &[0, 0, 0, 1, 0, 0, 0, 2]),
        ];
        fuzzing::check(1000, &[frames.concat()], |bytes| {
            // Data frames are emitted in pieces that depend on how the input is split, so compare only the control
            // frames.
            let is_control = |frame: &Frame| !matches!(frame, Frame::Data { .. });
            let controls = |step| decode(bytes, step).map(|all| all.into_iter().filter(is_control).collect::<Vec<_>>());
            let whole = controls(usize::MAX);
            assert_eq!(whole, controls(7));
            whole.is_ok()
        });
    }
}
