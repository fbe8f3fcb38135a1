//! The TCP or TLS stream to a backend endpoint.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::model::BackendTls;
use crate::proxy::socket::Stream;

/// An endpoint with its protocol and TLS settings. Only requests with an equal `Peer` may share a connection.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    pub address: SocketAddr,
    pub is_http2: bool,
    pub tls: Option<Arc<BackendTls>>,
}

impl From<SocketAddr> for Peer {
    fn from(address: SocketAddr) -> Peer {
        Peer { address, is_http2: false, tls: None }
    }
}

pub enum MaybeTlsStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl MaybeTlsStream {
    /// Performs the handshake that a peer needs, if any.
    pub async fn new(stream: TcpStream, peer: &Peer) -> Option<MaybeTlsStream> {
        let Some(tls) = &peer.tls else { return Some(MaybeTlsStream::Plain(stream)) };
        let name = match &tls.name {
            Some(name) => ServerName::try_from(name.clone()).ok()?,
            None => peer.address.ip().into(),
        };
        let mut config = config(tls);
        if peer.is_http2 {
            config.alpn_protocols.push(b"h2".to_vec());
        }
        let handshake = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, stream));
        Some(MaybeTlsStream::Tls(Box::new(handshake.await.ok()?)))
    }

    pub fn tcp(&self) -> &TcpStream {
        match self {
            MaybeTlsStream::Plain(stream) => stream,
            MaybeTlsStream::Tls(stream) => stream.get_ref().0,
        }
    }

    /// True if the peer has neither closed nor sent anything.
    ///
    /// If the peer has sent data, this check may consume one byte, so the stream must then be discarded.
    pub fn is_idle(&self) -> bool {
        // rustls stops wanting to read when it holds unread data or has seen the peer's close.
        let has_tls_input = matches!(self, MaybeTlsStream::Tls(stream) if !stream.get_ref().1.wants_read());
        !has_tls_input && self.tcp().try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    fn stream(&mut self) -> Pin<&mut dyn Stream> {
        match self {
            MaybeTlsStream::Plain(stream) => Pin::new(stream),
            MaybeTlsStream::Tls(stream) => Pin::new(stream),
        }
    }
}

/// Builds the TLS configuration. Without `credentials`, the backend's certificate is not verified.
fn config(tls: &BackendTls) -> ClientConfig {
    let mut config = tls.credentials.as_ref().map_or_else(pki::unverified_client, |parsed| parsed.config.clone());
    config.enable_sni = tls.sends_name;
    config.resumption = rustls::client::Resumption::disabled();
    config
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.stream().poll_read(cx, buffer) {
            // Many servers close the connection without a TLS `close_notify`. Treat that as a normal end of the stream.
            Poll::Ready(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            polled => polled,
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.stream().poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}
