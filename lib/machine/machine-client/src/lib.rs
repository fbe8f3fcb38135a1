//! Connections to the machine API.
//!
//! Owns dialing and verifying a machine. Must never know about individual RPCs, and must build on any host, because
//! cortenctl uses it. Start reading at [`open`].

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use machine_api::v1::machine_service_client::MachineServiceClient;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::AsyncBufReadExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

/// The client of one machine.
pub type Client = MachineServiceClient<Channel>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pings end a call or a stream whose machine has lost its power, which closes no connection.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// Long, because a ping waits behind an image that is being sent.
const PING_TIMEOUT: Duration = Duration::from_secs(60);
/// Leaves headroom above gRPC's default of 4 MiB for process lists and boot reports.
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not a valid host name or IP address")]
    Host(String),
    #[error("{0:?} has an invalid port")]
    Port(String),
    #[error("timed out connecting to {0}")]
    Timeout(String),
    /// The TCP connection or the TLS handshake failed.
    #[error("cannot connect to {address}")]
    Refused { address: String, source: tonic::transport::Error },
    /// The machine's certificate has expired or is not yet valid.
    #[error(
        "the certificate of {address} is not valid at {now}: it has expired, or one of the two clocks is wrong; \
         for an expired CA, see cortenctl renew-ca"
    )]
    Clock {
        address: String,
        /// The client's time in RFC 3339 format.
        now: String,
    },
}

/// Connects to `host`, `host:port`, `v6` or `[v6]:port`.
///
/// # Errors
/// The address is invalid, the connection times out, or either side rejects the other's certificate.
pub async fn open(address: &str, tls: ClientConfig) -> Result<Client, Error> {
    open_as(address, None, tls).await
}

/// Like [`open`], but verifies the certificate against `server_name`, for a machine behind a tunnel.
///
/// # Errors
/// The same as for [`open`], and [`Error::Host`] if `server_name` is invalid.
pub async fn open_as(address: &str, server_name: Option<&str>, tls: ClientConfig) -> Result<Client, Error> {
    open_from(None, address, server_name, tls).await
}

/// Like [`open_as`], but connects from `source` to addresses of its family.
///
/// # Errors
/// The same as for [`open_as`], and [`Error::Refused`] if `source` cannot be bound and no other address accepts.
pub async fn open_from(
    source: Option<IpAddr>,
    address: &str,
    server_name: Option<&str>,
    tls: ClientConfig,
) -> Result<Client, Error> {
    let channel = channel(source, address, server_name, tls).await?;
    Ok(Client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
}

/// Like [`open_from`], for a caller that encodes its messages itself.
///
/// # Errors
/// The same as for [`open_from`].
pub async fn channel(
    source: Option<IpAddr>,
    address: &str,
    server_name: Option<&str>,
    mut tls: ClientConfig,
) -> Result<Channel, Error> {
    let (host, port) = split(address)?;
    let name = server_name.unwrap_or(&host).to_owned();
    let name = ServerName::try_from(name.clone()).map_err(|_| Error::Host(name))?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(tls));
    let connect = tower::service_fn(move |_| {
        let connector = connector.clone();
        let name = name.clone();
        let host = host.clone();
        async move {
            let mut addresses: Vec<_> = tokio::net::lookup_host((host.as_str(), port)).await?.collect();
            // A joining machine must connect from one of its Node's addresses, which those from SLAAC usually are not.
            addresses.sort_by_key(SocketAddr::is_ipv6);
            let stream = dial(source, &addresses).await?;
            stream.set_nodelay(true)?;
            let mut stream = connector.connect(name, stream).await?;
            // In TLS 1.3 the server verifies the client certificate after the client's handshake completes. Waiting for
            // its first HTTP/2 frame turns a rejection into a connection error with the reason.
            stream.fill_buf().await?;
            Ok::<_, std::io::Error>(TokioIo::new(stream))
        }
    });
    // The authority is never resolved: the connector above ignores it.
    let endpoint = Endpoint::from_static("http://machine").connect_timeout(CONNECT_TIMEOUT);
    let endpoint = endpoint.http2_keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
    let channel = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect_with_connector(connect));
    channel.await.map_err(|_| Error::Timeout(address.to_owned()))?.map_err(|source| refused(address.to_owned(), source))
}

/// Connects to the first address that accepts.
async fn dial(source: Option<IpAddr>, addresses: &[SocketAddr]) -> std::io::Result<TcpStream> {
    let mut failure = std::io::ErrorKind::AddrNotAvailable.into();
    for address in addresses {
        let attempt = async {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            if let Some(source) = source.filter(|source| source.is_ipv4() == address.is_ipv4()) {
                socket.bind(SocketAddr::new(source, 0))?;
            }
            socket.connect(*address).await
        };
        match attempt.await {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn refused(address: String, source: tonic::transport::Error) -> Error {
    match pki::VerifyError::find_in(&source) {
        Some(pki::VerifyError::Expired { .. } | pki::VerifyError::NotYetValid { .. }) => {
            Error::Clock { address, now: apimachinery::time::now_rfc3339() }
        }
        _ => Error::Refused { address, source },
    }
}

/// Returns the host and the port of an address as [`open`] takes it.
///
/// # Errors
/// The port is no number.
pub fn split(address: &str) -> Result<(String, u16), Error> {
    let bare = |host: &str| host.trim_matches(['[', ']']).to_owned();
    if address.parse::<std::net::Ipv6Addr>().is_ok() {
        return Ok((address.to_owned(), machine_api::PORT));
    }
    match address.rsplit_once(':') {
        None => Ok((bare(address), machine_api::PORT)),
        Some((host, port)) => Ok((bare(host), port.parse().map_err(|_| Error::Port(address.to_owned()))?)),
    }
}

#[cfg(test)]
mod tests {
    use super::split;

    #[test]
    fn addresses_may_have_a_port() {
        for (text, host, port) in [
            ("10.0.2.15", "10.0.2.15", 50000),
            ("h:1234", "h", 1234),
            ("fd00::1", "fd00::1", 50000),
            ("[fd00::1]:7", "fd00::1", 7),
        ] {
            assert_eq!(split(text).unwrap(), (host.to_owned(), port), "{text}");
        }
        assert!(split("h:x").is_err());
    }
}
