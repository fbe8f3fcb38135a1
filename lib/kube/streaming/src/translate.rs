//! Translates exec and attach between a `v5.channel.k8s.io` WebSocket client and a SPDY/3.1 backend (KEP-4006).
//! Backends speak v4, which has no message for closing stdin. A v5 client's close message becomes the end of the SPDY
//! stream (the flag `fin`).
//!
//! [`Channels`] maps channels to streams and does no IO.
//!
//! A *channel* is one of stdin, stdout, stderr, error (which carries the exit status) and terminal resize. WebSocket
//! messages name their channel in the first byte, whereas SPDY opens a separate stream for each channel.

use super::spdy::{Decoder, Encoder, Frame};
use crate::websocket;
use bytes::Bytes;
use daemon::task;
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{Error as SocketError, Message};

/// The protocol offered to clients.
pub const PROTOCOL: &str = "v5.channel.k8s.io";
/// The protocol requested from backends.
pub const BACKEND_PROTOCOL: &str = "v4.channel.k8s.io";

/// Timeout for sending the final status and the Close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Buffer space in bytes that is reserved before each read from the backend.
const CHUNK: usize = 32 * 1024;

/// Channel numbers, the first byte of every WebSocket message.
mod channel {
    pub const STDIN: u8 = 0;
    pub const STDOUT: u8 = 1;
    pub const STDERR: u8 = 2;
    pub const ERROR: u8 = 3;
    pub const RESIZE: u8 = 4;
    /// Not a channel: the second byte of such a message names the channel that the client closes.
    pub const CLOSE: u8 = 255;
}

/// The streams that a client requested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamOptions {
    pub stdin: bool,
    pub stdout: bool,
    /// Ignored with `tty`, where stderr is merged into stdout.
    pub stderr: bool,
    /// Also opens the resize stream.
    pub tty: bool,
}

/// A WebSocket channel and its SPDY stream.
#[derive(Debug)]
struct Channel {
    number: u8,
    /// The value of the SPDY header `streamType`.
    kind: &'static str,
    stream: u32,
    accepted: bool,
    /// The backend has closed its side.
    ended: bool,
}

/// The channels of one session, with the state of their SPDY streams.
#[derive(Debug)]
pub struct Channels {
    all: Vec<Channel>,
    /// The backend has sent the exit status.
    status_received: bool,
}

/// What has to be sent in response to a frame from the backend.
#[derive(Debug, PartialEq, Eq)]
enum Reply {
    Nothing,
    ToClient(Bytes),
    ToBackend(Bytes),
}

impl Channels {
    /// Creates the channels for the requested streams, in the order in which backends expect the streams to be opened.
    pub fn new(streams: StreamOptions) -> Self {
        // Each row has the channel number, the SPDY stream type, and whether the stream is opened.
        let kinds = [
            (channel::ERROR, "error", true),
            (channel::STDIN, "stdin", streams.stdin),
            (channel::STDOUT, "stdout", streams.stdout),
            (channel::STDERR, "stderr", streams.stderr && !streams.tty),
            (channel::RESIZE, "resize", streams.tty),
        ];
        let mut all = Vec::new();
        // Streams that a SPDY client opens have odd IDs.
        let mut stream = 1;
        for (number, kind, is_opened) in kinds {
            if is_opened {
                all.push(Channel { number, kind, stream, accepted: false, ended: false });
                stream += 2;
            }
        }
        Self { all, status_received: false }
    }

    /// Encodes a SYN_STREAM frame for each channel.
    fn opening(&self) -> Vec<Bytes> {
        let mut encoder = Encoder::default();
        self.all.iter().map(|c| encoder.open(c.stream, &[("streamType", c.kind)])).collect()
    }

    /// Tells whether the backend has accepted all streams. The backend drops data that is sent before then.
    fn all_accepted(&self) -> bool {
        self.all.iter().all(|c| c.accepted)
    }

    /// Returns true once the error, stdout and stderr streams are closed.
    fn complete(&self) -> bool {
        self.all.iter().all(|c| c.ended || matches!(c.number, channel::STDIN | channel::RESIZE))
    }

    fn stream_of(&self, number: u8) -> Option<u32> {
        self.all.iter().find(|c| c.number == number).map(|c| c.stream)
    }

    /// Converts a client message to a SPDY frame. Ignores channels that are not open or not writable.
    fn on_client_message(&self, message: &[u8]) -> Option<Bytes> {
        let (number, data) = message.split_first()?;
        match *number {
            channel::STDIN | channel::RESIZE if !data.is_empty() => {
                let fin = false;
                Some(Encoder::data(self.stream_of(*number)?, data, fin))
            }
            channel::CLOSE if matches!(data, [channel::STDIN | channel::RESIZE]) => {
                let fin = true;
                Some(Encoder::data(self.stream_of(data[0])?, &[], fin))
            }
            _ => None,
        }
    }

    fn on_backend_frame(&mut self, frame: Frame) -> Reply {
        let (stream, fin, data) = match frame {
            Frame::SynReply { stream, .. } => (stream, false, Bytes::new()),
            Frame::Reset { stream, .. } => (stream, true, Bytes::new()),
            Frame::Data { stream, fin, data } => (stream, fin, data),
            Frame::Ping(id) => return Reply::ToBackend(Encoder::ping(id)),
            Frame::GoAway | Frame::SynStream { .. } | Frame::Other(_) => return Reply::Nothing,
        };
        let Some(found) = self.all.iter_mut().find(|c| c.stream == stream) else { return Reply::Nothing };
        // Any frame on a stream implies that the backend accepted it.
        found.accepted = true;
        found.ended |= fin;
        if data.is_empty() {
            return Reply::Nothing;
        }
        self.status_received |= found.number == channel::ERROR;
        Reply::ToClient(message(found.number, &data))
    }
}

