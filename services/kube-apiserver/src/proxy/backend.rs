//! Dials kubelets (mutual TLS), pods and services (plain HTTP or unverified TLS). Each request gets its own HTTP/1.1
//! connection, so that it can be upgraded.

use crate::config::Config;
use crate::node_certificate::NodeCertificate;
use crate::storage::Storage;
use crate::transport::body::{Body, full};
use api_resources::errors::ApiError;
use daemon::task;
use daemon::web::{self, LenientEof};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Timeout for connecting, including the TLS handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scheme {
    Http,
    /// TLS without certificate verification, since pods bring their own certificates.
    Https,
    /// Mutual TLS with cluster certificates. Holds the name of the expected Node.
    Kubelet(String),
}

/// Network location of a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub scheme: Scheme,
    pub address: IpAddr,
    pub port: u16,
}

pub struct Backends {
    /// The storage tells which kubelets are revoked.
    kubelet: Option<(daemon::tls::ClientTls, Storage)>,
    unverified: TlsConnector,
}

/// One connection, for one request.
pub struct Connection {
    sender: SendRequest<Body>,
    host: String,
}

impl Backends {
    /// Loads the kubelet client certificate and CA bundle.
    pub fn new(config: &Config, storage: &Storage) -> Result<Self, daemon::tls::TlsError> {
        let identity = config.kubelet_client_certificate.as_deref().zip(config.kubelet_client_key.as_deref());
        let kubelet = match &config.kubelet_certificate_authority {
            Some(ca) => Some((daemon::tls::client_tls(ca, identity, &[b"http/1.1"])?, storage.clone())),
            None => None,
        };
        daemon::tls::install_provider();
        let mut tls = pki::unverified_client();
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self { kubelet, unverified: TlsConnector::from(Arc::new(tls)) })
    }

    /// Dials a backend. The caller chooses the HTTP status for an error.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, String> {
        let peer = SocketAddr::new(endpoint.address, endpoint.port);
        let connecting = async {
            let tcp = TcpStream::connect(peer).await.map_err(|e| format!("dial tcp {peer}: connect: {}", errno(&e)))?;
            tcp.set_nodelay(true).map_err(|e| format!("dial tcp {peer}: {e}"))?;
            let tls = match &endpoint.scheme {
                Scheme::Http => return start_http(tcp, peer).await,
                Scheme::Https => self.unverified.clone(),
                Scheme::Kubelet(_) => {
                    let missing = "kubelets cannot be reached without --kubelet-certificate-authority";
                    TlsConnector::from(self.kubelet.as_ref().ok_or(missing)?.0.current())
                }
            };
            let name = ServerName::IpAddress(endpoint.address.into());
            let stream = tls.connect(name, tcp).await.map_err(|e| format!("tls to {peer}: {e}"))?;
            if let Scheme::Kubelet(node) = &endpoint.scheme {
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let leaf: &[u8] = chain.first().map_or(&[], AsRef::as_ref);
                check_kubelet(leaf, node).map_err(|e| format!("tls to {peer}: {e}"))?;
                if let Some((certificate, (_, storage))) = NodeCertificate::new(node, leaf).zip(self.kubelet.as_ref()) {
                    certificate
                        .check(storage)
                        .await
                        .map_err(|e| format!("tls to {peer}: checking for revocation: {e}"))?;
                }
            }
            start_http(stream, peer).await
        };
        match tokio::time::timeout(DIAL_TIMEOUT, connecting).await {
            Ok(connection) => connection,
            Err(_) => Err(format!("dial tcp {peer}: i/o timeout")),
        }
    }

    /// Dials a kubelet; 500 on failure.
    pub async fn kubelet(&self, endpoint: &Endpoint) -> Result<Connection, ApiError> {
        self.connect(endpoint).await.map_err(|error| ApiError::internal(format!("error dialing backend: {error}")))
    }
}

