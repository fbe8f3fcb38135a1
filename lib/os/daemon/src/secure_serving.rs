//! The HTTPS port of a Kubernetes component, like `SecureServingInfo` in `k8s.io/apiserver`.
//!
//! A client certificate is only one of several possible credentials on such a port, so an invalid certificate does not
//! fail the handshake. The server verifies the certificate afterwards. If the certificate is invalid, a request can
//! still authenticate with a token, and otherwise gets the status 401.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use pki::{Purpose, Roots, VerifyError};
use rustls::server::ResolvesServerCert;

use crate::Shutdown;
use crate::accept::{self, Connection};
use crate::reloading::Reloading;
use crate::socket::Listener;
use crate::tls::{self, ServerOptions, TlsError};

/// The result of verifying a client's certificate against one CA file. An invalid certificate is not stored, so callers
/// cannot use it by mistake.
#[derive(Clone, Debug)]
pub enum ClientCertificate {
    /// The client sent no certificate, or there is no CA file.
    Absent,
    /// The client's own certificate in DER. The connection ends when it expires.
    Verified(Arc<[u8]>),
    Invalid(VerifyError),
}

impl ClientCertificate {
    #[must_use]
    pub fn verified(&self) -> Option<&[u8]> {
        if let Self::Verified(der) = self { Some(der) } else { None }
    }

    /// Returns the subject of a valid certificate, if it names a user.
    #[must_use]
    pub fn identity(&self) -> Option<pki::PeerIdentity> {
        pki::peer_identity(self.verified()?).ok().filter(|identity| !identity.common_name.is_empty())
    }

    #[must_use]
    pub fn verify_error(&self) -> Option<&VerifyError> {
        if let Self::Invalid(reason) = self { Some(reason) } else { None }
    }
}

/// A TLS server for HTTP/2 and HTTP/1.1 that verifies each client against `N` CA files, and reloads the files when
/// they change. The API server has two CA files: one for users and one for front proxies.
pub struct SecureServing<const N: usize> {
    /// Accepts any client certificate, so it must never be used without [`verify_client`].
    config: Arc<rustls::ServerConfig>,
    client_cas: [Option<Reloading<Roots>>; N],
}

impl<const N: usize> SecureServing<N> {
    /// Prepares a server without listening.
    ///
    /// # Errors
    /// A CA file is unreadable or holds no certificate.
    pub fn new(
        certificate: Arc<dyn ResolvesServerCert>,
        client_ca_files: [Option<&Path>; N],
        options: &ServerOptions,
    ) -> Result<Self, TlsError> {
        let mut client_cas = [const { None }; N];
        for (roots, file) in client_cas.iter_mut().zip(client_ca_files) {
            let Some(file) = file else { continue };
            let path = file.to_owned();
            *roots = Some(Reloading::new(&[file], move || tls::roots(&path))?);
        }
        // The handshake advertises the CAs that were loaded at startup, even after a reload. An outdated list is
        // tolerable, because the list is only a hint that helps a client choose its certificate.
        let initial_cas: Vec<Roots> = client_cas.iter().flatten().map(Reloading::current).collect();
        let verifier = pki::possession_verifier(&initial_cas);
        let mut config = options.builder()?.with_client_cert_verifier(verifier).with_cert_resolver(certificate);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self { config: Arc::new(config), client_cas })
    }

    /// Accepts connections until `shutdown`, and runs `serve` in one task per connection. `serve` receives the result
    /// of verifying the client against each CA file.
    ///
    /// A client without a valid certificate stays subject to its [`PreAuthLimits`](crate::socket::PreAuthLimits), the
    /// limits for unauthenticated connections, until `serve` lifts them.
    pub async fn accept<S, F>(self, listener: impl Into<Listener>, shutdown: Shutdown, serve: S)
    where
        S: Fn(Connection, SocketAddr, [ClientCertificate; N]) -> F + Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let Self { config, client_cas } = self;
        accept::tls_unverified(listener.into(), config, shutdown, move |mut stream, peer| {
            let roots = client_cas.each_ref().map(|file| file.as_ref().map(Reloading::current));
            let certificates = roots.map(|roots| verify_client(roots.as_ref(), &mut stream));
            if certificates.iter().any(|certificate| certificate.verified().is_some()) {
                stream.get_ref().0.pre_auth_limits().lift();
            } else {
                // There is one result for each CA file. Every file that lacks the certificate's issuer yields "unknown
                // authority", so prefer to log a different error if there is one.
                let errors = || certificates.iter().filter_map(ClientCertificate::verify_error);
                let informative = errors().find(|error| **error != VerifyError::UnknownAuthority);
                if let Some(reason) = informative.or_else(|| errors().next()) {
                    tracing::warn!(%peer, %reason, "client certificate refused");
                }
            }
            serve(stream, peer, certificates)
        })
        .await;
    }
}

/// Verifies the client's chain, also for a resumed session. The connection is set to fail when the result would change:
/// when a valid certificate expires, or when a certificate that is not yet valid becomes valid.
fn verify_client(roots: Option<&Roots>, stream: &mut Connection) -> ClientCertificate {
    let (socket, session) = stream.get_mut();
    let Some(roots) = roots else { return ClientCertificate::Absent };
    let Some(chain @ [leaf, ..]) = session.peer_certificates() else { return ClientCertificate::Absent };
    match roots.verify(chain, Purpose::Client, pki::now()) {
        Ok(expiry) => {
            socket.expire_at(expiry);
            ClientCertificate::Verified(Arc::from(&**leaf))
        }
        Err(error) => {
            if let VerifyError::NotYetValid { from, .. } = error {
                socket.expire_at(from);
            }
            ClientCertificate::Invalid(error)
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_new_client_ca_needs_no_restart() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let (temporary, path) = (dir.path().join("new"), dir.path().join(name));
            std::fs::write(&temporary, text).unwrap();
            std::fs::rename(temporary, &path).unwrap();
            path
        };
        let [own, other] = ["own", "other"].map(|name| pki::Ca::generate(name).unwrap());
        // The server and the client share one certificate, which the CA `own` has issued.
        let common_name = "a".to_owned();
        let ips = vec!["127.0.0.1".parse().unwrap()];
        let usage = pki::Usage::Both;
        let issued =
            own.issue(pki::IssueRequest { common_name, ips, usage, valid_for_days: 1, ..Default::default() }).unwrap();
        let (cert, key) = (write("crt", &issued.cert_pem), write("key", &issued.key_pem));
        let client = tls::client_config(&write("ca", own.cert_pem()), Some((&cert, &key))).unwrap();
        let clients = write("clients", other.cert_pem());
        let server = SecureServing::new(
            tls::key_pair(&cert, &key).unwrap(),
            [Some(clients.as_path())],
            &ServerOptions::default(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_running, shutdown) = Shutdown::pair();
        tokio::spawn(server.unwrap().accept(listener, shutdown, |mut stream, _, [verdict]| async move {
            stream.write_u8(verdict.verified().is_some().into()).await.unwrap();
            stream.shutdown().await.unwrap();
        }));
        // Each round replaces the server's client CA. The server replies with 1 if it has verified the client, else 0.
        for (ca, expected) in [(&other, 0), (&own, 1), (&other, 0)] {
            write("clients", ca.cert_pem());
            let connector = tokio_rustls::TlsConnector::from(Arc::clone(&client));
            let stream = connector.connect("127.0.0.1".try_into().unwrap(), TcpStream::connect(address).await.unwrap());
            assert_eq!(stream.await.unwrap().read_u8().await.unwrap(), expected);
        }
    }
}
