//! The first stage of every client connection: detects whether it carries HTTP/1.1, HTTP/2 or TLS, and hands it to the
//! matching server. The server name (SNI) decides whether TLS is terminated here or passed through to a backend.
//!
//! `watchdog.guard(future)` returns `None` if the connection times out first. The connection is then just closed.
//! `account.charge(bytes)` counts memory against the connection until the returned guard is dropped.

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use rustls::server::{Accepted, Acceptor};
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::server::StartHandshake;

use super::accounting;
use super::socket::{Socket, Stream};
use super::state::{Client, Purpose};
use super::watchdog::Phase;
use super::{backend, forward, serve1, serve2};
use crate::model::{Mode, Route};

/// The start of the HTTP/2 connection preface, which identifies HTTP/2 without TLS.
const PREFACE: &[u8] = b"PRI * HTTP/2.0";
/// The maximum size of a TLS ClientHello in bytes.
const MAX_HELLO_BYTES: usize = 64 << 10;

/// Serves a connection until it ends.
pub async fn serve(stream: TcpStream, client: Client) {
    let _charge = client.account.charge(accounting::CONNECTION);
    if client.bound.purpose == Purpose::Presence {
        serve_presence(stream, &client).await;
    } else if client.bound.port().is_tls {
        Box::pin(serve_tls(stream, client)).await;
    } else {
        serve_plaintext(stream, client).await;
    }
}

/// Serves the presence port, by which the elected leader of the gateways learns that this node can take traffic. Sends
/// one byte and holds the connection until the port is drained. Because anybody can connect to this port, the
/// connection is subject to a timeout. The leader reconnects after that timeout.
async fn serve_presence(mut stream: TcpStream, client: &Client) {
    client.watchdog.enter(Phase::Busy);
    // The read only waits for the peer to close the connection or to send a byte.
    let mut holding = pin!(async {
        stream.write_u8(b'\n').await?;
        stream.read_u8().await
    });
    let until_drained_or_closed =
        poll_fn(|cx| if client.bound.is_draining() { Poll::Ready(()) } else { holding.as_mut().poll(cx).map(drop) });
    client.watchdog.guard(until_drained_or_closed).await;
}

async fn serve_plaintext(mut stream: TcpStream, client: Client) {
    let mut start = Vec::with_capacity(1024);
    // Read until the bytes either contain the whole preface or differ from it.
    while start.len() < PREFACE.len() && PREFACE.starts_with(&start) {
        let Some(Ok(1..)) = client.watchdog.guard(stream.read_buf(&mut start)).await else { return };
    }
    let is_http2 = start.starts_with(PREFACE);
    serve_http(Box::new(stream), start.into(), client, is_http2).await;
}

/// Serves HTTP. `unread` holds the bytes that were already read from `stream` to detect the protocol.
async fn serve_http(stream: Box<dyn Stream>, unread: Bytes, client: Client, is_http2: bool) {
    // The socket reports traffic to the watchdog, except with HTTP/2, whose pings must not count as progress.
    let watchdog = if is_http2 { None } else { Some(Rc::clone(&client.watchdog)) };
    let socket = Socket::new(stream, unread, watchdog, client.account.charge(0));
    if is_http2 {
        Box::pin(serve2::serve(socket, Rc::new(client))).await;
    } else {
        serve1::serve(socket, &client).await;
    }
}

