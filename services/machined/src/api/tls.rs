//! TLS for the machine API: self-signed until the machine has a certificate from the machine CA.

use std::sync::Arc;

use pki::{IssueRequest, Usage};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoClientAuth, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::config::Running;
use crate::config::apply::Applier;
use crate::host::files::{self, Entry};
use crate::identity::credentials::{self, MACHINE_CA};
use crate::machine::Machine;

const ALPN: &[&[u8]] = &[b"h2"];
const MAINTENANCE_CRT: &str = "/run/corten/pki/maintenance.crt";
const MAINTENANCE_KEY: &str = "/run/corten/pki/maintenance.key";

/// Client certificates are optional, since a joining machine has none yet, but an invalid one fails the handshake. Each
/// RPC is authorized separately.
pub(crate) fn configured(applier: Arc<Applier>) -> Arc<rustls::ServerConfig> {
    server_config(applier.clone(), applier)
}

fn server_config(verifier: Arc<dyn ClientCertVerifier>, own: Arc<dyn ResolvesServerCert>) -> Arc<rustls::ServerConfig> {
    let mut config = rustls::ServerConfig::builder().with_client_cert_verifier(verifier).with_cert_resolver(own);
    config.alpn_protocols = ALPN.iter().map(|protocol| protocol.to_vec()).collect();
    // A resumed session is not verified again, and would outlast the trust in its CA.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// The trusted CAs follow the configuration.
impl ClientCertVerifier for Applier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.running().verifier.verify_client_cert(own, rest, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.running().verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.running().verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.running().verifier.supported_verify_schemes()
    }
}

/// Ends a connection once the CA of its client is no longer trusted.
pub(super) fn end_when_distrusted(
    applier: &Applier,
    stream: &daemon::accept::Connection,
) -> impl Future<Output = ()> + use<> {
    let chain = daemon::accept::peer_chain(stream);
    let abort = stream.get_ref().0.abort_handle();
    let mut running = applier.watch_running();
    async move {
        let is_distrusted = |running: &Arc<Running>| !daemon::tls::is_trusted(running.verifier.as_ref(), &chain);
        if !chain.is_empty() && running.wait_for(is_distrusted).await.is_ok() {
            abort.abort();
        }
    }
}

/// The certificate follows the machine's names and addresses.
impl ResolvesServerCert for Applier {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.running().certificate.clone())
    }
}

/// Accepts any client, with or without a certificate.
pub(crate) fn maintenance(machine: &Machine) -> Result<Arc<rustls::ServerConfig>, daemon::Failure> {
    self_signed(machine, Arc::new(NoClientAuth))
}

/// Returns the fingerprint of the certificate of [`maintenance`].
pub(super) fn fingerprint(machine: &Machine) -> Option<String> {
    let pem = std::fs::read(machine.paths.at(MAINTENANCE_CRT)).ok()?;
    Some(pki::pin(&CertificateDer::from_pem_slice(&pem).ok()?))
}

/// Accepts only clients with a certificate from the PEM bundle `ca`, of which `signer` is the machine CA.
pub(crate) fn joining(machine: &Machine, ca: &str, signer: &str) -> Result<Arc<rustls::ServerConfig>, daemon::Failure> {
    files::write_all(&machine.paths, &[Entry::public(MACHINE_CA, ca)])?;
    self_signed(machine, credentials::client_verifier(ca, signer, true)?)
}

/// Uses a self-signed certificate, which clients can verify only by the fingerprint on the console.
fn self_signed(
    machine: &Machine,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<rustls::ServerConfig>, daemon::Failure> {
    let request = IssueRequest {
        common_name: "corten maintenance".to_owned(),
        dns_names: vec!["localhost".to_owned()],
        usage: Usage::Server,
        valid_for_days: 365,
        ..IssueRequest::default()
    };
    let issued = pki::self_signed(&request)?;
    let paths = &machine.paths;
    let pin = pki::pin(&CertificateDer::from_pem_slice(issued.cert_pem.as_bytes())?);
    machine.console_info(&format!("to verify this machine, give cortenctl --fingerprint {pin}"));
    files::write_all(
        paths,
        &[Entry::public(MAINTENANCE_CRT, issued.cert_pem), Entry::secret(MAINTENANCE_KEY, issued.key_pem)],
    )?;
    Ok(server_config(verifier, daemon::tls::key_pair(&paths.at(MAINTENANCE_CRT), &paths.at(MAINTENANCE_KEY))?))
}
