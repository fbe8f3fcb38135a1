//! The certificate verifier that all of Corten uses.
//!
//! It follows the rules of Go's `x509.Certificate.Verify`, because users bring certificates that were made for Go
//! programs: X.509 version 1, a leaf marked as a CA, or a leaf that is its own trust anchor. Two things that Go accepts
//! are rejected on purpose: RSA keys below 2048 bits, and CAs that require explicit policies.

mod certificate;
mod chain;
mod constraints;
mod error;
mod hostname;
pub(crate) mod signature;

use std::sync::Arc;

use rustls_pki_types::{CertificateDer, ServerName};

pub(crate) use certificate::Certificate;
pub use error::VerifyError;

use crate::{Error, pem_text};

/// The role in which a peer presents its certificate.
#[derive(Clone, Copy, Debug)]
pub enum Purpose<'a> {
    Client,
    Server(&'a ServerName<'a>),
}

/// A set of trusted certificates, which is cheap to clone. The default is empty and trusts nobody.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roots(Arc<[Root]>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Root {
    /// False if the root stays trusted after its expiry. See [`Roots::even_if_expired`].
    expires: bool,
    subject: Vec<u8>,
    der: CertificateDer<'static>,
}

impl Roots {
    /// Reads a bundle. Like Go's `AppendCertsFromPEM`, it skips whatever is not a well-formed certificate.
    ///
    /// # Errors
    /// The bundle contains no well-formed certificate.
    pub fn from_pem(bundle: &[u8]) -> Result<Self, Error> {
        let root = |der: CertificateDer<'static>| {
            let subject = Certificate::parse(&der).ok()?.subject().to_vec();
            Some(Root { expires: true, subject, der })
        };
        let roots: Arc<[Root]> = pem_text::sections(bundle).filter_map(root).collect();
        if roots.is_empty() { Err(Error::no_certificate()) } else { Ok(Self(roots)) }
    }

    /// Returns roots that stay trusted after they have expired, which RFC 5280 allows but Go does not. Use this only to
    /// let an administrator replace an expired CA.
    #[must_use]
    pub fn even_if_expired(&self) -> Self {
        Self(self.0.iter().map(|root| Root { expires: false, ..root.clone() }).collect())
    }

    /// Verifies a peer's certificates, with the leaf first and the others in any order, and returns the time at which
    /// the path to the root expires. Times are seconds since 1970. The caller must check that the peer holds the key.
    ///
    /// # Errors
    /// No path to a root is valid for the purpose.
    pub fn verify(&self, presented: &[CertificateDer<'_>], purpose: Purpose<'_>, now: i64) -> Result<i64, VerifyError> {
        let parsed = presented.iter().map(|der| Certificate::parse(der)).collect::<Result<Vec<_>, _>>()?;
        let (leaf, intermediates) = parsed.split_first().ok_or(VerifyError::Malformed("certificate"))?;
        leaf.check_usable(now)?;
        if let Purpose::Server(name) = purpose {
            hostname::check(leaf, name)?;
        }
        chain::build(leaf, intermediates, &self.0, purpose, now)
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|root| root.subject.as_slice())
    }
}
