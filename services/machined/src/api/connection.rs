//! A TLS connection that exposes the peer's identity to RPC handlers.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use daemon::socket::PreAuthLimits;
use pki::CertInfo;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::transport::server::Connected;

/// Enables TCP keep-alive on the listener's connections. Otherwise, an idle stream would stay open forever after its
/// client has vanished.
pub(super) fn keep_alive(listener: &TcpListener) {
    let probes = TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10));
    if let Err(error) = SockRef::from(listener).set_tcp_keepalive(&probes) {
        tracing::warn!("machine API: TCP keep-alive: {error}");
    }
}

#[derive(Debug, Clone)]
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    /// The subject of the verified client certificate, if one was presented.
    pub(super) identity: Option<CertInfo>,
    /// The time at which the TLS handshake was completed.
    pub(super) since: std::time::Instant,
    /// The limits, such as a timeout, that apply until the client is authenticated.
    pub(super) pre_auth_limits: PreAuthLimits,
    connected: watch::Receiver<()>,
}

impl Peer {
    pub(super) async fn disconnected(mut self) {
        // Nothing is ever sent, so this ends when the connection drops the sender.
        let _ = self.connected.changed().await;
    }
}

pub(super) struct Connection {
    stream: daemon::accept::Connection,
    peer: Peer,
    _connected: watch::Sender<()>,
}

impl Connection {
    pub(super) fn new(stream: daemon::accept::Connection, mut address: SocketAddr) -> Self {
        // A dual-stack socket reports an IPv4 peer as an IPv4-mapped IPv6 address. Convert it back.
        address.set_ip(address.ip().to_canonical());
        let identity = daemon::accept::peer_certificate(&stream).and_then(|der| CertInfo::from_der(&der).ok());
        let pre_auth_limits = stream.get_ref().0.pre_auth_limits();
        let (sender, connected) = watch::channel(());
        Self {
            stream,
            peer: Peer { address, identity, pre_auth_limits, since: std::time::Instant::now(), connected },
            _connected: sender,
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