fn message(number: u8, data: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(data.len() + 1);
    out.push(number);
    out.extend_from_slice(data);
    out.into()
}

/// Sends a Status on the error channel and closes the socket.
pub async fn reject(mut client: websocket::Socket, status: &Value) {
    let text = status.to_string();
    let sent = async {
        client.send(Message::Binary(message(channel::ERROR, text.as_bytes()))).await?;
        client.send(websocket::close_message()).await
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, sent).await;
}

/// Translates until either side is done.
pub async fn run<C, B>(client: WebSocketStream<C>, backend: B, streams: StreamOptions)
where
    C: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Send + 'static,
{
    let channels = Channels::new(streams);
    let (mut to_client, from_client) = client.split();
    let (from_backend, to_backend) = tokio::io::split(backend);
    // The directions run independently, so that back-pressure in one cannot block the other.
    let (sender, queue) = mpsc::channel(16);
    for opening in channels.opening() {
        let _ = sender.send(opening).await;
    }
    // The client's input is held back until the backend has accepted all streams.
    let (accepted, may_send) = oneshot::channel();
    // `deliver` takes `channels`, so `forward` gets its own copy, in which it only looks up stream IDs.
    let client_channels = Channels::new(streams);
    let pongs = sender.clone();
    let writer = tokio::spawn(task::isolated(write_all(to_backend, queue)));
    let reading = async {
        if may_send.await.is_ok() {
            forward(from_client, &client_channels, sender).await;
        }
    };
    tokio::select! {
        failure = deliver(from_backend, &mut to_client, channels, accepted, pongs) => {
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, close(&mut to_client, failure)).await;
        }
        // The client is gone.
        () = reading => {}
    }
    writer.abort();
}

async fn write_all<B: AsyncWrite>(mut backend: WriteHalf<B>, mut queue: mpsc::Receiver<Bytes>) {
    while let Some(bytes) = queue.recv().await {
        if backend.write_all(&bytes).await.is_err() || backend.flush().await.is_err() {
            return;
        }
    }
}

/// Converts the client's messages to SPDY frames and queues them for the backend, until the client disconnects.
async fn forward<S>(mut client: S, channels: &Channels, sender: mpsc::Sender<Bytes>)
where
    S: StreamExt<Item = Result<Message, SocketError>> + Unpin,
{
    while let Some(Ok(message)) = client.next().await {
        let data = match message {
            Message::Binary(data) => data,
            Message::Text(text) => text.into(),
            Message::Close(_) => return,
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => continue,
        };
        if let Some(bytes) = channels.on_client_message(&data)
            && sender.send(bytes).await.is_err()
        {
            // The backend connection is closed. Do not return, because `run` would then cancel `deliver` before the
            // client has been told.
            return std::future::pending().await;
        }
    }
}

/// Forwards the backend's output, and signals `accepted` once the backend has accepted all streams. Returns an error
/// message if reading fails or the connection ends without an exit status.
async fn deliver<B, S>(
    mut backend: ReadHalf<B>,
    client: &mut S,
    mut channels: Channels,
    accepted: oneshot::Sender<()>,
    pongs: mpsc::Sender<Bytes>,
) -> Option<String>
where
    B: AsyncRead,
    S: SinkExt<Message> + Unpin,
{
    let mut decoder = Decoder::default();
    let mut accepted = Some(accepted);
    while !channels.complete() {
        let frame = match decoder.next_frame() {
            Ok(Some(frame)) => frame,
            Ok(None) => {
                decoder.input.reserve(CHUNK);
                match backend.read_buf(&mut decoder.input).await {
                    Ok(0) => break,
                    Ok(_) => continue,
                    Err(error) => return Some(format!("error reading from the backend: {error}")),
                }
            }
            Err(error) => return Some(format!("error reading from the backend: {error}")),
        };
        match channels.on_backend_frame(frame) {
            Reply::ToClient(bytes) => {
                if client.send(Message::Binary(bytes)).await.is_err() {
                    return None;
                }
            }
            // If the queue is full, drop the reply to the ping. The queued data will show the backend that the
            // connection is alive.
            Reply::ToBackend(bytes) => drop(pongs.try_send(bytes)),
            Reply::Nothing => {}
        }
        if channels.all_accepted()
            && let Some(accepted) = accepted.take()
        {
            let _ = accepted.send(());
        }
    }
    if channels.status_received {
        return None;
    }
    Some("the backend closed the connection before the command had ended".to_owned())
}

/// Closes the WebSocket. An error message in `failure` is first sent to the client as a Status.
async fn close<S: SinkExt<Message> + Unpin>(client: &mut S, failure: Option<String>) {
    if let Some(error) = failure {
        let status = json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure", "code": 500,
            "reason": "InternalError", "message": format!("Internal error occurred: {error}")});
        let status = status.to_string();
        let _ = client.send(Message::Binary(message(channel::ERROR, status.as_bytes()))).await;
    }
    let _ = client.send(websocket::close_message()).await;
}

#[cfg(test)]
#[path = "translate_tests.rs"]
mod tests;
