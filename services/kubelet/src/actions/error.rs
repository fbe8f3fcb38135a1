//! Errors of the `actions` module.

use std::io;

use crate::runtime;

/// A failed TCP connection attempt, worded like Go's `net` package.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("dial tcp: lookup {host}: no such host")]
    Lookup { host: String },
    #[error("dial tcp {address}: i/o timeout")]
    Timeout { address: String },
    #[error("dial tcp {address}: connect: {}", super::reason(.source))]
    Connect { address: String, source: io::Error },
}

/// A handler's port that does not resolve to a port number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    #[error("strconv.Atoi: parsing {}: invalid syntax", apimachinery::strconv::quote(.name))]
    UnknownName { name: String },
    #[error("invalid port number: {port}")]
    OutOfRange { port: String },
}

/// A failed gRPC health check.
#[derive(Debug, thiserror::Error)]
pub enum GrpcError {
    #[error("service unhealthy (responded with {status:?})")]
    Unhealthy { status: &'static str },
    #[error("service unhealthy (responded with \"{status}\")")]
    UnknownStatus { status: i32 },
    #[error("timeout: health rpc did not complete within {limit}")]
    RpcTimeout { limit: String },
    #[error("timeout: failed to connect service {address:?} within {limit}: context deadline exceeded")]
    ConnectTimeout { address: String, limit: String },
    #[error("error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {message}")]
    Unimplemented { message: String },
    #[error("error: health rpc probe failed: {0}")]
    Rpc(#[source] runtime::Error),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
}

/// A failed HTTP probe or hook, worded like Go's `net/http`.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("failed to parse Location header {location:?}: {source}")]
    InvalidLocation { location: String, source: url::ParseError },
    #[error("unsupported protocol scheme {scheme:?}")]
    UnsupportedScheme { scheme: String },
    #[error("stopped after {limit} redirects")]
    TooManyRedirects { limit: usize },
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    HeaderTimeout,
    #[error("Get {url:?}: {source}")]
    Get { url: String, source: Box<HttpError> },
    #[error("{}", daemon::chain(.0))]
    Protocol(#[source] hyper::Error),
    #[error("EOF")]
    Eof,
    #[error("read tcp {endpoints}: read: {reason}")]
    Read { endpoints: String, reason: String },
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    #[error("tls: first record does not look like a TLS handshake")]
    NotHandshake,
    #[error("{}", super::malformed::alert(*.0))]
    Alert(rustls::AlertDescription),
    #[error("tls: {0}")]
    Tls(#[source] rustls::Error),
    #[error("header {name:?}: {source}")]
    InvalidHeader { name: String, source: http::Error },
    #[error("{uri:?}: {source}")]
    InvalidUri { uri: String, source: http::uri::InvalidUri },
    /// A response that is not valid HTTP/1.
    #[error("{diagnosis}")]
    Malformed { diagnosis: String },
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    ServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    InvalidHost(#[from] http::header::InvalidHeaderValue),
    #[error(transparent)]
    NonAsciiHost(#[from] http::header::ToStrError),
}
