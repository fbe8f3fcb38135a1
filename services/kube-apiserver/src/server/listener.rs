//! The TLS listener: HTTP/1.1 with upgrades and HTTP/2 on one port, drained on shutdown.

use super::activity::{Activity, TrackedBody};
use super::handler;
use super::long_running::{Bearer, LongRunning};
use super::timeouts::TimeoutStream;
use crate::authn::{Peer, front_proxy, x509};
use crate::config::{Config, FrontProxy};
use crate::state::Shared;
use crate::transport::body::Request;
use daemon::accept::Connection;
use daemon::socket::AbortHandle;
use daemon::tls::{self, TlsError};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::CertificateDer;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Notify;

/// Informers hold one stream each; Go clients open a second connection beyond this.
const MAX_STREAMS: u32 = 1000;
/// Go's limit for all headers of a request; impersonation can need many.
const MAX_HEADER_BYTES: u32 = 1 << 20;
/// Time for connections to drain on shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Distinguishes clients from front proxies, which share the listener, by their certificate's CA.
pub struct PeerVerifier {
    /// Verifiers for clients and for front proxies. `None` without a proxy CA: the TLS handshake is then sufficient.
    verifiers: Option<[Arc<dyn ClientCertVerifier>; 2]>,
    config: FrontProxy,
}

impl PeerVerifier {
    pub fn new(config: &Config) -> Result<Self, TlsError> {
        let proxies = config.front_proxy.requestheader_client_ca_file.as_deref();
        let verifiers = match proxies {
            Some(ca) => Some([tls::client_verifier(&config.client_ca_file)?, tls::client_verifier(ca)?]),
            None => None,
        };
        Ok(Self { verifiers, config: config.front_proxy.clone() })
    }

    fn identify(&self, address: SocketAddr, chain: &[CertificateDer<'_>]) -> Peer {
        let leaf = chain.first().map(AsRef::<[u8]>::as_ref);
        let user = || leaf.and_then(x509::user).map(Arc::new);
        let Some([clients, proxies]) = &self.verifiers else {
            return Peer { address, user: user(), is_front_proxy: false };
        };
        let name = leaf.and_then(|der| pki::peer_identity(der).ok()).map(|i| i.common_name);
        let allowed = name.is_some_and(|n| front_proxy::is_allowed(&self.config, &n));
        Peer {
            address,
            user: user().filter(|_| tls::is_good(clients.as_ref(), chain)),
            is_front_proxy: allowed && tls::is_good(proxies.as_ref(), chain),
        }
    }
}

/// Serves until shutdown, then waits for connections to drain.
pub async fn serve(
    state: Shared,
    peers: Arc<PeerVerifier>,
    long_running: Arc<LongRunning>,
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
) {
    let closing = state.closing.clone();
    let tracker = tokio_util::task::TaskTracker::new();
    let connections = tracker.clone();
    daemon::accept::tls(listener, tls, closing, move |stream, address| {
        let (state, connections) = (state.clone(), connections.clone());
        connections.track_future(connection(state, peers.clone(), long_running.clone(), stream, address))
    })
    .await;
    tracker.close();
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, tracker.wait()).await;
}

async fn connection(
    state: Shared,
    peers: Arc<PeerVerifier>,
    long_running: Arc<LongRunning>,
    stream: Connection,
    address: SocketAddr,
) {
    // A socket that is bound to `::` shows IPv4 clients as mapped addresses.
    let address = SocketAddr::new(address.ip().to_canonical(), address.port());
    let peer = peers.identify(address, &daemon::accept::peer_chain(&stream));
    let closing = state.closing.clone();
    let abort = stream.get_ref().0.abort_handle();
    let activity = Activity::opened();
    let stream = TimeoutStream::new(stream, activity.clone());
    let requests = activity.clone();
    let refused = Arc::new(Notify::new());
    let retired = refused.clone();
    let service = service_fn(move |request: Request| {
        let (state, peer, activity, abort) = (state.clone(), peer.clone(), requests.clone(), abort.clone());
        let (long_running, refused) = (long_running.clone(), refused.clone());
        let running = activity.begin(request.version());
        async move {
            let mut response = handler::handle(state.clone(), peer, request).await;
            // Only with a new connection can the client's retry reach another server.
            if matches!(response.status().as_u16(), 429 | 503) && state.storage.is_cut_off() {
                refused.notify_one();
            }
            let upgraded = response.status() == http::StatusCode::SWITCHING_PROTOCOLS;
            if upgraded {
                activity.upgrade();
            }
            let bearer = response.extensions_mut().remove::<Bearer>();
            let abort = bearer.and_then(|Bearer(token)| {
                // An upgraded stream has the connection to itself.
                let abort = if upgraded { abort } else { AbortHandle::default() };
                long_running.register(token, &abort);
                (!upgraded).then_some(abort)
            });
            Ok::<_, Infallible>(response.map(|body| TrackedBody::new(body, running, abort)))
        }
    });
    let builder = protocols();
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let over = async {
        tokio::select! { () = closing.wait() => {}, () = activity.idle() => {}, () = retired.notified() => {} }
    };
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = over => {
            // HTTP/2 GOAWAY, or close after the current response.
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(peer = %address, %error, "connection ended");
    }
}

fn protocols() -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .max_buf_size(MAX_HEADER_BYTES as usize)
        // Enforced by `TimeoutStream` instead: hyper's timeout includes idle time between requests.
        .header_read_timeout(None);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_stream_window_size(256 * 1024)
        .initial_connection_window_size(4 * 1024 * 1024)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(15));
    builder
}
