//! The settings for sending a rule's requests to its backends: size limit, timeouts, protocol and TLS.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use sha2::{Digest, Sha256};

/// The settings of ingress-nginx's `proxy-*` annotations and their like. The default is the gateway's own behaviour.
#[derive(Clone, Debug, Default)]
pub struct Transport {
    /// The maximum size of a request's body in bytes. A larger one gets status 413.
    pub max_body_size: Option<u64>,
    /// True if a body of unknown length is gathered first, for backends that need a Content-Length.
    pub buffers_requests: bool,
    /// The time for a connection to one endpoint, with its TLS handshake.
    pub connect_timeout: Option<Duration>,
    /// The time for which a backend may send nothing, in whole seconds.
    pub read_timeout: Option<Duration>,
    /// The time for which a backend may take nothing of a request, in whole seconds.
    pub send_timeout: Option<Duration>,
    /// True for HTTP/2, whatever the Service says.
    pub is_http2: bool,
    pub tls: Option<Arc<BackendTls>>,
    /// True if headers are hidden, passed and added as by ingress-nginx, where the gateway's own way differs.
    pub has_nginx_headers: bool,
}

/// TLS to a backend. By default no name is sent and any certificate is taken, as by nginx.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendTls {
    /// The name that the certificate must have. Without one, that is the endpoint's address.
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
    /// Reads PEM, in which `identity` has a certificate and its key. Returns `None` if either is unusable.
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
