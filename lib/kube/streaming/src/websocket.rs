//! Implements the server side of the WebSocket handshake (RFC 6455) for exec, attach and port-forward requests. The
//! resulting [`Socket`] is handed to [`crate::translate`] or [`crate::tunnel`].

use http::header::{
    CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION,
    UPGRADE,
};
use http::{HeaderMap, Request, Response, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig};

/// Maximum size of a client message in bytes.
const MESSAGE_LIMIT: usize = 4 * 1024 * 1024;
/// Prefix of the pseudo-subprotocol that carries a bearer token. [`offered`] omits it, so a server never selects it.
pub const BEARER_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

pub type Socket = WebSocketStream<TokioIo<Upgraded>>;

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("unsupported websocket version")]
    Version,
    #[error("challenge not found in websocket request")]
    NoKey,
    #[error(transparent)]
    Header(#[from] http::header::InvalidHeaderValue),
}

/// Returns whether the request asks for an upgrade to WebSocket.
pub fn is_requested(headers: &HeaderMap) -> bool {
    let has = |name, token: &str| {
        headers
            .get_all(name)
            .iter()
            .filter_map(|v| v.to_str().ok())
            .any(|v| v.split(',').any(|part| part.trim().eq_ignore_ascii_case(token)))
    };
    has(UPGRADE, "websocket") && has(CONNECTION, "upgrade")
}

/// Returns the subprotocols that a client offers, in its order of preference.
pub fn offered(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|v| v.to_str().ok());
    values.flat_map(|v| v.split(',')).map(str::trim).filter(|p| !p.is_empty() && !p.starts_with(BEARER_PREFIX))
}

/// Returns whether the request is a handshake that offers this subprotocol.
pub fn offers(headers: &HeaderMap, protocol: &str) -> bool {
    is_requested(headers) && offered(headers).any(|offer| offer == protocol)
}

/// Returns the handshake response and a future that yields the socket once the response has been sent.
///
/// # Errors
/// The request is not a valid handshake.
pub fn accept<B>(
    request: &mut Request<B>,
    protocol: Option<&str>,
) -> Result<(Response<()>, impl Future<Output = Result<Socket, hyper::Error>> + Send + use<B>), HandshakeError> {
    let headers = request.headers();
    // 13 is the only version that RFC 6455 defines.
    if headers.get(SEC_WEBSOCKET_VERSION).is_none_or(|v| v != "13") {
        return Err(HandshakeError::Version);
    }
    let Some(key) = headers.get(SEC_WEBSOCKET_KEY) else {
        return Err(HandshakeError::NoKey);
    };
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let response_headers = response.headers_mut();
    response_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let key = derive_accept_key(key.as_bytes());
    response_headers.insert(SEC_WEBSOCKET_ACCEPT, HeaderValue::from_str(&key)?);
    if let Some(protocol) = protocol {
        response_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_str(protocol)?);
    }
    let upgraded = hyper::upgrade::on(request);
    let socket = async move {
        let config =
            WebSocketConfig::default().max_message_size(Some(MESSAGE_LIMIT)).max_frame_size(Some(MESSAGE_LIMIT));
        Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded.await?), Role::Server, Some(config)).await)
    };
    Ok((response, socket))
}

/// Returns a normal Close frame. Without it clients report a broken connection.
pub fn close_message() -> Message {
    Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_are_classified() {
        let mut headers = HeaderMap::new();
        headers.insert("connection", HeaderValue::from_static("keep-alive, Upgrade"));
        headers.insert("upgrade", HeaderValue::from_static("WebSocket"));
        assert!(is_requested(&headers));
        headers.insert("upgrade", HeaderValue::from_static("SPDY/3.1"));
        assert!(!is_requested(&headers));
    }

    #[test]
    fn a_bearer_token_is_not_a_subprotocol() {
        let mut headers = HeaderMap::new();
        let value = "base64url.bearer.authorization.k8s.io.eA, v5.channel.k8s.io,v4.channel.k8s.io";
        headers.insert("sec-websocket-protocol", HeaderValue::from_static(value));
        assert_eq!(offered(&headers).collect::<Vec<_>>(), ["v5.channel.k8s.io", "v4.channel.k8s.io"]);
    }
}
