//! Verification of a server's certificate. As in Go, a certificate that is itself in the bundle needs no issuer and may
//! be marked as a CA, which is what `openssl req -x509` produces.

use super::Error;
use apimachinery::time;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use x509_parser::prelude::{GeneralName, X509Certificate, parse_x509_certificate};

const SYSTEM_CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
const UNKNOWN_AUTHORITY: &str = "certificate signed by unknown authority";

static SYSTEM: LazyLock<Arc<Verifier>> =
    LazyLock::new(|| Arc::new(Verifier::trusting(&std::fs::read(SYSTEM_CA_BUNDLE).unwrap_or_default())));

/// Reports a refusal as [`rustls::Error::General`] with Go's text.
#[derive(Debug)]
pub struct Verifier {
    bundle: Vec<CertificateDer<'static>>,
    /// `None` if the bundle has no usable certificate.
    chains: Option<Arc<WebPkiServerVerifier>>,
}

impl Verifier {
    /// Trusts a PEM bundle, or the system's if it is empty.
    pub fn new(bundle: &[u8]) -> Result<Arc<Self>, Error> {
        if bundle.is_empty() {
            return Ok(SYSTEM.clone());
        }
        Some(Self::trusting(bundle)).filter(|verifier| verifier.chains.is_some()).map(Arc::new).ok_or(Error::CaBundle)
    }

    fn trusting(pem: &[u8]) -> Self {
        daemon::tls::install_provider();
        let bundle: Vec<_> = CertificateDer::pem_slice_iter(pem).map_while(Result::ok).collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(bundle.iter().cloned());
        Self { bundle, chains: WebPkiServerVerifier::builder(Arc::new(roots)).build().ok() }
    }

    fn chains(&self) -> Result<&WebPkiServerVerifier, rustls::Error> {
        self.chains.as_deref().ok_or_else(|| rustls::Error::General(UNKNOWN_AUTHORITY.into()))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let (_, parsed) = parse_x509_certificate(leaf).map_err(|_| CertificateError::BadEncoding)?;
        if let Some(reason) = outside_validity(&parsed, now.as_secs().cast_signed()) {
            return Err(rustls::Error::General(reason));
        }
        if ParsedCertificate::try_from(leaf).and_then(|leaf| verify_server_name(&leaf, name)).is_err() {
            return Err(rustls::Error::General(wrong_name(&parsed, name)));
        }
        if self.bundle.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) {
            return Ok(ServerCertVerified::assertion());
        }
        self.chains()?.verify_server_cert(leaf, intermediates, name, ocsp, now).map_err(|error| {
            let reason = match error {
                rustls::Error::InvalidCertificate(
                    CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
                ) => "certificate specifies an incompatible key usage",
                _ => UNKNOWN_AUTHORITY,
            };
            rustls::Error::General(reason.into())
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains()?.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains()?.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.supported_schemes()
    }
}

fn outside_validity(certificate: &X509Certificate<'_>, now: i64) -> Option<String> {
    let (from, until) = (certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp());
    let (side, bound) = [("before", from), ("after", until)][usize::from(now > until)];
    let text = |seconds| jiff::Timestamp::from_second(seconds).map(time::rfc3339).unwrap_or_default();
    (!(from..=until).contains(&now)).then(|| {
        format!("certificate has expired or is not yet valid: current time {} is {side} {}", text(now), text(bound))
    })
}

fn wrong_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> String {
    let (is_address, name) = (matches!(name, ServerName::IpAddress(_)), name.to_str());
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    let of_same_type = |alternative: &GeneralName<'_>| match *alternative {
        GeneralName::DNSName(name) if !is_address => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) if is_address => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
        }
        _ => None,
    };
    let valid: Vec<String> =
        alternatives.iter().flat_map(|a| &a.value.general_names).filter_map(of_same_type).collect();
    let in_common_name = certificate.subject().iter_common_name().any(|common| common.as_str() == Ok(&name));
    match () {
        () if alternatives.is_none() && in_common_name && !is_address => {
            "certificate relies on legacy Common Name field, use SANs instead".into()
        }
        () if !valid.is_empty() => format!("certificate is valid for {}, not {name}", valid.join(", ")),
        () if is_address => format!("cannot validate certificate for {name} because it doesn't contain any IP SANs"),
        () => format!("certificate is not valid for any names, but wanted to match {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Made by `openssl req -x509` for `hook.default.svc`, and so marked as a CA. Valid for two days from [`ISSUED`].
    const SELF_SIGNED: &str = "\
-----BEGIN CERTIFICATE-----
MIIBkTCCATagAwIBAgIUBnA5S3QOfDdueVnYgDKXaSRF8tIwCgYIKoZIzj0EAwIw
DzENMAsGA1UEAwwEaG9vazAeFw0yNjEyMjYwNjAwMTdaFw0yNjEyMjgwNjAwMTda
MA8xDTALBgNVBAMMBGhvb2swWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAQreoYE
/me645DLdwCgjWG1T5rV5Eb8GBbI+BnZYMmWvyaToRKhJT9Vljd+q4IENbM0V0lx
SRsmnLDN9LLC6T0io3AwbjAdBgNVHQ4EFgQUZnpn0j44JXv5YhSiuCbu67KspvMw
HwYDVR0jBBgwFoAUZnpn0j44JXv5YhSiuCbu67KspvMwDwYDVR0TAQH/BAUwAwEB
/zAbBgNVHREEFDASghBob29rLmRlZmF1bHQuc3ZjMAoGCCqGSM49BAMCA0kAMEYC
IQDpIkQeeYc79ODrxqbHoyCi8CKHlyU9Mv2laU1Np6mxdwIhAKQXF+bCph6zkHhv
LCBRGiSdtDLx+lXMAbUdncc26zQf
-----END CERTIFICATE-----
";
    const ISSUED: u64 = 1_798_264_817;

    #[test]
    fn a_certificate_in_the_bundle_needs_only_its_name_and_dates() {
        let leaf = CertificateDer::from_pem_slice(SELF_SIGNED.as_bytes()).expect("PEM");
        let stranger = pki::Ca::generate("stranger").expect("a CA").cert_pem().to_owned();
        let table = [
            (SELF_SIGNED, "hook.default.svc", ISSUED, ""),
            (&stranger, "hook.default.svc", ISSUED, UNKNOWN_AUTHORITY),
            (SELF_SIGNED, "other", ISSUED, "certificate is valid for hook.default.svc, not other"),
            (SELF_SIGNED, "192.0.2.1", ISSUED, "for 192.0.2.1 because it doesn't contain any IP SANs"),
            (SELF_SIGNED, "hook.default.svc", ISSUED - 1, "is before 2026-12-26T06:00:17Z"),
            (SELF_SIGNED, "hook.default.svc", 2 * ISSUED, "is after 2026-12-28T06:00:17Z"),
        ];
        for (bundle, name, now, want) in table {
            let verifier = Verifier::new(bundle.as_bytes()).expect("a bundle");
            let (name, now) = (name.try_into().expect("a name"), UnixTime::since_unix_epoch(Duration::from_secs(now)));
            let got = verifier.verify_server_cert(&leaf, &[], &name, &[], now).err().map(|error| error.to_string());
            assert!(got.as_ref().map_or(want.is_empty(), |got| !want.is_empty() && got.ends_with(want)), "{got:?}");
        }
    }
}
