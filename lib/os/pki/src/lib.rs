//! Certificates and keys: creates CAs, issues certificates, and verifies the certificates of peers.
//!
//! This crate chooses the algorithms (ECDSA P-256 for certificates, RSA 2048 for service account tokens), validity
//! periods and PEM encoding. It must never do I/O beyond the clock and the random source, or make authorization
//! decisions.
//!
//! Start reading at [`Ca`] and [`Roots`]. [`unverified_client`] is for servers that cannot be verified.

mod authority;
mod der;
#[cfg(test)]
mod fuzz;
mod info;
mod key;
mod name;
mod pem_text;
mod pod;
mod request;
#[cfg(test)]
mod tests;
mod tls;
mod token;
mod verify;

pub use authority::{Ca, IssueRequest, Issued, Usage, self_signed};
pub use info::{CertInfo, PeerIdentity, certificates_from_pem, fingerprint, is_issued_by, is_renewal, peer_identity};
pub use key::{KeyPair, csr, csr_for, service_account_key};
pub use pem_text::{certificate_pem, pem_blocks};
pub use pod::PodKey;
pub use request::{Requested, Uses, csr_key_fingerprint};
pub use tls::{
    certified_key, client_builder, crypto_provider, pin, pinned_client, pinned_client_with, possession_verifier,
    present, server_builder, unverified_client,
};
pub use token::bootstrap_token;
pub use verify::{Purpose, Roots, VerifyError};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("not a certificate: {0}")]
    Certificate(String),
    #[error("not a private key: {0}")]
    Key(String),
    /// The CSR is malformed or its signature is invalid.
    #[error("not a certificate signing request: {0}")]
    Request(String),
    #[error("the key does not belong to the certificate {0:?}")]
    Mismatch(String),
    #[error("the certificate {0:?} is not a certificate authority")]
    NotAnAuthority(String),
    #[error("the certificate {0:?} is not self-signed, so only the CA that issued it can renew it")]
    NotSelfSigned(String),
    #[error("{0:?} is not a valid name for a certificate")]
    Name(String),
    /// An [`IssueRequest`] supports at most one organization.
    #[error("a subject holds at most one organization, not {0}")]
    Organizations(usize),
    #[error("failed to create the certificate: {0}")]
    Crypto(#[from] rcgen::Error),
}

impl Error {
    fn no_certificate() -> Self {
        Self::Certificate("no certificate in the text".to_owned())
    }

    fn unsupported_key() -> Self {
        Self::Key("it must be RSA of 2048 to 8192 bits, ECDSA on P-256, P-384 or P-521, or Ed25519".to_owned())
    }
}

/// Returns the current Unix time in seconds.
#[must_use]
pub fn now() -> i64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| i64::try_from(d.as_secs()).unwrap_or(i64::MAX))
}
