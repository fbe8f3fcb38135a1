//! Parses the URL of a baseboard management controller (BMC), whose scheme selects the protocol.

use std::fmt;
use std::str::FromStr;

use tokio::net::{UdpSocket, lookup_host};
use url::{Host, Url};

use crate::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protocol {
    Redfish,
    Ipmi,
    Wol,
}

/// `redfish://HOST[:443][/redfish/v1/Systems/ID]`, `ipmi://HOST[:623]` or `wol://BROADCAST-ADDRESS[:9]`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Address {
    pub(crate) protocol: Protocol,
    /// Host and port.
    pub(crate) authority: String,
    /// The path of the Redfish system. Empty selects the BMC's only system.
    pub(crate) path: String,
}

impl Address {
    /// Returns true if the protocol can power a machine off and confirm that it is off.
    #[must_use]
    pub fn can_fence(&self) -> bool {
        self.protocol != Protocol::Wol
    }

    pub(crate) async fn connect_udp(&self) -> Result<UdpSocket, Error> {
        // Many BMCs have an IPv6 address, but serve IPMI only on IPv4, so prefer an IPv4 address.
        let addresses: Vec<_> = lookup_host(&self.authority).await?.collect();
        let peer = addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied();
        let peer =
            peer.ok_or_else(|| Error::Unreachable("its host name does not resolve to an IP address".to_owned()))?;
        let socket = UdpSocket::bind(if peer.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" }).await?;
        socket.set_broadcast(self.protocol == Protocol::Wol)?;
        socket.connect(peer).await?;
        Ok(socket)
    }
}

impl FromStr for Address {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = |reason| Error::Invalid { field: "url", reason };
        let unknown = || invalid("must be redfish://HOST, ipmi://HOST or wol://BROADCAST-ADDRESS");
        let url = Url::parse(text).map_err(|_| unknown())?;
        let (protocol, port) = match url.scheme() {
            "redfish" => (Protocol::Redfish, 443),
            "ipmi" => (Protocol::Ipmi, 623),
            "wol" => (Protocol::Wol, 9),
            _ => return Err(unknown()),
        };
        // `Url` checks and normalizes the host only for well-known schemes such as `https`, so parse the host
        // separately.
        let host = url.host_str().and_then(|host| Host::parse(host).ok()).ok_or_else(unknown)?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err(invalid("must not contain a user name or a password"));
        }
        let path = url.path().trim_end_matches('/').to_owned();
        let is_system = protocol == Protocol::Redfish && path.starts_with("/redfish/v1/Systems/");
        if !(path.is_empty() || is_system) || url.query().is_some() || url.fragment().is_some() {
            return Err(invalid("only /redfish/v1/Systems/ID may follow the host, and only with redfish://"));
        }
        Ok(Self { protocol, authority: format!("{host}:{}", url.port().unwrap_or(port)), path })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = format!("{:?}", self.protocol).to_lowercase();
        write!(formatter, "{scheme}://{}{}", self.authority, self.path)
    }
}
