//! Names in certificates and requests: distinguished names, addresses and host patterns.

use std::net::IpAddr;

use x509_parser::asn1_rs::Tag;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use crate::der::{OID, SEQUENCE, SET, UTF8_STRING, element};

/// The last components of the attribute OIDs, which all start with 2.5.4.
const COMMON_NAME: u8 = 3;
const ORGANIZATION: u8 = 10;

/// Decodes an attribute in any string type that Go's `crypto/x509` reads. Windows and older OpenSSL write T61String
/// and BMPString.
pub fn text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.as_slice();
    match attribute.attr_value().tag() {
        Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        // A BMPString consists of 16-bit big-endian characters, so an odd byte at the end is invalid.
        Tag::BmpString => {
            let (units, []) = bytes.as_chunks() else { return None };
            units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into())).collect()
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

/// Returns the last common name, as Go does, or an empty string if there is none.
pub fn common_name(name: &X509Name<'_>) -> String {
    name.iter_common_name().last().and_then(text).unwrap_or_default()
}

/// Encodes a subject in DER.
pub fn subject(common_name: &str, organizations: &[String]) -> Vec<u8> {
    let attribute = |kind: u8, text: &str| {
        // 0x55 encodes the first two components of the OID, 2.5.
        let oid = element(OID, &[&[0x55, 4, kind]]);
        element(SET, &[&element(SEQUENCE, &[&oid, &element(UTF8_STRING, &[text.as_bytes()])])])
    };
    let mut names: Vec<u8> = organizations.iter().flat_map(|name| attribute(ORGANIZATION, name)).collect();
    if !common_name.is_empty() {
        names.extend(attribute(COMMON_NAME, common_name));
    }
    element(SEQUENCE, &[&names])
}

/// Decodes an IPv4 address from 4 bytes, or an IPv6 address from 16 bytes.
pub fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Matches a host name against a certificate's name, ignoring case. A first label `*` stands for exactly one label, and
/// the host may end in a dot.
pub fn matches_host(pattern: &str, host: &str) -> bool {
    let relative = host.strip_suffix('.').unwrap_or(host);
    match pattern.strip_prefix("*.").zip(relative.split_once('.')) {
        Some((domain, (label, parent))) => !label.is_empty() && domain.eq_ignore_ascii_case(parent),
        None => pattern.eq_ignore_ascii_case(relative) || pattern.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_wildcard_is_one_whole_first_label() {
        for (pattern, host, matches) in [
            ("A.svc", "a.svc.", true),
            ("*.svc", "a.svc", true),
            ("*.svc", "a.b.svc", false),
            ("*.svc", "svc", false),
            ("a*.svc", "ab.svc", false),
            ("a.*", "a.svc", false),
            ("*", "a", false),
            ("a.svc.", "a.svc", false),
        ] {
            assert_eq!(super::matches_host(pattern, host), matches, "{pattern} for {host}");
        }
    }
}
