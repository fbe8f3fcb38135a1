//! Tunnels a port-forward session between a WebSocket client and a SPDY backend (KEP-4006). The client puts its SPDY
//! byte stream into binary WebSocket messages, so this module only copies bytes and never parses SPDY.

use crate::websocket;
use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;

/// WebSocket subprotocol offered by clients.
pub const PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// Stream protocol requested from the backend.
pub const INNER_PROTOCOL: &str = "portforward.k8s.io";

/// Buffer space in bytes that is reserved before each read from the backend.
const CHUNK: usize = 32 * 1024;

/// Copies both ways until either side ends.
pub async fn run<C, B>(client: WebSocketStream<C>, backend: B)
where
    C: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite,
{
    let (mut to_client, mut from_client) = client.split();
    let (mut from_backend, mut to_backend) = tokio::io::split(backend);
    let client_to_backend = async {
        while let Some(Ok(message)) = from_client.next().await {
            let data = match message {
                Message::Binary(data) => data,
                Message::Text(text) => text.into(),
                Message::Close(_) => return,
                Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => continue,
            };
            if to_backend.write_all(&data).await.is_err() || to_backend.flush().await.is_err() {
                return;
            }
        }
    };
    let backend_to_client = async {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK);
            match from_backend.read_buf(&mut buffer).await {
                Ok(0) | Err(_) => break,
                Ok(_) => {}
            }
            let data: Bytes = buffer.split().freeze();
            if to_client.send(Message::Binary(data)).await.is_err() {
                return;
            }
        }
        let _ = to_client.send(websocket::close_message()).await;
    };
    tokio::select! {
        () = client_to_backend => {}
        () = backend_to_client => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_tungstenite::tungstenite::protocol::Role;

    #[tokio::test]
    async fn bytes_and_close_are_forwarded() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (backend_near, mut backend) = tokio::io::duplex(64);
        let server = WebSocketStream::from_raw_socket(near, Role::Server, None).await;
        let task = tokio::spawn(run(server, backend_near));
        let mut client = WebSocketStream::from_raw_socket(far, Role::Client, None).await;
        client.send(Message::Binary(Bytes::from_static(b"question"))).await.expect("send");
        let mut question = [0; 8];
        backend.read_exact(&mut question).await.expect("read");
        assert_eq!(&question, b"question");
        backend.write_all(b"answer").await.expect("write");
        drop(backend);
        let mut received = Vec::new();
        while let Some(Ok(message)) = client.next().await {
            received.push(message);
        }
        assert_eq!(received, [Message::Binary(Bytes::from_static(b"answer")), websocket::close_message()]);
        task.await.expect("ends");
    }
}
