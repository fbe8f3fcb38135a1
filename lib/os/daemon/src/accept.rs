//! The accept loops that all servers share, for TLS and for Unix sockets.
//!
//! Each connection gets its own task, which also performs the TLS handshake, so that a slow client cannot delay others.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use tokio::net::{UnixListener, UnixStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::backoff::Backoff;
use crate::fs::{remove_if_exists, with_path};
use crate::socket::{Listener, Socket};
use crate::{Shutdown, task};

/// A client's connection. Reads and writes fail once the client's certificate has expired.
pub type Connection = TlsStream<Socket>;

/// A client that has not finished its handshake in this time is disconnected, so that idle sockets cannot pile up.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Accepts connections until `shutdown`, and runs the handshake and `serve` in one task per connection.
///
/// `config` must verify the client certificates that it asks for. A client without a certificate stays subject to the
/// limits on unauthenticated connections ([`PreAuthLimits`](crate::socket::PreAuthLimits)) until `serve` lifts them.
pub async fn tls<S, F>(listener: impl Into<Listener>, config: Arc<rustls::ServerConfig>, shutdown: Shutdown, serve: S)
where
    S: Fn(Connection, SocketAddr) -> F + Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    tls_unverified(listener.into(), config, shutdown, move |mut stream, peer| {
        let (socket, session) = stream.get_mut();
        socket.is_peer_verified = true;
        // `chain_expiry` returns `Some` only if the client has sent a certificate. The handshake has verified that
        // certificate, so the client is authenticated. rustls does not validate the certificate again when a session is
        // resumed, so enforce the expiry here.
        if let Some(expiry) = chain_expiry(session.peer_certificates().unwrap_or_default()) {
            socket.expire_at(expiry);
            socket.pre_auth_limits().lift();
        }
        serve(stream, peer)
    })
    .await;
}

/// Like [`tls`], but does not treat the client's certificate as verified. `serve` has to verify it.
pub(crate) async fn tls_unverified<S, F>(
    listener: Listener,
    config: Arc<rustls::ServerConfig>,
    shutdown: Shutdown,
    serve: S,
) where
    S: Fn(Connection, SocketAddr) -> F + Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let acceptor = TlsAcceptor::from(config);
    loop {
        let (stream, peer) = tokio::select! {
            () = shutdown.wait() => return,
            accepted = listener.accept() => accepted,
        };
        let acceptor = acceptor.clone();
        let serve = serve.clone();
        tokio::spawn(task::isolated(async move {
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
                Ok(Ok(stream)) => serve(stream, peer).await,
                // rustls reports TLS errors as `InvalidData`. Any other error kind means that the connection was lost.
                Ok(Err(error)) if error.kind() != std::io::ErrorKind::InvalidData => {
                    tracing::debug!(%peer, %error, "TLS handshake broken off");
                }
                Ok(Err(error)) => {
                    let error =
                        pki::VerifyError::find_in(&error).map_or_else(|| error.to_string(), ToString::to_string);
                    tracing::warn!(%peer, %error, "TLS handshake refused");
                }
                Err(_) => tracing::debug!(%peer, "TLS handshake timed out"),
            }
        }));
    }
}

/// Binds a Unix socket that only this user can connect to, and returns an endless loop that runs `serve` for each
/// connection. A socket file left by an earlier run is replaced.
///
/// # Errors
/// The socket cannot be created.
pub fn unix<S, F>(path: &Path, serve: S) -> std::io::Result<impl Future<Output = ()> + use<S, F>>
where
    S: Fn(UnixStream) -> F,
    F: Future<Output = ()> + Send + 'static,
{
    remove_if_exists(path)?;
    let listener = UnixListener::bind(path).map_err(with_path(path))?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600)).map_err(with_path(path))?;
    Ok(async move {
        let mut backoff = Backoff::default();
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    backoff.reset();
                    tokio::spawn(task::isolated(serve(stream)));
                }
                // The process is probably out of file descriptors. Wait for connections to end instead of spinning.
                Err(error) => {
                    tracing::warn!(%error, "failed to accept");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    })
}

/// The client's end-entity certificate in DER, if the handshake has verified one.
pub fn peer_certificate(stream: &Connection) -> Option<Vec<u8>> {
    peer_chain(stream).first().map(|leaf| leaf.to_vec())
}

/// Returns the client's certificate chain, leaf first. The result is empty unless the handshake has verified the chain.
pub fn peer_chain(stream: &Connection) -> Vec<CertificateDer<'static>> {
    let (socket, session) = stream.get_ref();
    if !socket.is_peer_verified {
        return Vec::new();
    }
    session.peer_certificates().unwrap_or_default().to_vec()
}

