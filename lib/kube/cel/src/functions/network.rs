//! IP addresses and CIDR ranges. Zones and IPv4 addresses that are mapped to IPv6 are invalid.
//!
//! Mirrors `IP` and `CIDR` in `k8s.io/apiserver/pkg/cel/library`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use apimachinery::strconv::quote;

use super::CostClass::{Canonical, Parse, Unit, Within};
use super::{EvalResult, Row, fail, no_such_overload};
use crate::error::RunError;
use crate::value::{Opaque, Value};

pub const ROWS: &[Row] = &[
    ("ip(string): IP", Parse, |v| Ok(Opaque::Ip(ip(&v[0])?).into())),
    ("isIP(string): bool", Parse, |v| Ok(v[0].text().is_ok_and(|text| address(text).is_some_and(is_allowed)).into())),
    ("ip.isCanonical(string): bool", Canonical, |v| Ok((ip(&v[0])?.to_string() == v[0].text()?).into())),
    ("IP.family(): int", Unit, |v| Ok(Value::Int(if ip(&v[0])?.is_ipv4() { 4 } else { 6 }))),
    ("IP.isUnspecified(): bool", Unit, |v| Ok(ip(&v[0])?.is_unspecified().into())),
    ("IP.isLoopback(): bool", Unit, |v| Ok(ip(&v[0])?.is_loopback().into())),
    ("IP.isLinkLocalUnicast(): bool", Unit, |v| Ok(is_link_local(ip(&v[0])?).into())),
    ("IP.isLinkLocalMulticast(): bool", Unit, |v| {
        Ok(Value::Bool(match ip(&v[0])? {
            IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
            IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
        }))
    }),
    ("IP.isGlobalUnicast(): bool", Unit, |v| {
        let ip = ip(&v[0])?;
        let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip);
        Ok((!is_special && ip != Ipv4Addr::BROADCAST).into())
    }),
    ("cidr(string): CIDR", Parse, |v| cidr(&v[0]).map(|(ip, length)| Opaque::Cidr(ip, length).into())),
    ("isCIDR(string): bool", Parse, |v| Ok(cidr(&v[0]).is_ok().into())),
    ("CIDR.ip(): IP", Unit, |v| Ok(Opaque::Ip(cidr(&v[0])?.0).into())),
    ("CIDR.prefixLength(): int", Unit, |v| Ok(Value::Int(cidr(&v[0])?.1.into()))),
    ("CIDR.masked(): CIDR", Unit, |v| cidr(&v[0]).map(|(ip, length)| Opaque::Cidr(masked(ip, length), length).into())),
    ("CIDR.containsIP(string): bool", Within { cidr: false, parses: true }, |v| contains(v, (ip(&v[1])?, u8::MAX))),
    ("CIDR.containsIP(IP): bool", Within { cidr: false, parses: false }, |v| contains(v, (ip(&v[1])?, u8::MAX))),
    ("CIDR.containsCIDR(string): bool", Within { cidr: true, parses: true }, |v| contains(v, cidr(&v[1])?)),
    ("CIDR.containsCIDR(CIDR): bool", Within { cidr: true, parses: false }, |v| contains(v, cidr(&v[1])?)),
];

fn address(text: &str) -> Option<IpAddr> {
    text.parse().ok()
}

fn is_allowed(ip: IpAddr) -> bool {
    ip.to_canonical() == ip
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Returns the error of Go's `netip.ParseAddr` for an invalid address.
fn address_error(text: &str) -> String {
    let fields: Vec<&str> = text.split('.').take(5).collect();
    let is_digits = |field: &&str| field.bytes().all(|b| b.is_ascii_digit());
    let problem = if fields.len() == 1 || !fields.iter().all(is_digits) || fields.contains(&"") {
        "unable to parse IP"
    } else if fields.iter().any(|field| field.len() > 1 && field.starts_with('0')) {
        "IPv4 field has octet with leading zero"
    } else if fields.iter().any(|field| field.parse::<u8>().is_err()) {
        "IPv4 field has value >255"
    } else if fields.len() < 4 {
        "IPv4 address too short"
    } else {
        "IPv4 address too long"
    };
    format!("ParseAddr({}): {problem}", quote(text))
}

/// Returns an address, which it parses if it is a string.
fn ip(value: &Value<'_>) -> Result<IpAddr, RunError> {
    let text = match value.opaque() {
        Some(Opaque::Ip(ip)) => return Ok(*ip),
        _ => value.text()?,
    };
    let has_zone = || text.split_once('%').is_some_and(|(ip, zone)| ip.parse::<Ipv6Addr>().is_ok() && !zone.is_empty());
    fail(match address(text) {
        Some(ip) if is_allowed(ip) => return Ok(ip),
        Some(_) => format!("IPv4-mapped IPv6 address {} is not allowed", quote(text)),
        None if has_zone() => format!("IP address {} with zone value is not allowed", quote(text)),
        None => {
            format!("IP Address {} parse error during conversion from string: {}", quote(text), address_error(text))
        }
    })
}

/// Returns an address with the length of its prefix, which it parses if it is a string.
fn cidr(value: &Value<'_>) -> Result<(IpAddr, u8), RunError> {
    let text = match value.opaque() {
        Some(Opaque::Cidr(ip, length)) => return Ok((*ip, *length)),
        Some(_) => return no_such_overload(),
        None => value.text()?,
    };
    const PREFIX: &str = "network address parse error during conversion from string";
    let invalid = |problem: &str| fail(format!("{PREFIX}: {PREFIX}: netip.ParsePrefix({}): {problem}", quote(text)));
    let Some((host, bits)) = text.rsplit_once('/') else { return invalid("no '/'") };
    let Some(ip) = address(host) else { return invalid(&address_error(host)) };
    let Some(length) = bits.parse::<u32>().ok().filter(|length| length.to_string() == bits) else {
        return invalid(&format!("bad bits after slash: {}", quote(bits)));
    };
    match u8::try_from(length).ok().filter(|length| *length <= if ip.is_ipv4() { 32 } else { 128 }) {
        Some(length) if is_allowed(ip) => Ok((ip, length)),
        Some(_) => fail(format!("{PREFIX}: IPv4-mapped IPv6 address {} is not allowed", quote(text))),
        None => invalid("prefix length out of range"),
    }
}

fn masked(ip: IpAddr, length: u8) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & !u32::MAX.unbounded_shr(length.into())).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !u128::MAX.unbounded_shr(length.into())).into(),
    }
}

fn contains<'a>(v: &[Value<'a>], (other, other_length): (IpAddr, u8)) -> EvalResult<'a> {
    let (ip, length) = cidr(&v[0])?;
    Ok((length <= other_length && masked(ip, length) == masked(other, length)).into())
}
