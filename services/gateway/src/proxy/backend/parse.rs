//! Parses the responses of HTTP/1.1 backends, without I/O.
//!
//! `httparse` parses the syntax. This module determines the framing (RFC 9112, section 6.3), and rejects anything that
//! two parsers could interpret differently. The headers and the framing are then encoded again for the client.

use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use httparse::Status;
use hyper::body::Frame;
use hyper::ext::ReasonPhrase;

use crate::proxy::body::ProxyError;
use crate::proxy::headers::{self, MAX_HEAD_BYTES, MAX_HEADER_LINES};

const MALFORMED: ProxyError = ProxyError::Backend;
/// The limit on the bytes of a chunk's size and extensions.
const CHUNK_LINE_SIZE: usize = 1024;

/// Removes a header block (the lines up to an empty one) from the input, once it is complete. `searched` remembers how
/// far earlier calls have searched, so that headers that arrive byte by byte are not scanned repeatedly.
///
/// # Errors
/// The lines exceed [`MAX_HEAD_BYTES`].
pub fn take_header_block(input: &mut BytesMut, searched: &mut usize) -> Result<Option<Bytes>, ProxyError> {
    let mut at = *searched;
    while at < input.len().min(MAX_HEAD_BYTES) {
        // A line is empty if its line feed follows the start or another line feed, with at most a CR in between.
        if input[at] == b'\n' && matches!(input[..at], [] | [b'\r'] | [.., b'\n'] | [.., b'\n', b'\r']) {
            *searched = 0;
            return Ok(Some(input.split_to(at + 1).freeze()));
        }
        at += 1 + line_length(&input[at + 1..]);
    }
    *searched = input.len();
    if input.len() < MAX_HEAD_BYTES { Ok(None) } else { Err(MALFORMED) }
}

/// Returns the number of bytes before the first line feed, or the whole length if there is none.
fn line_length(bytes: &[u8]) -> usize {
    memchr::memchr(b'\n', bytes).unwrap_or(bytes.len())
}

/// Parses `lines`, which must be a part of `header_block`, into `headers`. The values share the block's memory.
fn fields(header_block: &Bytes, lines: &[u8], headers: &mut HeaderMap) -> Result<(), ProxyError> {
    let mut storage = [httparse::EMPTY_HEADER; MAX_HEADER_LINES];
    let Ok(Status::Complete((_, fields))) = httparse::parse_headers(lines, &mut storage) else { return Err(MALFORMED) };
    for field in fields {
        let name = HeaderName::from_bytes(field.name.as_bytes()).map_err(|_| MALFORMED)?;
        let value = HeaderValue::from_maybe_shared(header_block.slice_ref(field.value)).map_err(|_| MALFORMED)?;
        headers.append(name, value);
    }
    Ok(())
}

/// The first line of a response.
pub struct StatusLine {
    pub status: StatusCode,
    /// The reason phrase, or `None` if it is the standard phrase for the status. Some APIs put error messages in it.
    pub reason: Option<ReasonPhrase>,
    is_http11: bool,
}

/// Parses the first line of a header block.
///
/// # Errors
/// The line is not a valid HTTP/1.0 or HTTP/1.1 status line.
pub fn status_line(header_block: &[u8]) -> Result<StatusLine, ProxyError> {
    let line = header_block.get(..=line_length(header_block)).ok_or(MALFORMED)?;
    let mut response = httparse::Response::new(&mut []);
    response.parse(line).map_err(|_| MALFORMED)?;
    let status = response.code.and_then(|code| StatusCode::from_u16(code).ok()).ok_or(MALFORMED)?;
    // httparse validates the reason phrase, but does not return one that is not ASCII. So take it from the line.
    let text = line.get("HTTP/1.1 200".len()..).unwrap_or_default().trim_ascii();
    let is_usual = status.canonical_reason().is_some_and(|usual| usual.as_bytes() == text);
    let reason = if is_usual { None } else { ReasonPhrase::try_from(text).ok() };
    Ok(StatusLine { status, reason, is_http11: response.version == Some(1) })
}

