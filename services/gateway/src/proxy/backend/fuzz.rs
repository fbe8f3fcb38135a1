//! Compares the gateway's parser of HTTP/1.1 responses with hyper's client. The gateway may reject more responses than
//! hyper, but must never read one differently.

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::parse::{self, Decoder};
use crate::proxy::headers::MAX_HEADER_LINES;

/// Inputs are cut to this many bytes, because hyper applies limits to longer ones that the gateway does not have.
const INPUT_SIZE: usize = 8 << 10;

const SEEDS: [&str; 5] = [
    "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nVary: a\r\nVary: b\r\n\r\nhello, and more",
    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nhi\r\nA\r\n0123456789\r\n0\r\nSum: 1\r\n\r\n",
    "HTTP/1.0 404 Not Here\r\nConnection: close\r\n\r\nup to the end",
    "HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n",
    "HTTP/1.1 204\nServer:  a \n\n",
];

#[derive(Debug, PartialEq)]
struct Message {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

/// Reads a complete response that arrives `step` bytes at a time.
fn parse_with_gateway(response: &[u8], step: usize) -> Option<Message> {
    let mut pieces = response.chunks(step);
    let mut input = BytesMut::new();
    let mut searched = 0;
    let header_block = loop {
        input.extend_from_slice(pieces.next()?);
        if let Some(header_block) = parse::take_header_block(&mut input, &mut searched).ok()? {
            break header_block;
        }
    };
    let line = parse::status_line(&header_block).ok()?;
    let mut message = Message { status: line.status, headers: HeaderMap::new(), body: Vec::new() };
    let is_head_request = false;
    let (mut decoder, _) = parse::head(&header_block, &line, is_head_request, &mut message.headers).ok()?;
    // The empty first piece decodes the part of the body that has arrived with the headers.
    for piece in std::iter::once(&[][..]).chain(pieces) {
        input.extend_from_slice(piece);
        while let Some(frame) = decoder.next(&mut input).ok()? {
            message.body.extend(frame.into_data().unwrap_or_default());
        }
    }
    let is_complete = matches!(decoder, Decoder::Length(0) | Decoder::UntilClose);
    if is_complete { Some(message) } else { None }
}

/// Returns what hyper has read when the body ends or fails. A failure is ignored, because hyper rejects trailers
/// without carriage returns, which the gateway accepts.
async fn parse_with_hyper(response: &[u8]) -> Option<Message> {
    let (client_end, mut backend_end) = tokio::io::duplex(INPUT_SIZE);
    let mut builder = hyper::client::conn::http1::Builder::new();
    let (mut sender, connection) =
        builder.max_headers(MAX_HEADER_LINES).handshake(TokioIo::new(client_end)).await.unwrap();
    let backend = async {
        // Respond only after the request has begun to arrive.
        backend_end.read_u8().await.unwrap();
        backend_end.write_all(response).await.unwrap();
        backend_end.shutdown().await.unwrap();
    };
    let client = async move {
        let (head, mut body) = sender.send_request(Request::new(Empty::<Bytes>::new())).await.ok()?.into_parts();
        let mut message = Message { status: head.status, headers: head.headers, body: Vec::new() };
        while let Some(Ok(frame)) = body.frame().await {
            message.body.extend(frame.into_data().unwrap_or_default());
        }
        Some(message)
    };
    let (message, _, _) = tokio::join!(client, backend, connection);
    message
}

#[test]
fn fuzz_http1_response() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let rounds = 5000;
    // The closure returns true if both parsers have accepted the input.
    fuzzing::check(rounds, &SEEDS, |input| {
        let input = &input[..input.len().min(INPUT_SIZE)];
        let whole = parse_with_gateway(input, INPUT_SIZE);
        // The result must be the same if the response arrives one byte at a time.
        assert_eq!(whole, parse_with_gateway(input, 1));
        let Some(ours) = whole.filter(|message| !message.status.is_informational()) else { return false };
        let Some(theirs) = runtime.block_on(parse_with_hyper(input)) else {
            // hyper rejects chunked encoding in HTTP/1.0. The gateway accepts it, but does not reuse the connection.
            assert!(input.starts_with(b"HTTP/1.0"), "hyper rejects a response that the gateway accepts: {ours:?}");
            return false;
        };
        assert_eq!((ours.status, &ours.body), (theirs.status, &theirs.body));
        for name in ours.headers.keys() {
            assert_eq!(ours.headers.get_all(name), theirs.headers.get_all(name), "{name}");
        }
        true
    });
}
