//! Verifies client certificates during a TLS handshake.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::possession;
use crate::verify::signature::ALGORITHMS;
use crate::{Purpose, Roots, VerifyError};

#[derive(Debug)]
struct ClientVerifier {
    /// `None` leaves the chain to be verified after the handshake.
    roots: Option<Roots>,
    is_mandatory: bool,
    /// A CA that stays trusted after it has expired, and the recovery group. Only clients in this organization
    /// (Kubernetes group) may use the expired CA.
    recovery: Option<(Roots, &'static str)>,
    /// The subjects of the CAs that the server advertises when it asks for a certificate.
    hints: Vec<DistinguishedName>,
}

impl Roots {
    /// Builds a verifier that ends the handshake at an invalid certificate.
    #[must_use]
    pub fn client_verifier(&self, is_mandatory: bool) -> Arc<dyn ClientCertVerifier> {
        Arc::new(ClientVerifier { roots: Some(self.clone()), is_mandatory, recovery: None, hints: hints([self]) })
    }

    /// Like [`Self::client_verifier`], but clients in the organization `recovery_group` are still accepted after
    /// `recovery_ca` has expired, because they need access to replace that CA. Their own certificates must not have
    /// expired.
    #[must_use]
    pub fn client_verifier_with_recovery(
        &self,
        is_mandatory: bool,
        recovery_ca: &Roots,
        recovery_group: &'static str,
    ) -> Arc<dyn ClientCertVerifier> {
        let recovery = Some((recovery_ca.even_if_expired(), recovery_group));
        Arc::new(ClientVerifier { roots: Some(self.clone()), is_mandatory, recovery, hints: hints([self]) })
    }
}

/// Builds a verifier that asks for a certificate from the `wanted` roots, but accepts any certificate whose key the
/// client holds, like Go's `RequestClientCert`. The caller must check the certificate with [`Roots::verify`] before
/// trusting it.
pub fn possession_verifier<'a>(wanted: impl IntoIterator<Item = &'a Roots>) -> Arc<dyn ClientCertVerifier> {
    Arc::new(ClientVerifier { roots: None, is_mandatory: false, recovery: None, hints: hints(wanted) })
}

fn hints<'a>(all: impl IntoIterator<Item = &'a Roots>) -> Vec<DistinguishedName> {
    all.into_iter().flat_map(Roots::subjects).map(|subject| subject.to_vec().into()).collect()
}

/// Picks the rustls error that results in the right TLS alert. The alert is all that the client learns.
fn to_rustls_error(error: VerifyError) -> CertificateError {
    match error {
        VerifyError::UnknownAuthority => CertificateError::UnknownIssuer,
        // A trusted CA has the issuer's name, but has not signed the certificate.
        VerifyError::Candidate { reason, .. } if *reason == VerifyError::Signature => CertificateError::UnknownIssuer,
        VerifyError::Expired { .. } => CertificateError::Expired,
        VerifyError::NotYetValid { .. } => CertificateError::NotValidYet,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.roots.is_some() || !self.hints.is_empty()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ClientCertVerified::assertion()) };
        let presented = [std::slice::from_ref(leaf), intermediates].concat();
        let verify = |roots: &Roots| roots.verify(&presented, Purpose::Client, now.as_secs().cast_signed());
        let Err(error) = verify(roots) else { return Ok(ClientCertVerified::assertion()) };
        // Accept a member of the recovery group if only the CA has expired, so that the CA can still be replaced.
        if matches!(error, VerifyError::Expired { .. })
            && let Some((recovery_ca, recovery_group)) = &self.recovery
            && crate::peer_identity(leaf)
                .is_ok_and(|peer| peer.organizations.iter().any(|group| group == recovery_group))
            && verify(recovery_ca).is_ok()
        {
            return Ok(ClientCertVerified::assertion());
        }
        Err(to_rustls_error(error).into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        possession::tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        possession::tls13(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