/// Checks that a verified certificate belongs to the Node's kubelet (KEP-4872). Matching the address is not enough:
/// nodes report their own addresses, and every machine has a valid certificate for its own.
fn check_kubelet(certificate: &[u8], node: &str) -> Result<(), String> {
    let name = pki::peer_identity(certificate).map_err(|e| e.to_string())?.common_name;
    let expected = format!("system:node:{node}");
    if name == expected { Ok(()) } else { Err(format!("the certificate is of {name:?}, not of {expected:?}")) }
}

/// Formats an OS error as Go does, such as `connection refused`, since users search for that text.
pub fn errno(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_lowercase().chain(letters).collect())
}

pub async fn start_http<S>(stream: S, peer: SocketAddr) -> Result<Connection, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) =
        web::http1().handshake(TokioIo::new(LenientEof(stream))).await.map_err(|e| format!("http to {peer}: {e}"))?;
    tokio::spawn(task::isolated(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%peer, %error, "backend connection failed");
        }
    }));
    Ok(Connection { sender, host: peer.to_string() })
}

impl Connection {
    pub async fn get(&mut self, path: &str) -> Result<http::Response<Incoming>, ApiError> {
        let request = http::Request::builder().uri(path).body(full(bytes::Bytes::new())).map_err(ApiError::internal)?;
        self.send(request).await.map_err(|e| ApiError::internal(format!("the kubelet did not answer: {e}")))
    }

    /// Sends a request; a Host header is filled in where there is none.
    pub async fn send(&mut self, mut request: http::Request<Body>) -> Result<http::Response<Incoming>, String> {
        if !request.headers().contains_key(http::header::HOST) {
            let host = http::HeaderValue::from_str(&self.host).map_err(|e| e.to_string())?;
            request.headers_mut().insert(http::header::HOST, host);
        }
        self.sender.send_request(request).await.map_err(|e| daemon::chain(&e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn a_response_may_have_odd_fields_and_end_without_a_tls_alert() {
        let certificate = daemon::tls::self_signed("pod", [127, 0, 0, 1].into()).unwrap();
        let tls = daemon::tls::server_config_with(certificate, None, daemon::tls::ClientAuth::None, &[]).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (_running, shutdown) = daemon::Shutdown::pair();
        tokio::spawn(daemon::accept::tls(listener, tls, shutdown, |mut stream, _| async move {
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let response = format!("HTTP/1.0 200 OK\r\n{}\r\nwhole", "X-A : 1\r\n".repeat(200));
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
        }));
        let backends = Backends { kubelet: None, unverified: Arc::new(pki::unverified_client()).into() };
        let pod = Endpoint { scheme: Scheme::Https, address: [127, 0, 0, 1].into(), port };
        let response = backends.connect(&pod).await.unwrap().get("/").await.unwrap();
        assert_eq!(&crate::transport::body::read(response.into_body()).await.unwrap()[..], b"whole");
    }

    #[test]
    fn os_errors_match_go_messages() {
        for (number, want) in [(111, "connection refused"), (113, "no route to host"), (101, "network is unreachable")]
        {
            assert_eq!(errno(&std::io::Error::from_raw_os_error(number)), want);
        }
    }

    #[test]
    fn kubelet_is_verified_by_node_name() {
        let of = |name: &str| {
            let request = pki::IssueRequest { common_name: name.into(), valid_for_days: 1, ..Default::default() };
            let issued = pki::Ca::generate("ca").and_then(|ca| ca.issue(request)).expect("a certificate");
            let der = pki::certificates_from_pem(&issued.cert_pem).expect("PEM").remove(0);
            check_kubelet(&der, "n1")
        };
        assert_eq!(of("system:node:n1"), Ok(()));
        for other in ["system:node:n2", "kube-apiserver"] {
            assert!(of(other).is_err_and(|error| error.contains(other)), "{other}");
        }
        assert!(check_kubelet(&[], "n1").is_err());
    }
}
