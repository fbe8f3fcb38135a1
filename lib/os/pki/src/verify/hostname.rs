//! Checks that a certificate is valid for a server's name, like Go's `VerifyHostname`. Only the subject alternative
//! names count; the common name does not.

use std::net::IpAddr;

use rustls_pki_types::ServerName;

use super::constraints::Name;
use super::{Certificate, VerifyError};
use crate::name::{address, common_name, matches_host};

pub(super) fn check(leaf: &Certificate<'_>, server: &ServerName<'_>) -> Result<(), VerifyError> {
    let (host, is_address) = match server {
        ServerName::IpAddress(ip) => (IpAddr::from(*ip).to_canonical().to_string(), true),
        _ => (server.to_str().into_owned(), false),
    };
    let of_same_type = |name: &Name<'_>| match *name {
        Name::Dns(name) if !is_address => Some(name.to_owned()),
        Name::Ip(bytes) if is_address => address(bytes).map(|ip| ip.to_canonical().to_string()),
        _ => None,
    };
    let names = &leaf.extensions.names;
    let valid: Vec<String> = names.iter().flatten().filter_map(of_same_type).collect();
    if valid.iter().any(|pattern| matches_host(pattern, &host)) {
        return Ok(());
    }
    let message = if !valid.is_empty() {
        format!("certificate is valid for {}, not {host}", valid.join(", ").escape_debug())
    } else if is_address {
        format!("cannot validate certificate for {host} because it doesn't contain any IP SANs")
    } else if names.is_none() && matches_host(&common_name(leaf.x509.subject()), &host) {
        "certificate relies on legacy Common Name field, use SANs instead".to_owned()
    } else {
        format!("certificate is not valid for any names, but wanted to match {host}")
    };
    Err(VerifyError::Hostname(message))
}