/// Returns the earliest expiry of the certificates in a chain, as Unix time in seconds.
fn chain_expiry(chain: &[CertificateDer<'_>]) -> Option<i64> {
    // An unreadable certificate counts as expired.
    chain.iter().map(|der| pki::CertInfo::from_der(der).map_or(0, |info| info.not_after)).min()
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};
    use std::time::Instant;

    use pki::{Ca, Issued, Requested, Usage, Uses};
    use rustls::{ClientConfig, HandshakeKind};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::client;

    use super::*;
    use crate::tls::{ClientAuth, client_config, client_tls, server_config};

    /// Writes a certificate and its key to two files, and returns their paths in this order.
    fn write(dir: &Path, name: &str, issued: &Issued) -> [PathBuf; 2] {
        let files = ["crt", "key"].map(|end| dir.join(format!("{name}.{end}")));
        for (file, text) in files.iter().zip([&issued.cert_pem, &issued.key_pem]) {
            std::fs::write(file, text).unwrap();
        }
        files
    }

    /// Issues a client certificate that expires after `seconds`.
    fn short_lived(ca: &Ca, seconds: i64) -> Issued {
        let key = pki::KeyPair::generate().unwrap();
        let requested = Requested::from_pem(&pki::csr(&key, "jane").unwrap()).unwrap();
        let uses = Uses { digital_signature: true, client_auth: true, ..Uses::default() };
        let cert_pem = ca.grant(&requested, uses, pki::now() + seconds).unwrap();
        Issued { cert_pem, key_pem: key.private_pem().to_owned() }
    }

    async fn connect(address: SocketAddr, tls: &Arc<ClientConfig>) -> client::TlsStream<TcpStream> {
        let connector = tokio_rustls::TlsConnector::from(Arc::clone(tls));
        let stream = TcpStream::connect(address).await.unwrap();
        connector.connect("127.0.0.1".try_into().unwrap(), stream).await.unwrap()
    }

    #[tokio::test]
    async fn client_and_server_reload_their_certificate_only_once_the_key_matches() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Ca::generate("ca").unwrap();
        let authority = dir.path().join("ca.crt");
        std::fs::write(&authority, ca.cert_pem()).unwrap();
        let [first, second] = ["a", "b"].map(|name| {
            let common_name = name.to_owned();
            let ips = vec!["127.0.0.1".parse().unwrap()];
            let usage = Usage::Both;
            ca.issue(pki::IssueRequest { common_name, ips, usage, valid_for_days: 1, ..Default::default() }).unwrap()
        });
        let [cert, key] = write(dir.path(), "own", &first);
        let config = server_config(&cert, &key, Some(&authority), ClientAuth::Required, &[]).unwrap();
        let client = client_tls(&authority, Some((&cert, &key)), &[]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_running, shutdown) = Shutdown::pair();
        // A certificate's name is `a` or `b`. The server replies with the name in the client's certificate.
        let name = |der: &[u8]| pki::peer_identity(der).unwrap().common_name.as_bytes()[0];
        tokio::spawn(tls(listener, config, shutdown, move |mut stream, _| async move {
            let of_client = name(&peer_certificate(&stream).unwrap());
            stream.write_u8(of_client).await.unwrap();
            stream.shutdown().await.unwrap();
        }));
        // Both sides use the same files. After only the certificate is replaced, they must still use the pair `a`. Once
        // the key is replaced too, they use the pair `b`.
        for (file, text, expected) in [(&cert, &second.cert_pem, b'a'), (&key, &second.key_pem, b'b')] {
            let temporary = file.with_extension("new");
            std::fs::write(&temporary, text).unwrap();
            std::fs::rename(temporary, file).unwrap();
            let mut stream = connect(address, &client.current()).await;
            let of_server = name(&stream.get_ref().1.peer_certificates().unwrap()[0]);
            assert_eq!((of_server, stream.read_u8().await.unwrap()), (expected, expected));
        }
        // The client has reloaded its files exactly once.
        assert_eq!(client.generation(), 1);
    }

    #[tokio::test]
    async fn connections_end_when_the_client_certificate_expires() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Ca::generate("ca").unwrap();
        let authority = dir.path().join("ca.crt");
        std::fs::write(&authority, ca.cert_pem()).unwrap();
        let own = pki::IssueRequest {
            ips: vec!["127.0.0.1".parse().unwrap()],
            usage: Usage::Server,
            valid_for_days: 1,
            ..Default::default()
        };
        let [cert, key] = write(dir.path(), "server", &ca.issue(own).unwrap());
        let config = server_config(&cert, &key, Some(&authority), ClientAuth::Required, &[]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_running, shutdown) = Shutdown::pair();
        tokio::spawn(tls(listener, config, shutdown, |stream, _| async move {
            let (mut from, mut to) = tokio::io::split(stream);
            let _ = tokio::io::copy(&mut from, &mut to).await;
        }));

        // The server echoes. The client's certificate is valid for six seconds.
        let begun = Instant::now();
        let [cert, key] = write(dir.path(), "client", &short_lived(&ca, 6));
        let tls = client_config(&authority, Some((&cert, &key))).unwrap();
        let mut client = connect(address, &tls).await;
        client.write_all(b"a").await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'a');
        assert!(client.read_u8().await.is_err(), "an idle connection must end when the certificate expires");
        let lasted = begun.elapsed().as_secs_f64();
        // The bounds are wide, because the expiry is in whole seconds and the host may be slow.
        assert!((4.5..9.0).contains(&lasted), "{lasted} s");

        // A resumed session skips the verification of the certificate, but must be cut off as well.
        let mut again = connect(address, &tls).await;
        assert_eq!(again.get_ref().1.handshake_kind(), Some(HandshakeKind::Resumed));
        let _ = again.write_all(b"a").await;
        assert!(again.read_u8().await.is_err(), "a session resumed after the expiry must be closed");
    }
}
