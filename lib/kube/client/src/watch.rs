//! Decodes watch responses, which are streams of newline-delimited JSON.

use std::sync::Arc;

use bytes::{Buf, BytesMut};
use futures_util::{Stream, stream};
use http::Response;
use http_body_util::BodyExt;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::error::{Error, Status};
use crate::params::{WatchEvent, WatchKind};
use crate::transport::Body;

/// The maximum length of a line. It is far above the size of any valid event, and bounds the memory that a broken
/// server can consume.
pub const LINE_LIMIT_BYTES: usize = 16 << 20;

/// Turns the JSON of one object into the caller's representation.
pub type Decode<T> = Arc<dyn Fn(&[u8]) -> serde_json::Result<T> + Send + Sync>;

#[derive(Deserialize)]
struct Line<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    #[serde(borrow)]
    object: &'a RawValue,
}

struct State<T> {
    path: String,
    decode: Decode<T>,
    /// The whole response is kept, not only its body, because a value in its extensions marks the HTTP/2 stream as in
    /// use until it is dropped.
    response: Response<Body>,
    buffer: BytesMut,
    ended: bool,
}

/// Turns a watch body into events; ends after the first error.
pub(crate) fn events<T: Send>(
    path: String,
    response: Response<Body>,
    decode: Decode<T>,
) -> impl Stream<Item = Result<WatchEvent<T>, Error>> + Send + Unpin {
    let state = State { path, decode, response, buffer: BytesMut::new(), ended: false };
    Box::pin(stream::unfold(state, |mut state| async move {
        if state.ended {
            return None;
        }
        let event = state.next().await?;
        state.ended = event.is_err();
        Some((event, state))
    }))
}

impl<T> State<T> {
    async fn next(&mut self) -> Option<Result<WatchEvent<T>, Error>> {
        // The number of buffered bytes that are known to contain no newline.
        let mut scanned = 0;
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.buffer[scanned..]) {
                let line = self.buffer.split_to(scanned + end);
                self.buffer.advance(1);
                scanned = 0;
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }
                return Some(self.parse(&line));
            }
            scanned = self.buffer.len();
            if scanned > LINE_LIMIT_BYTES {
                return Some(Err(self.error("an event is larger than 16 MiB")));
            }
            if scanned == 0 {
                // Free the empty buffer, so that an idle watch does not keep an allocation as large as its largest
                // event.
                self.buffer = BytesMut::new();
            }
            match self.response.frame().await {
                None if self.buffer.is_empty() => return None,
                // The body has ended without a final newline, so the rest of the buffer is the last line.
                None => {
                    let line = self.buffer.split();
                    return Some(self.parse(&line));
                }
                Some(Err(error)) => return Some(Err(self.error(&error.to_string()))),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
            }
        }
    }

    fn error(&self, reason: &str) -> Error {
        Error::Response { request: format!("watch {}", self.path), reason: reason.to_owned() }
    }

    fn parse(&self, line: &[u8]) -> Result<WatchEvent<T>, Error> {
        parse(line, &*self.decode).map_err(|error| match error {
            ParseError::Status(status) => Error::Api(status),
            ParseError::Malformed(reason) => self.error(&reason),
        })
    }
}

enum ParseError {
    Status(Box<Status>),
    Malformed(String),
}

fn parse<T>(line: &[u8], decode: &dyn Fn(&[u8]) -> serde_json::Result<T>) -> Result<WatchEvent<T>, ParseError> {
    let malformed = |e: serde_json::Error| ParseError::Malformed(e.to_string());
    let build_event = |kind: &[u8], object: &[u8]| {
        let kind = match kind {
            b"ADDED" => WatchKind::Added,
            b"MODIFIED" => WatchKind::Modified,
            b"DELETED" => WatchKind::Deleted,
            b"BOOKMARK" => WatchKind::Bookmark,
            b"ERROR" => return Err(ParseError::Status(Box::new(serde_json::from_slice(object).map_err(malformed)?))),
            other => return Err(ParseError::Malformed(format!("event type {:?}", String::from_utf8_lossy(other)))),
        };
        Ok(WatchEvent { kind, object: decode(object).map_err(malformed)? })
    };
    // Try the fast path first. Errors, and lines with any other layout, go through the full JSON parser.
    if let Some((kind, object)) = split(line)
        && let Ok(event) = build_event(kind, object)
    {
        return Ok(event);
    }
    let line: Line<'_> = serde_json::from_slice(line).map_err(malformed)?;
    build_event(line.kind.as_bytes(), line.object.get().as_bytes())
}

/// Finds the type and the object in a line of the exact form `{"type":"…","object":…}`, which API servers write. This
/// avoids parsing the object twice.
fn split(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = line.strip_prefix(br#"{"type":""#)?.strip_suffix(b"}")?;
    let kind_end = memchr::memchr(b'"', rest)?;
    let (kind, rest) = rest.split_at(kind_end);
    let object = rest.strip_prefix(br#"","object":"#)?;
    Some((kind, object))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn parse(line: &[u8]) -> Result<WatchEvent, ParseError> {
        super::parse(line, &|json| serde_json::from_slice::<Value>(json))
    }

    #[test]
    fn lines_become_events_and_errors_become_statuses() {
        let event = parse(br#"{"type":"DELETED","object":{"metadata":{"name":"a"}}}"#);
        assert!(matches!(event, Ok(WatchEvent { kind: WatchKind::Deleted, .. })));
        // These lines do not fit the fast path.
        for line in [&br#"{"object": {}, "type": "ADDED"}"#[..], br#"{"type":"ADDED","object":{},"more":{}}"#] {
            assert!(matches!(parse(line), Ok(WatchEvent { kind: WatchKind::Added, .. })));
        }
        let gone = parse(br#"{"type":"ERROR","object":{"code":410,"reason":"Expired","message":"too old"}}"#);
        assert!(matches!(gone, Err(ParseError::Status(status)) if status.code == 410));
        assert!(matches!(parse(br#"{"type":"X","object":{}}"#), Err(ParseError::Malformed(_))));
    }
}