/// Reads the end-to-end headers of a response. Returns its framing, and true if the connection can be used again.
/// `is_head` is true for the response to a HEAD request, which has no body.
///
/// # Errors
/// A header is malformed, there are more than [`MAX_HEADER_LINES`], or the framing is ambiguous.
pub fn head(
    header_block: &Bytes,
    line: &StatusLine,
    is_head: bool,
    headers: &mut HeaderMap,
) -> Result<(Decoder, bool), ProxyError> {
    fields(header_block, header_block.get(line_length(header_block) + 1..).unwrap_or_default(), headers)?;
    let length = headers::length(headers).map_err(|_| MALFORMED)?;
    let mut is_chunked = false;
    let mut is_reusable = line.is_http11;
    if headers.keys().any(headers::is_hop_by_hop) {
        is_chunked = headers.contains_key(TRANSFER_ENCODING);
        // `chunked` must be the one and only transfer coding: the list has one element, and it contains `chunked`.
        let is_only_chunked = headers::elements(headers, &TRANSFER_ENCODING).count() == 1
            && headers::lists(headers, &TRANSFER_ENCODING, "chunked");
        if is_chunked && (!is_only_chunked || length.is_some()) {
            return Err(MALFORMED);
        }
        // This is a shortcut for the usual value, which saves `remove_hop_by_hop` from collecting header names.
        if headers.get_all(CONNECTION).iter().eq(["keep-alive"]) {
            headers.remove(CONNECTION);
        }
        is_reusable &= !headers::lists(headers, &CONNECTION, "close");
        let protocols = if line.status == StatusCode::SWITCHING_PROTOCOLS { headers::upgrade(headers) } else { None };
        // `Upgrade` is a hop-by-hop header too, but a 101 response needs it, so it is put back after the removal.
        headers::remove_hop_by_hop(headers);
        headers::set_upgrade(headers, protocols);
    }
    let status = line.status;
    if status.is_informational() || status == StatusCode::NO_CONTENT {
        headers.remove(CONTENT_LENGTH);
        // These responses have no body. If one announces a body anyway, stray bytes may follow on the connection.
        return Ok((Decoder::Length(0), is_reusable && length.unwrap_or(0) == 0 && !is_chunked));
    }
    if is_head || status == StatusCode::NOT_MODIFIED {
        return Ok((Decoder::Length(0), is_reusable));
    }
    Ok(match length {
        Some(length) => (Decoder::Length(length), is_reusable),
        None if is_chunked => (Decoder::ChunkSize, is_reusable),
        None => (Decoder::UntilClose, false),
    })
}

/// The state of decoding a response's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoder {
    /// The number of bytes that remain. `Length(0)` also marks a body of any other framing as complete.
    Length(u64),
    UntilClose,
    /// Expecting the line with a chunk's size.
    ChunkSize,
    /// Reading a chunk, with the number of bytes that remain.
    Chunk(u64),
    /// Expecting the CRLF after a chunk.
    ChunkEnd,
    /// Reading the trailers, with the number of bytes that have been searched for their end.
    Trailers(usize),
}

impl Decoder {
    /// Returns whether the body would be complete if the backend closed the connection right after `input`.
    pub fn may_end_within(mut self, input: &[u8]) -> Result<bool, ProxyError> {
        match self {
            Decoder::Length(rest) => Ok(rest <= input.len() as u64),
            Decoder::UntilClose => Ok(true),
            _ => {
                let mut copy = BytesMut::from(input);
                while self.next(&mut copy)?.is_some() {}
                Ok(self == Decoder::Length(0))
            }
        }
    }

    /// Takes the next part of the body off the input. Returns `None` at the end, or if more input is needed.
    ///
    /// # Errors
    /// A chunk or a trailer is malformed.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Frame<Bytes>>, ProxyError> {
        while !input.is_empty() {
            match self {
                Decoder::Length(0) => break,
                Decoder::Chunk(0) => *self = Decoder::ChunkEnd,
                Decoder::Length(rest) | Decoder::Chunk(rest) => {
                    let length = usize::try_from(*rest).map_or(input.len(), |rest| rest.min(input.len()));
                    *rest -= length as u64;
                    return Ok(Some(Frame::data(input.split_to(length).freeze())));
                }
                Decoder::UntilClose => return Ok(Some(Frame::data(input.split().freeze()))),
                Decoder::ChunkEnd if input.len() < 2 => break,
                Decoder::ChunkEnd if input.starts_with(b"\r\n") => {
                    input.advance(2);
                    *self = Decoder::ChunkSize;
                }
                Decoder::ChunkEnd => return Err(MALFORMED),
                Decoder::ChunkSize => match chunk_size(input)? {
                    Some(size) => *self = if size == 0 { Decoder::Trailers(0) } else { Decoder::Chunk(size) },
                    None => break,
                },
                Decoder::Trailers(searched) => {
                    let Some(header_block) = take_header_block(input, searched)? else { break };
                    let mut trailers = HeaderMap::new();
                    fields(&header_block, &header_block, &mut trailers)?;
                    *self = Decoder::Length(0);
                    return Ok(if trailers.is_empty() { None } else { Some(Frame::trailers(trailers)) });
                }
            }
        }
        Ok(None)
    }
}

