//! Validators for single values.

use std::fmt;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;

/// The fault in a value, as a phrase that follows the quoted value: "is not an address".
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Invalid(String);

impl From<String> for Invalid {
    fn from(phrase: String) -> Self {
        Self(phrase)
    }
}

impl From<&str> for Invalid {
    fn from(phrase: &str) -> Self {
        Self(phrase.to_owned())
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub(crate) fn address(text: &str) -> Result<IpAddr, Invalid> {
    text.parse().map_err(|_| "is not an IP address".into())
}

pub(crate) fn address_with_prefix(text: &str) -> Result<IpNet, Invalid> {
    text.parse().map_err(|_| "is not an address with prefix".into())
}

pub(crate) fn network(text: &str) -> Result<IpNet, Invalid> {
    let net: IpNet = text.parse().map_err(|_| "is not a network with prefix")?;
    if net.addr() != net.network() {
        return Err(format!("has host bits set (did you mean {}?)", net.trunc()).into());
    }
    Ok(net)
}

/// Validates a CIDR, a `first-last` range or an address. Returns the string, since its consumer parses it again.
pub(crate) fn address_range(text: &str) -> Result<String, Invalid> {
    let is_valid = if text.contains('/') {
        network(text)?;
        true
    } else if let Some((first, last)) = text.split_once('-') {
        let ends = (first.parse::<IpAddr>(), last.parse::<IpAddr>());
        matches!(ends, (Ok(first), Ok(last)) if first.is_ipv4() == last.is_ipv4() && first <= last)
    } else {
        text.parse::<IpAddr>().is_ok()
    };
    if is_valid { Ok(text.to_owned()) } else { Err("is not a network, a range first-last or an address".into()) }
}

/// Validates a lower-case RFC 1123 label, for use as a node name.
pub(crate) fn host_name(text: &str) -> Result<String, Invalid> {
    if text.len() > 63 || text.contains('.') || !is_dns_name(text) {
        return Err("is not a host name (lower-case letters, digits and dashes, at most 63)".into());
    }
    Ok(text.to_owned())
}

/// Splits a host name from the domain that may follow it. Case does not matter in either.
pub(crate) fn host_and_domain(text: &str) -> Result<(String, Option<String>), Invalid> {
    let text = text.to_ascii_lowercase();
    let Some((host, domain)) = text.split_once('.') else { return Ok((host_name(&text)?, None)) };
    if !is_dns_name(&text) || address(&text).is_ok() {
        return Err("is not a DNS name".into());
    }
    Ok((host.to_owned(), Some(domain.to_owned())))
}

/// Validates a subject alternative name. Its first label may be a wildcard (RFC 9525, section 6.3).
pub(crate) fn certificate_name(text: &str) -> Result<String, Invalid> {
    let text = text.to_ascii_lowercase();
    if text.strip_prefix("*.").is_some_and(is_dns_name) { Ok(text) } else { name_or_address(&text) }
}

pub(crate) fn dns_name(text: &str) -> Result<String, Invalid> {
    if is_dns_name(text) { Ok(text.to_owned()) } else { Err("is not a DNS name".into()) }
}

pub(crate) fn name_or_address(text: &str) -> Result<String, Invalid> {
    if text.parse::<IpAddr>().is_ok() || is_dns_name(text) {
        Ok(text.to_owned())
    } else {
        Err("is neither a DNS name nor an IP address".into())
    }
}

fn is_dns_name(text: &str) -> bool {
    let label = |l: &str| {
        !l.is_empty()
            && l.len() <= 63
            && !l.starts_with('-')
            && !l.ends_with('-')
            && l.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
    };
    text.len() <= 253 && text.split('.').all(label)
}

/// Checks the name of a kernel module, a driver or a parameter.
pub(crate) fn is_word(text: &str) -> bool {
    text.starts_with(|first| first != '-') && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b))
}

/// Validates a bootstrap token, `ID.SECRET`.
pub(crate) fn token(text: &str) -> Result<String, Invalid> {
    if is_token(text) {
        return Ok(text.to_owned());
    }
    Err("must be a bootstrap token from `cortenctl token create` (abcdef.0123456789abcdef)".into())
}

/// Checks for the bootstrap token format, `[a-z0-9]{6}.[a-z0-9]{16}`.
#[must_use]
pub fn is_token(text: &str) -> bool {
    let plain = |part: &str| part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    text.split_once('.').is_some_and(|(id, secret)| (id.len(), secret.len()) == (6, 16) && plain(id) && plain(secret))
}

/// IFNAMSIZ leaves 15 bytes; the kernel refuses slashes and white space.
pub(crate) fn interface(text: &str) -> Result<String, Invalid> {
    let is_valid = text.len() <= 15
        && text != "."
        && text != ".."
        && text.bytes().all(|b| b.is_ascii_graphic() && b != b'/' && b != b':');
    if is_valid { Ok(text.to_owned()) } else { Err("is not an interface name".into()) }
}

/// A URL of the form `https://host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Name or address, without brackets.
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "https://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "https://{}:{}", self.host, self.port)
        }
    }
}

pub(crate) fn endpoint(text: &str) -> Result<Endpoint, Invalid> {
    let form = || Invalid::from("is not of the form https://host:port");
    let rest = text.strip_prefix("https://").ok_or_else(form)?;
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = rest.rsplit_once(':').ok_or_else(form)?;
    let port = port.parse().ok().filter(|p| *p != 0).ok_or_else(form)?;
    let host = match host.strip_prefix('[').and_then(|h| h.strip_suffix(']')) {
        Some(v6) => v6.parse::<std::net::Ipv6Addr>().map_err(|_| form())?.to_string(),
        None if !host.contains(':') => name_or_address(host).map_err(|_| form())?,
        None => return Err(form()),
    };
    Ok(Endpoint { host, port })
}

pub(crate) fn certificate(text: &str) -> Result<String, Invalid> {
    pem(text, "CERTIFICATE")
}

pub(crate) fn private_key(text: &str) -> Result<String, Invalid> {
    pem(text, "PRIVATE KEY")
}

/// Decodes base64, which may be broken into lines.
pub(crate) fn base64(text: &str) -> Result<Vec<u8>, Invalid> {
    STANDARD.decode(text.split_whitespace().collect::<String>()).map_err(|_| "is not base64".into())
}

/// Decodes base64-encoded PEM that has a block whose label ends in `label`, so "EC PRIVATE KEY" counts as a private
/// key.
fn pem(text: &str, label: &str) -> Result<String, Invalid> {
    let pem = String::from_utf8(base64(text)?).map_err(|_| "is not base64-encoded PEM")?;
    let found = pem.lines().any(|l| {
        l.strip_prefix("-----BEGIN ").and_then(|l| l.strip_suffix("-----")).is_some_and(|l| l.ends_with(label))
    });
    if found { Ok(pem) } else { Err(format!("is not base64-encoded PEM with a {}", label.to_lowercase()).into()) }
}
