//! Tests the translation of exec and attach sessions between a WebSocket client and a SPDY backend.
//!
//! The first byte of a WebSocket message is its *channel*: 0 is stdin, 1 stdout, 2 stderr, 3 error and 4 resize. A SPDY
//! frame names a *stream* instead, and its flag `fin` ends that stream. "Error" carries the command's final status.

use super::*;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::Role;

/// A session whose SPDY streams are 1 (error), 3 (stdin), 5 (stdout) and 7 (stderr).
const SHELL: StreamOptions = StreamOptions { stdin: true, stdout: true, stderr: true, tty: false };

const FIN: bool = true;
const NO_FIN: bool = false;

fn data(stream: u32, fin: bool, text: &'static str) -> Frame {
    Frame::Data { stream, fin, data: Bytes::from_static(text.as_bytes()) }
}

#[test]
fn only_requested_streams_are_opened() {
    let kinds = |streams| Channels::new(streams).all.iter().map(|c| (c.stream, c.kind)).collect::<Vec<_>>();
    assert_eq!(kinds(SHELL), [(1, "error"), (3, "stdin"), (5, "stdout"), (7, "stderr")]);
    let terminal = StreamOptions { tty: true, ..SHELL };
    assert_eq!(kinds(terminal), [(1, "error"), (3, "stdin"), (5, "stdout"), (7, "resize")]);
    assert_eq!(kinds(StreamOptions::default()), [(1, "error")]);
}

#[test]
fn messages_become_frames() {
    let terminal = Channels::new(StreamOptions { tty: true, ..SHELL });
    // Each row has a client message and the SPDY frame that it becomes, if any. With a terminal, stdin is stream 3 and
    // resize is stream 7. A first byte of 0xff closes the channel that the second byte names.
    let table: [(&[u8], Option<Bytes>); 8] = [
        (b"\x00abc", Some(Encoder::data(3, b"abc", NO_FIN))),
        (b"\x04{\"Width\":80}", Some(Encoder::data(7, b"{\"Width\":80}", NO_FIN))),
        (b"\xff\x00", Some(Encoder::data(3, b"", FIN))),
        // The client cannot close stdout.
        (b"\xff\x01", None),
        // Messages without data, and messages on a channel that the client cannot write to, are ignored.
        (b"\x00", None),
        (b"", None),
        (b"\x01output is not the client's", None),
        (b"\x09unknown", None),
    ];
    for (message, want) in table {
        assert_eq!(terminal.on_client_message(message), want, "{message:?}");
    }
    let without_stdin = Channels::new(StreamOptions { stdout: true, ..StreamOptions::default() });
    assert_eq!(without_stdin.on_client_message(b"\x00abc"), None, "stdin was not requested");
}

#[test]
fn frames_become_messages_until_result_and_output_have_ended() {
    let mut channels = Channels::new(SHELL);
    for stream in [1, 3, 5, 7] {
        assert!(!channels.all_accepted());
        channels.on_backend_frame(Frame::SynReply { stream, headers: Vec::new() });
    }
    assert!(channels.all_accepted());
    assert_eq!(channels.on_backend_frame(data(5, NO_FIN, "out")), Reply::ToClient(Bytes::from_static(b"\x01out")));
    assert_eq!(channels.on_backend_frame(data(7, FIN, "")), Reply::Nothing);
    assert_eq!(channels.on_backend_frame(Frame::Ping(2)), Reply::ToBackend(Encoder::ping(2)));
    assert_eq!(channels.on_backend_frame(data(9, NO_FIN, "unknown stream")), Reply::Nothing);
    assert!(!channels.status_received);
    channels.on_backend_frame(data(1, FIN, "{}"));
    assert!(channels.status_received && !channels.complete());
    // A reset ends stdout, the last open stream. The status 5 is SPDY's CANCEL.
    channels.on_backend_frame(Frame::Reset { stream: 5, status: 5 });
    assert!(channels.complete());
}

/// Both ends of a translation: a client's socket and the backend's side of the SPDY connection.
async fn pair(streams: StreamOptions) -> (WebSocketStream<tokio::io::DuplexStream>, tokio::io::DuplexStream) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let (backend_near, backend_far) = tokio::io::duplex(1 << 16);
    let server = WebSocketStream::from_raw_socket(near, Role::Server, None).await;
    tokio::spawn(run(server, backend_near, streams));
    (WebSocketStream::from_raw_socket(far, Role::Client, None).await, backend_far)
}

/// Reads the next SPDY frame that the backend receives.
async fn next_frame(backend: &mut tokio::io::DuplexStream, decoder: &mut Decoder) -> Frame {
    loop {
        if let Some(frame) = decoder.next_frame().expect("SPDY") {
            return frame;
        }
        assert!(backend.read_buf(&mut decoder.input).await.expect("read") > 0, "the connection ended");
    }
}

#[tokio::test]
async fn exec_closes_stdin_and_reports_exit_code() {
    let (mut client, mut backend) = pair(SHELL).await;
    let mut decoder = Decoder::default();
    let mut encoder = Encoder::default();
    client.send(Message::Binary(Bytes::from_static(b"\x00early"))).await.expect("send");
    for want in [1, 3, 5, 7] {
        let Frame::SynStream { stream, headers } = next_frame(&mut backend, &mut decoder).await else {
            panic!("expected a SYN_STREAM frame")
        };
        assert_eq!((stream, headers[0].0.as_str()), (want, "streamtype"));
    }
    for stream in [1, 3, 5, 7] {
        backend.write_all(&encoder.accept(stream)).await.expect("write");
    }
    assert_eq!(
        next_frame(&mut backend, &mut decoder).await,
        data(3, NO_FIN, "early"),
        "early input must be delivered once the streams are accepted"
    );
    client.send(Message::Binary(Bytes::from_static(b"\xff\x00"))).await.expect("send");
    assert_eq!(next_frame(&mut backend, &mut decoder).await, data(3, FIN, ""));
    // The backend ends stdout and stderr, and sends the final status.
    for bytes in [Encoder::data(5, b"hello", FIN), Encoder::data(7, b"", FIN), Encoder::data(1, b"{}", FIN)] {
        backend.write_all(&bytes).await.expect("write");
    }
    let mut received = Vec::new();
    while let Some(Ok(message)) = client.next().await {
        received.push(message);
    }
    let binary = |b: &'static [u8]| Message::Binary(Bytes::from_static(b));
    assert_eq!(received, [binary(b"\x01hello"), binary(b"\x03{}"), websocket::close_message()]);
}

#[tokio::test]
async fn backend_disconnect_is_an_error() {
    let (mut client, backend) = pair(SHELL).await;
    drop(backend);
    let Some(Ok(Message::Binary(received))) = client.next().await else {
        panic!("the client received no error status")
    };
    assert_eq!(received[0], channel::ERROR);
    assert!(String::from_utf8_lossy(&received).contains("InternalError"));
}

#[tokio::test]
async fn client_disconnect_closes_backend_connection() {
    let (client, mut backend) = pair(SHELL).await;
    let mut decoder = Decoder::default();
    let mut encoder = Encoder::default();
    for stream in [1, 3, 5, 7] {
        next_frame(&mut backend, &mut decoder).await;
        backend.write_all(&encoder.accept(stream)).await.expect("write");
    }
    drop(client);
    let mut rest = Vec::new();
    backend.read_to_end(&mut rest).await.expect("the connection ends");
}
