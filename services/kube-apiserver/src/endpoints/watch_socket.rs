//! Watches over WebSocket, for browsers: one message per event.

use crate::transport::body::{Request, Response, full};
use api_resources::errors::ApiError;
use bytes::Bytes;
use daemon::task;
use futures_util::{SinkExt, Stream, StreamExt};
use http::header::{CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, StatusCode};
use hyper_util::rt::TokioIo;
use std::pin::pin;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

/// Prefix of the pseudo-subprotocol in which browsers send a bearer token.
const BEARER_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

pub fn is_requested(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).and_then(|v| v.to_str().ok()).is_some_and(|v| v.eq_ignore_ascii_case("websocket"))
}

/// Upgrades the connection and sends the stream, whose chunks hold JSON lines or length-prefixed protobuf frames.
pub fn serve<S>(mut request: Request, chunks: S, binary: bool) -> Result<Response, ApiError>
where
    S: Stream<Item = Bytes> + Send + 'static,
{
    let key =
        request.headers().get(SEC_WEBSOCKET_KEY).ok_or_else(|| ApiError::bad_request("missing Sec-WebSocket-Key"))?;
    let accept = derive_accept_key(key.as_bytes());
    let protocol = protocol(request.headers());
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(task::isolated(async move {
        match upgrade.await {
            Ok(io) => {
                send(WebSocketStream::from_raw_socket(TokioIo::new(io), Role::Server, None).await, chunks, binary).await
            }
            Err(error) => tracing::debug!(%error, "connection upgrade failed"),
        }
    }));
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, HeaderValue::from_str(&accept).map_err(ApiError::internal)?);
    if let Some(protocol) = protocol {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

/// Selects the first subprotocol offered; a watch works with any.
fn protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let offered = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let first = offered.split(',').map(str::trim).find(|p| !p.is_empty() && !p.starts_with(BEARER_PREFIX))?;
    HeaderValue::from_str(first).ok()
}

async fn send<S>(socket: WebSocketStream<TokioIo<hyper::upgrade::Upgraded>>, chunks: S, binary: bool)
where
    S: Stream<Item = Bytes> + Send,
{
    let (mut outgoing, mut incoming) = socket.split();
    let mut chunks = pin!(chunks);
    loop {
        tokio::select! {
            // Reading answers pings and notices that the client has gone.
            message = incoming.next() => match message {
                Some(Ok(Message::Close(_)) | Err(_)) | None => return,
                Some(Ok(_)) => {}
            },
            chunk = chunks.next() => {
                let Some(chunk) = chunk else { break };
                for message in messages(&chunk, binary) {
                    if outgoing.send(message).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
    let _ = outgoing.close().await;
}

/// Splits a chunk into one message per event.
fn messages(chunk: &Bytes, binary: bool) -> Vec<Message> {
    if binary {
        return frames(chunk).map(Message::Binary).collect();
    }
    let lines = chunk.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| Message::Text(String::from_utf8_lossy(line).into_owned().into())).collect()
}

/// Splits a protobuf stream into frames and strips the length prefixes, since WebSocket has its own framing.
fn frames(chunk: &Bytes) -> impl Iterator<Item = Bytes> {
    let mut rest = chunk.clone();
    std::iter::from_fn(move || {
        let length = u32::from_be_bytes(rest.get(..4)?.try_into().ok()?) as usize;
        let frame = rest.get(4..4 + length).map(|frame| rest.slice_ref(frame))?;
        rest = rest.slice(4 + length..);
        Some(frame)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_become_messages() {
        let texts = messages(&Bytes::from_static(b"{\"a\":1}\n{\"b\":2}\n"), false);
        assert_eq!(texts, [Message::Text("{\"a\":1}".into()), Message::Text("{\"b\":2}".into())]);
        let binary = messages(&Bytes::from_static(b"\0\0\0\x02ab\0\0\0\x01c"), true);
        assert_eq!(binary, [Message::Binary(Bytes::from_static(b"ab")), Message::Binary(Bytes::from_static(b"c"))]);
    }

    #[test]
    fn a_bearer_token_is_not_a_subprotocol() {
        let mut headers = HeaderMap::new();
        headers
            .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("base64url.bearer.authorization.k8s.io.eA, json"));
        assert_eq!(protocol(&headers), Some(HeaderValue::from_static("json")));
    }
}
