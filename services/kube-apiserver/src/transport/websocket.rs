//! WebSocket responses.

use super::body::{Request, Response, full};
use api_resources::errors::ApiError;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use daemon::task;
use futures_util::{SinkExt, StreamExt};
pub use streaming::websocket::{BEARER_PREFIX, is_requested, offered};
use streaming::websocket::{Socket, close_message};
use tokio_tungstenite::tungstenite::Message;

/// Returns the handshake response and a future that yields the socket once the response has been sent.
pub fn accept(
    request: &mut Request,
    protocol: Option<&str>,
) -> Result<(Response, impl Future<Output = Result<Socket, hyper::Error>> + Send + use<>), ApiError> {
    let accepted = streaming::websocket::accept(request, protocol);
    let (response, socket) = accepted.map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok((response.map(|()| full(Bytes::new())), socket))
}

/// Upgrades the request and streams bytes as binary messages, or as base64 text if that subprotocol is negotiated.
pub fn send<S, E>(request: &mut Request, mut chunks: S) -> Result<Response, ApiError>
where
    S: futures_util::Stream<Item = Result<Bytes, E>> + Send + Unpin + 'static,
    E: std::fmt::Display + Send,
{
    const BASE64: &str = "base64.binary.k8s.io";
    let protocol = match offered(request.headers()).collect::<Vec<_>>().as_slice() {
        [] => None,
        list => match list.iter().find(|p| ["binary.k8s.io", BASE64].contains(p)) {
            Some(known) => Some((*known).to_owned()),
            None => {
                return Err(ApiError::bad_request(format!(
                    "requested protocol(s) are not supported: {list:?}; supports [ binary.k8s.io {BASE64}]"
                )));
            }
        },
    };
    let (response, socket) = accept(request, protocol.as_deref())?;
    tokio::spawn(task::isolated(async move {
        let Ok(mut socket) = socket.await else { return };
        while let Some(chunk) = chunks.next().await {
            let message = match chunk {
                Ok(data) if protocol.as_deref() == Some(BASE64) => Message::Text(STANDARD.encode(data).into()),
                Ok(data) => Message::Binary(data),
                Err(error) => return tracing::debug!(%error, "failed to read the stream"),
            };
            if socket.send(message).await.is_err() {
                return;
            }
        }
        let _ = socket.send(close_message()).await;
    }));
    Ok(response)
}
