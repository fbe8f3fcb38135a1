//! IP addresses and CIDRs in objects. Spellings that programs read in different ways are refused (KEP-4858).

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::errors::FieldError;

const IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

fn decimal(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// Parses an address whose decimal numbers may have leading zeros, like upstream's `ParseIPSloppy`.
pub fn parse_sloppy_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| {
        let (head, tail) = text.split_at(text.rfind(':').map_or(0, |colon| colon + 1));
        let octets: [u8; 4] = tail.splitn(5, '.').map(decimal).collect::<Option<Vec<_>>>()?.try_into().ok()?;
        format!("{head}{}", Ipv4Addr::from(octets)).parse().ok()
    })
}

/// Like [`parse_sloppy_ip`]. The bits beyond the prefix are kept.
pub fn parse_sloppy_cidr(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    IpNet::new(parse_sloppy_ip(address)?, decimal(length)?).ok()
}

/// Parses an address. The error is the detail of a field error.
pub fn parse_ip(text: &str) -> Result<IpAddr, &'static str> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical() == ip => Ok(ip),
        Ok(_) => Err("must not be an IPv4-mapped IPv6 address"),
        Err(_) if parse_sloppy_ip(text).is_some() => Err("must not have leading 0s"),
        Err(_) => Err(IP),
    }
}

/// Like [`parse_ip`], for a subnet.
pub fn parse_cidr(text: &str) -> Result<IpNet, &'static str> {
    let net = parse_sloppy_cidr(text).ok_or(CIDR)?;
    let address = text.strip_suffix(&format!("/{}", net.prefix_len()));
    if address.is_none_or(|address| address.parse::<IpAddr>().is_err()) {
        Err("must not have leading 0s in IP or prefix length")
    } else if net.addr().to_canonical() != net.addr() {
        Err("must not have an IPv4-mapped IPv6 address")
    } else if net.trunc() != net {
        Err("must not have bits set beyond the prefix length")
    } else {
        Ok(net)
    }
}

/// Returns the address if it is valid.
pub fn validate_ip(errors: &mut Vec<FieldError>, path: &str, text: &str) -> Option<IpAddr> {
    parse_ip(text).map_err(|detail| errors.push(FieldError::invalid(path, text, detail).ratcheting())).ok()
}

/// Returns the subnet if it is valid.
pub fn validate_cidr(errors: &mut Vec<FieldError>, path: &str, text: &str) -> Option<IpNet> {
    parse_cidr(text).map_err(|detail| errors.push(FieldError::invalid(path, text, detail).ratcheting())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_spellings_are_told_from_nonsense() {
        for (text, expected) in [
            ("10.0.0.1", ""),
            ("2001:DB8:0::1", ""),
            ("010.0.0.1", "must not have leading 0s"),
            ("::ffff:1.2.3.04", "must not have leading 0s"),
            ("::ffff:102:304", "must not be an IPv4-mapped IPv6 address"),
            ("+1.2.3.4", IP),
            ("1.2.3.4.5", IP),
            ("fe80::1%eth0", IP),
        ] {
            assert_eq!(parse_ip(text).err().unwrap_or_default(), expected, "{text}");
        }
        for (text, expected) in [
            ("0.0.0.0/0", ""),
            ("2001:DB8::/64", ""),
            ("010.0.0.0/8", "must not have leading 0s in IP or prefix length"),
            ("10.0.0.0/08", "must not have leading 0s in IP or prefix length"),
            ("::ffff:1.2.3.0/120", "must not have an IPv4-mapped IPv6 address"),
            ("10.0.0.1/8", "must not have bits set beyond the prefix length"),
            ("10.0.0.0/33", CIDR),
            ("10.0.0.0", CIDR),
        ] {
            assert_eq!(parse_cidr(text).err().unwrap_or_default(), expected, "{text}");
        }
    }
}
