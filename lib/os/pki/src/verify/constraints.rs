//! Subject alternative names, and the name constraints that a CA imposes on the certificates below it (RFC 5280,
//! 4.2.1.10). As in Go, the constraints do not apply to the subject's distinguished name.

use std::fmt;
use std::mem::discriminant;
use std::net::IpAddr;

use super::VerifyError;
use crate::der::{self, Element};
use crate::name;

/// A GeneralName. In a constraint, an address is followed by its mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name<'a> {
    Email(&'a str),
    Dns(&'a str),
    Uri(&'a str),
    Ip(&'a [u8]),
    Other,
}

impl<'a> Name<'a> {
    /// Parses the value of a subjectAltName.
    pub fn list(value: &'a [u8]) -> Option<Vec<Self>> {
        der::sequence(value)?.iter().map(|name| Self::parse(name, [4, 16])).collect()
    }

    /// Parses a GeneralName by its context-specific tag. `address_lengths` has the valid lengths in bytes for IPv4 and
    /// IPv6, which are doubled in a constraint because of the mask.
    fn parse(element: &Element<'a>, address_lengths: [usize; 2]) -> Option<Self> {
        let text = str::from_utf8(element.content).ok().filter(|text| text.is_ascii());
        match element.tag {
            // The tags [1], [2], [6] and [7] are rfc822Name, dNSName, uniformResourceIdentifier and iPAddress.
            0x81 => text.map(Self::Email),
            0x82 => text.map(Self::Dns),
            0x86 => text.map(Self::Uri),
            0x87 => address_lengths.contains(&element.content.len()).then_some(Self::Ip(element.content)),
            _ => Some(Self::Other),
        }
    }

    /// Returns whether this name lies within `subtree`, or `None` if the two are too malformed to be compared.
    fn is_within(self, subtree: Name<'_>) -> Option<bool> {
        match (self, subtree) {
            (Self::Dns(name), Name::Dns(domain)) => is_in_domain(name, domain),
            (Self::Uri(uri), Name::Uri(domain)) => is_in_domain(host_of(uri)?, domain),
            (Self::Email(address), Name::Email(constraint)) => {
                // An address with quoting or escapes is not parsed, and counts as malformed.
                let (user, host) = address.split_once('@').filter(|_| !address.contains(['"', '\\']))?;
                match constraint.split_once('@') {
                    Some((mailbox, domain)) => Some(user == mailbox && host.eq_ignore_ascii_case(domain)),
                    None => is_in_domain(host, constraint),
                }
            }
            (Self::Ip(address), Name::Ip(range)) => {
                // An IPv4-mapped IPv6 address is accepted for the IPv4 host, so it must meet the IPv4 constraints.
                let address = address.strip_prefix(b"\0\0\0\0\0\0\0\0\0\0\xff\xff").unwrap_or(address);
                let (network, mask) = range.split_at(range.len() / 2);
                let agrees = |at: usize| (address[at] ^ network[at]) & mask[at] == 0;
                Some(address.len() == network.len() && (0..address.len()).all(agrees))
            }
            _ => Some(false),
        }
    }

    /// Returns true if this is a wildcard name that matches the subtree's own domain. For example, `*.example` is not
    /// within `a.example`, but must still be rejected if `a.example` is excluded.
    fn covers(self, subtree: Name<'_>) -> bool {
        let (Self::Dns(pattern), Name::Dns(domain)) = (self, subtree) else { return false };
        name::matches_host(pattern, domain)
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Email(text) => write!(f, "email address {text:?}"),
            Self::Dns(text) => write!(f, "DNS name {text:?}"),
            Self::Uri(text) => write!(f, "URI {text:?}"),
            Self::Ip(bytes) => name::address(bytes).iter().try_for_each(|ip| write!(f, "IP address \"{ip}\"")),
            Self::Other => f.write_str("name"),
        }
    }
}

#[derive(Default)]
pub(super) struct NameConstraints<'a> {
    permitted: Vec<Name<'a>>,
    excluded: Vec<Name<'a>>,
}

impl<'a> NameConstraints<'a> {
    pub fn parse(value: &'a [u8]) -> Option<Self> {
        let mut constraints = Self::default();
        for subtrees in der::sequence(value)? {
            // The context-specific tags [0] and [1] are permittedSubtrees and excludedSubtrees.
            let list = match subtrees.tag {
                0xa0 => &mut constraints.permitted,
                0xa1 => &mut constraints.excluded,
                _ => return None,
            };
            for subtree in der::elements(subtrees.content)? {
                list.push(Name::parse(der::sequence(subtree.raw)?.first()?, [8, 32])?);
            }
        }
        (constraints.count() > 0).then_some(constraints)
    }

    pub fn count(&self) -> usize {
        self.permitted.len() + self.excluded.len()
    }

    /// Returns true if all constraints have a type that this module can check.
    pub fn are_understood(&self) -> bool {
        !self.permitted.contains(&Name::Other) && !self.excluded.contains(&Name::Other)
    }

    /// Compares a name with the constraints of its type. A name that cannot be compared is rejected.
    pub fn check(&self, name: Name<'a>) -> Result<(), VerifyError> {
        let applies = |subtree: &Name<'a>| name != Name::Other && discriminant(subtree) == discriminant(&name);
        let mut excluded = self.excluded.iter().copied().filter(applies);
        if excluded.any(|subtree| name.is_within(subtree) != Some(false) || name.covers(subtree)) {
            return Err(VerifyError::NameConstraint(format!("{name} is excluded by constraint")));
        }
        let mut permitted = self.permitted.iter().copied().filter(applies).peekable();
        if permitted.peek().is_some() && !permitted.any(|subtree| name.is_within(subtree) == Some(true)) {
            return Err(VerifyError::NameConstraint(format!("{name} is not permitted by any constraint")));
        }
        Ok(())
    }
}

/// Returns whether `name` is the domain `constraint` or a subdomain of it. A constraint with a leading dot matches only
/// subdomains. Returns `None` if either is malformed.
fn is_in_domain(name: &str, constraint: &str) -> Option<bool> {
    if constraint.is_empty() {
        return Some(true);
    }
    let domain = constraint.strip_prefix('.').unwrap_or(constraint);
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    if !name.split('.').chain(domain.split('.')).all(is_label) {
        return None;
    }
    let (front, end) = name.split_at_checked(name.len().saturating_sub(domain.len()))?;
    let is_subdomain = front.ends_with('.');
    let is_domain_itself = front.is_empty() && !constraint.starts_with('.');
    Some(end.eq_ignore_ascii_case(domain) && (is_subdomain || is_domain_itself))
}

/// Returns the host of a URI, or `None` if the host is an IP address or has percent escapes.
fn host_of(uri: &str) -> Option<&str> {
    let authority = uri.split_once(':')?.1.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;
    (!host.contains(['[', '%']) && host.parse::<IpAddr>().is_err()).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::Name::{Dns, Email, Ip, Uri};
    use super::*;

    #[test]
    fn names_are_checked_against_permitted_and_excluded_subtrees() {
        // 10.0.0.0/8, as an address followed by its mask.
        let network = Ip(&[10, 0, 0, 0, 255, 0, 0, 0]);
        // `passes` is [accepted when the subtree is permitted, accepted when the subtree is excluded]. A malformed name
        // or an overlapping wildcard fails both checks, and a name of another type than the subtree passes both.
        for (name, subtree, passes) in [
            (Dns("A.example"), Dns("a.example"), [true, false]),
            (Dns("b.a.example"), Dns(".a.example"), [true, false]),
            (Dns("a.example"), Dns(".a.example"), [false, true]),
            (Dns("ba.example"), Dns("a.example"), [false, true]),
            (Dns("example"), Dns("a.example"), [false, true]),
            (Dns("a.example."), Dns("a.example"), [false, false]),
            (Dns("*.example"), Dns("a.example"), [false, false]),
            (Dns("a.example"), Dns(""), [true, false]),
            (Dns("a.example"), network, [true, true]),
            (Ip(&[10, 1, 2, 3]), network, [true, false]),
            (Ip(&[11, 1, 2, 3]), network, [false, true]),
            // Sixteen bytes are an IPv6 address, which is never within an IPv4 network.
            (Ip(&[10; 16]), network, [false, true]),
            (Email("jo@a.example"), Email("a.example"), [true, false]),
            // The part before the `@` is case-sensitive.
            (Email("Jo@a.example"), Email("jo@a.example"), [false, true]),
            (Uri("spiffe://jo@a.example:1/x"), Uri("a.example"), [true, false]),
            (Uri("spiffe://b.example/@a.example"), Uri("a.example"), [false, true]),
            (Uri("urn:a.example"), Uri("a.example"), [false, false]),
        ] {
            let permitting = NameConstraints { permitted: vec![subtree], excluded: Vec::new() };
            let excluding = NameConstraints { permitted: Vec::new(), excluded: vec![subtree] };
            assert_eq!([permitting, excluding].map(|all| all.check(name).is_ok()), passes, "{name} in {subtree:?}");
        }
    }
}
