//! The settings for sending a rule's requests to its backends: size limit, timeouts, protocol and TLS.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use sha2::{Digest, Sha256};

/// The settings of ingress-nginx's `proxy-*` and related annotations. The default is the gateway's own behaviour.
#[derive(Clone, Debug, Default)]
pub struct Transport {
    /// The maximum size of a request's body in bytes. A larger one gets status 413.
    pub max_body_size: Option<u64>,
    /// True if a body of unknown length is buffered first, for backends that need a Content-Length.
    pub buffers_requests: bool,
    /// The timeout for connecting to one endpoint, including the TLS handshake.
    pub connect_timeout: Option<Duration>,
    /// How long a backend may send no data, in whole seconds.
    pub read_timeout: Option<Duration>,
    /// How long a backend may accept no data of a request, in whole seconds.
    pub send_timeout: Option<Duration>,
    /// True for HTTP/2, whatever the Service says.
    pub is_http2: bool,
    pub tls: Option<Arc<BackendTls>>,
    /// True if headers are removed, passed on and added exactly as ingress-nginx does it.
    pub has_nginx_headers: bool,
}

/// The settings for TLS to a backend. As in nginx, the default sends no server name and accepts any certificate.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendTls {
    /// The name that the certificate must have. The default is the endpoint's IP address.
    pub name: Option<String>,
    /// True if the name is sent in the handshake (SNI).
    pub sends_name: bool,
    pub credentials: Option<Arc<Credentials>>,
}

/// The parsed CA certificates for verifying a backend, and the gateway's client certificate. Two values are equal if
/// their PEM texts are.
pub struct Credentials {
    digest: [u8; 32],
    pub config: ClientConfig,
}

impl Credentials {
    /// Parses two PEM texts: `ca` has the CA certificates, and `identity` has the client certificate and its key.
    /// Returns `None` if either text is unusable.
    pub fn parse(ca: Option<&str>, identity: Option<&str>) -> Option<Credentials> {
        let mut config = match ca {
            Some(ca) => pki::Roots::from_pem(ca.as_bytes()).ok()?.client(),
            None => pki::unverified_client(),
        };
        if let Some(identity) = identity {
            pki::present(&mut config, daemon::tls::certified_key(identity).ok()?);
        }
        Some(Credentials { digest: Sha256::digest(format!("{ca:?}{identity:?}")).into(), config })
    }
}

impl Ord for Credentials {
    fn cmp(&self, other: &Self) -> Ordering {
        self.digest.cmp(&other.digest)
    }
}

impl PartialOrd for Credentials {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl Eq for Credentials {}

impl std::fmt::Debug for BackendTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackendTls").field("name", &self.name).finish_non_exhaustive()
    }
}