/// Serves TLS according to the listener's [`Mode`]: `Http` decrypts and serves HTTP, `Terminate` decrypts and tunnels
/// the plaintext to a backend, and `Passthrough` tunnels the encrypted bytes.
///
/// If no listener matches the server name, the connection is closed without a TLS alert, as Gateway API's
/// conformance tests require.
///
/// The handshake's buffers and certificates are charged to the connection's memory account.
async fn serve_tls(mut stream: TcpStream, mut client: Client) {
    let mut charge = client.account.charge(0);
    let reading = read_client_hello(&mut stream, |bytes| charge.set(bytes));
    let Some(Some((accepted, hello))) = client.watchdog.guard(reading).await else { return };
    let name = accepted.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
    let port = client.bound.port();
    let Some(listener) = port.listeners.matching(&name).next() else { return };
    let mode = listener.mode;
    let route = if mode == Mode::Http { None } else { listener.routes.matching(&name).flatten().next().cloned() };
    let certificate = listener.certificate(&name, accepted.client_hello().signature_schemes());
    let key = certificate.map(|certificate| Arc::clone(&certificate.key));
    // A slow connection must not keep an old routing table alive.
    drop(port);
    let backend = match mode {
        Mode::Http => None,
        Mode::Terminate | Mode::Passthrough => {
            let Some(route) = route else { return };
            let Some(backend) = connect(route).await else { return };
            Some(backend)
        }
    };
    let (stream, unread, is_http2): (Box<dyn Stream>, _, _) = if mode == Mode::Passthrough {
        (Box::new(stream), hello.into(), false)
    } else {
        let Some(key) = key else { return };
        charge.add(key.cert.iter().map(|certificate| certificate.len()).sum());
        let mut config = client.shared.tls.clone();
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
        if mode == Mode::Http {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        }
        let handshake = StartHandshake::from_parts(accepted, stream).into_stream(Arc::new(config));
        let Some(Ok(stream)) = client.watchdog.guard(handshake).await else { return };
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        (Box::new(stream), Bytes::new(), is_http2)
    };
    client.server_name = Some(name).filter(|name| !name.is_empty());
    match backend {
        Some(backend) => {
            Socket::new(stream, unread, Some(Rc::clone(&client.watchdog)), client.account.charge(0))
                .tunnel(backend, &client.watchdog)
                .await;
        }
        None => serve_http(stream, unread, client, is_http2).await,
    }
}

/// Reads a TLS ClientHello, and also returns its raw bytes. `charge` is called with the estimated memory use after each
/// read.
async fn read_client_hello(
    mut stream: impl AsyncRead + Unpin,
    mut charge: impl FnMut(usize),
) -> Option<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::with_capacity(4096);
    while bytes.len() < MAX_HELLO_BYTES {
        let known = bytes.len();
        let Ok(1..) = stream.read_buf(&mut bytes).await else { return None };
        // The estimate covers this buffer, the acceptor's copy of it, and the parsed message.
        charge(bytes.len() * 3);
        let mut new = &bytes[known..];
        while !new.is_empty() {
            let Ok(1..) = acceptor.read_tls(&mut new) else { return None };
        }
        if let Some(accepted) = acceptor.accept().ok()? {
            return Some((accepted, bytes));
        }
    }
    None
}

/// Connects to a backend of a TLSRoute.
async fn connect(route: Arc<Route>) -> Option<backend::Connection> {
    let upstream = route.rule.backend(forward::random_below)?.upstream.as_ref()?;
    for address in backend::candidates(upstream, None) {
        if let Ok(connection) = backend::Connection::open(&address.into(), route.rule.transport.connect_timeout).await {
            return Some(connection);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_client_hello() {
        let seed: [&[u8]; 6] = [
            // The headers of the record and of the handshake, the version and the random.
            b"\x16\x03\x01\x00\x4f\x01\x00\x00\x4b\x03\x03",
            &[7; 32],
            // No session, one cipher suite and no compression; then SNI, signature algorithms and ALPN.
            b"\x00\x00\x02\xc0\x2b\x01\x00\x00\x20",
            b"\x00\x00\x00\x0b\x00\x09\x00\x00\x06a.test",
            b"\x00\x0d\x00\x04\x00\x02\x04\x03",
            b"\x00\x10\x00\x05\x00\x03\x02h2",
        ];
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        // The closure returns true if the input was parsed and names a server, which the unchanged seed must do.
        fuzzing::check(5000, &[seed.concat()], |input| {
            let (first, second) = input.split_at(input.len() / 2);
            let Some((accepted, bytes)) = runtime.block_on(read_client_hello(first.chain(second), drop)) else {
                return false;
            };
            assert!(input.starts_with(&bytes), "a passthrough backend gets the bytes as they came");
            accepted.client_hello().server_name().is_some()
        });
    }
}
