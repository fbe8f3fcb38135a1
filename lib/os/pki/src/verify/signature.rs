//! Signatures of certificates, requests and handshakes, checked with the algorithms of rustls's provider.

use std::sync::LazyLock;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls_pki_types::SignatureVerificationAlgorithm;
use x509_parser::asn1_rs::BitString;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::{AlgorithmIdentifier, SubjectPublicKeyInfo};

use super::VerifyError;
use crate::der;

pub static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| default_provider().signature_verification_algorithms);

/// The OIDs and names of insecure algorithms. The provider supports none of them; they are listed for a clear error.
const INSECURE: [(&str, &str); 3] =
    [("1.2.840.113549.1.1.4", "MD5-RSA"), ("1.2.840.113549.1.1.5", "SHA1-RSA"), ("1.2.840.10045.4.1", "ECDSA-SHA1")];

/// Checks the signature of a certificate or request.
pub fn check(
    key: &SubjectPublicKeyInfo<'_>,
    algorithm: &AlgorithmIdentifier<'_>,
    message: &[u8],
    signature: &BitString<'_>,
) -> Result<(), VerifyError> {
    let dotted = algorithm.algorithm.to_id_string();
    if let Some((_, name)) = INSECURE.iter().find(|(oid, _)| *oid == dotted) {
        return Err(VerifyError::InsecureAlgorithm(name));
    }
    // A valid signature is a whole number of bytes.
    if signature.unused_bits != 0 {
        return Err(VerifyError::Signature);
    }
    // Match the algorithm by its OID only, because tools encode its parameters in several ways. The parameters matter
    // only for RSA-PSS, where they select the hash, so all three PSS hashes are tried.
    let oid = der::element(der::OID, &[algorithm.algorithm.as_bytes()]);
    let named = ALGORITHMS.all.iter().copied().filter(|known| known.signature_alg_id().starts_with(&oid));
    check_with(key, named, message, &signature.data)
}

/// Checks a signature with those of the `algorithms` that fit the key's type and curve.
pub fn check_with(
    key: &SubjectPublicKeyInfo<'_>,
    algorithms: impl Iterator<Item = &'static dyn SignatureVerificationAlgorithm>,
    message: &[u8],
    signature: &[u8],
) -> Result<(), VerifyError> {
    check_key_size(key)?;
    // A SubjectPublicKeyInfo is a sequence of the key's algorithm identifier and the key itself.
    let parts = der::sequence(key.raw).unwrap_or_default();
    let [key_type, _] = parts.as_slice() else { return Err(VerifyError::Malformed("public key")) };
    let mut fitting = algorithms.filter(|known| *known.public_key_alg_id() == *key_type.content).peekable();
    if fitting.peek().is_none() {
        return Err(VerifyError::UnknownAlgorithm);
    }
    let is_valid =
        fitting.any(|known| known.verify_signature(&key.subject_public_key.data, message, signature).is_ok());
    if is_valid { Ok(()) } else { Err(VerifyError::Signature) }
}

/// Rejects RSA keys of an unsupported size. The provider would reject them too, but without saying why.
pub fn check_key_size(key: &SubjectPublicKeyInfo<'_>) -> Result<(), VerifyError> {
    let Ok(PublicKey::RSA(rsa)) = key.parsed() else { return Ok(()) };
    // DER prefixes a zero byte to keep the number positive, which does not count towards the size.
    let modulus_bytes = rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
    match 8 * modulus_bytes {
        2048..=8192 => Ok(()),
        bits => Err(VerifyError::KeySize(bits)),
    }
}