/// Removes a chunk's size line from the input and returns the size, or `None` if the line is incomplete.
fn chunk_size(input: &mut BytesMut) -> Result<Option<u64>, ProxyError> {
    let length = line_length(input);
    if length >= CHUNK_LINE_SIZE {
        return Err(MALFORMED);
    }
    if length == input.len() {
        return Ok(None);
    }
    // RFC 9112, section 7.1: a size has at least one digit, and the first line feed must end its line.
    let line = input.split_to(length + 1);
    match httparse::parse_chunk_size(&line) {
        Ok(Status::Complete((_, size))) if line[0].is_ascii_hexdigit() => Ok(Some(size)),
        _ => Err(MALFORMED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a response that arrives `step` bytes at a time. Describes it as `STATUS {HEADERS} keep|close BODY`, where
    /// `keep` means that the connection is reusable. The text ends with `.` if the body is complete, and with `…` if
    /// not.
    fn read(response: &str, step: usize) -> Result<String, ProxyError> {
        let mut input = BytesMut::new();
        let mut searched = 0;
        let mut decoder = None;
        let mut seen = String::new();
        for piece in response.as_bytes().chunks(step) {
            input.extend_from_slice(piece);
            if decoder.is_none()
                && let Some(header_block) = take_header_block(&mut input, &mut searched)?
            {
                let line = status_line(&header_block)?;
                let mut headers = HeaderMap::new();
                let is_head = false;
                let (framing, is_reusable) = head(&header_block, &line, is_head, &mut headers)?;
                seen = format!("{} {headers:?} {} ", line.status.as_u16(), if is_reusable { "keep" } else { "close" });
                decoder = Some(framing);
            }
            let Some(body_decoder) = decoder.as_mut() else { continue };
            while let Some(frame) = body_decoder.next(&mut input)? {
                match frame.into_data() {
                    Ok(data) => seen.push_str(&String::from_utf8_lossy(&data)),
                    Err(trailers) => seen.push_str(&format!(" {:?}", trailers.trailers_ref().unwrap())),
                }
            }
        }
        Ok(seen.replace('"', "") + if decoder == Some(Decoder::Length(0)) { "." } else { "…" })
    }

    #[test]
    fn responses_read_the_same_however_they_are_split() {
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n";
        for (response, want) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi".into(), Some("200 {content-length: 2} keep hi.")),
            ("HTTP/1.1 200\nA:  b \nA:\n\nhi".into(), Some("200 {a: b, a: } close hi…")),
            ("HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n".into(), Some("200 {content-length: 0} close .")),
            ("HTTP/1.1 204 None\r\nConnection: close, x\r\nX: y\r\n\r\n".into(), Some("204 {} close .")),
            ("HTTP/1.1 304 Same\r\nContent-Length: 9\r\n\r\n".into(), Some("304 {content-length: 9} keep .")),
            (format!("{chunked}2;x=y\r\nhi\r\nA\r\n0123456789\r\n0\r\n\r\n"), Some("200 {} keep hi0123456789.")),
            (format!("{chunked}1\r\na\r\n0\r\nSum: 1\r\n\r\n"), Some("200 {} keep a {sum: 1}.")),
            (format!("{chunked}2\r\nh"), Some("200 {} keep h…")),
            // `None` means that the response is rejected. This chunk is longer than its size.
            (format!("{chunked}1\r\nab\r\n"), None),
            // The chunk size is missing.
            (format!("{chunked}\r\n"), None),
            // The size line lacks its carriage return.
            (format!("{chunked}1\n"), None),
            // The size line is too long.
            (format!("{chunked}1;{}\r\n", "x".repeat(CHUNK_LINE_SIZE)), None),
            // An empty line precedes the status line.
            ("\r\nHTTP/1.1 200 OK\r\n\r\n".into(), None),
            // The reason phrase contains a NUL.
            ("HTTP/1.1 200 O\0K\r\n\r\n".into(), None),
            // No space may precede the colon.
            ("HTTP/1.1 200 OK\r\nA : b\r\n\r\n".into(), None),
            // There are too many headers.
            (format!("HTTP/1.1 200 OK\r\n{}\r\n", "A: b\r\n".repeat(MAX_HEADER_LINES + 1)), None),
            // The chunk size is not hexadecimal.
            (format!("{chunked}one\r\n"), None),
            // The chunk size overflows 64 bits.
            (format!("{chunked}{}\r\n", "f".repeat(17)), None),
            // The framing of the next three responses is ambiguous or unsupported.
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n".into(), None),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n".into(), None),
            ("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n".into(), None),
            // Obsolete line folding.
            ("HTTP/1.1 200 OK\r\nA: b\r\n folded\r\n\r\n".into(), None),
            // Another protocol.
            ("SSH-2.0\r\n\r\n".into(), None),
            // The headers are too large.
            (format!("HTTP/1.1 200 OK\r\nA: {}\r\n\r\n", "b".repeat(MAX_HEAD_BYTES)), None),
        ] {
            for step in [1, 3, 1 << 20] {
                assert_eq!(read(&response, step).ok().as_deref(), want, "{response:.80?} by {step}");
            }
        }
    }
}
