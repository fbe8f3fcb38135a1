//! TLS for the machine API: self-signed until the machine has a certificate from the machine CA.

use std::path::Path;
use std::sync::Arc;

use daemon::tls::{ClientAuth, server_config, server_config_with};
use machine_config::Config;
use pki::{IssueRequest, Usage};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::apply::Applier;
use crate::credentials::MACHINE_CA;
use crate::files::{self, Entry};
use crate::machine::Paths;

const ALPN: &[&[u8]] = &[b"h2"];
const MAINTENANCE_CRT: &str = "/run/corten/pki/maintenance.crt";
const MAINTENANCE_KEY: &str = "/run/corten/pki/maintenance.key";

/// Client certificates are optional, since a joining machine has none yet, but an invalid one fails the handshake. Each
/// RPC is authorized separately.
pub(crate) fn configured(paths: &Paths, applier: Arc<Applier>) -> Result<Arc<rustls::ServerConfig>, daemon::Failure> {
    Ok(server_config_with(applier, Some(&paths.at(MACHINE_CA)), ClientAuth::Optional, ALPN)?)
}

/// The certificate follows the machine's names and addresses.
impl ResolvesServerCert for Applier {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.running().certificate.clone())
    }
}

/// Accepts any client, with or without a certificate.
pub(crate) fn maintenance(paths: &Paths) -> Result<Arc<rustls::ServerConfig>, daemon::Failure> {
    self_signed(paths, None, ClientAuth::None)
}

/// Accepts only clients with a certificate from the configuration's machine CA.
pub(crate) fn joining(paths: &Paths, config: &Config) -> Result<Arc<rustls::ServerConfig>, daemon::Failure> {
    files::write_all(paths, &[Entry::public(MACHINE_CA, &config.machine.ca_cert)])?;
    self_signed(paths, Some(&paths.at(MACHINE_CA)), ClientAuth::Required)
}

/// Uses a self-signed certificate, which clients cannot verify.
fn self_signed(
    paths: &Paths,
    client_ca: Option<&Path>,
    auth: ClientAuth,
) -> Result<Arc<rustls::ServerConfig>, daemon::Failure> {
    let request = IssueRequest {
        common_name: "corten maintenance".to_owned(),
        dns_names: vec!["localhost".to_owned()],
        usage: Usage::Server,
        valid_for_days: 365,
        ..IssueRequest::default()
    };
    let issued = pki::self_signed(&request)?;
    files::write_all(
        paths,
        &[Entry::public(MAINTENANCE_CRT, issued.cert_pem), Entry::secret(MAINTENANCE_KEY, issued.key_pem)],
    )?;
    Ok(server_config(&paths.at(MAINTENANCE_CRT), &paths.at(MAINTENANCE_KEY), client_ca, auth, ALPN)?)
}
