//! Trust in one certificate. A BMC's is usually self-signed, expired and made out to another name.

use std::sync::OnceLock;

use pki::Roots;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

/// Unlike `pki::pinned_client`, it compares the whole fingerprint, tells the one that it saw, and takes the old
/// formats of certificates that [`Roots`] takes.
#[derive(Debug)]
pub struct Pin {
    pub fingerprint: String,
    pub refused: OnceLock<String>,
}

impl ServerCertVerifier for Pin {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let seen = pki::fingerprint(leaf);
        if seen == self.fingerprint {
            return Ok(ServerCertVerified::assertion());
        }
        let _ = self.refused.set(seen);
        Err(CertificateError::UnknownIssuer.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Roots::default().verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Roots::default().verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Roots::default().supported_verify_schemes()
    }
}
