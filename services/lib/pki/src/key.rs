//! Private keys in PKCS#8 PEM, and CSR generation.

use rcgen::{CertificateParams, DnType, SanType};

use crate::{Error, IssueRequest};

/// A PEM-encoded private and public key.
pub struct KeyPair {
    private_pem: String,
    public_pem: String,
}

impl KeyPair {
    /// Generates an ECDSA P-256 key.
    pub fn generate() -> Result<Self, Error> {
        Ok(Self::wrap(&rcgen::KeyPair::generate()?))
    }

    /// Reads a private key (PKCS#8, SEC1 or PKCS#1).
    pub fn from_pem(pem: &str) -> Result<Self, Error> {
        Ok(Self::wrap(&parse(pem)?))
    }

    fn wrap(key: &rcgen::KeyPair) -> Self {
        Self { private_pem: key.serialize_pem(), public_pem: key.public_key_pem() }
    }

    /// Returns a "PRIVATE KEY" PEM block.
    #[must_use]
    pub fn private_pem(&self) -> &str {
        &self.private_pem
    }

    /// Returns a "PUBLIC KEY" PEM block.
    #[must_use]
    pub fn public_pem(&self) -> &str {
        &self.public_pem
    }
}

/// Generates a signing key for service account tokens. It is RSA 2048, because tokens are verified far more often than
/// signed and RSA verifies fastest.
pub fn service_account_key() -> Result<KeyPair, Error> {
    Ok(KeyPair::wrap(&rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256)?))
}

/// Creates a CSR whose subject is only a hint: the signer sets the real one.
pub fn csr(key: &KeyPair, common_name: &str) -> Result<String, Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    Ok(params.serialize_request(&parse(key.private_pem())?)?.pem()?)
}

/// Creates a CSR with the subject and SANs of `wanted`. The signer decides lifetime and usages.
pub fn csr_for(key: &KeyPair, requested: &IssueRequest) -> Result<String, Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    for organization in &requested.organizations {
        params.distinguished_name.push(DnType::OrganizationName, organization);
    }
    params.distinguished_name.push(DnType::CommonName, &requested.common_name);
    for name in &requested.dns_names {
        let name = name.as_str().try_into().map_err(|_| Error::Name(name.clone()))?;
        params.subject_alt_names.push(SanType::DnsName(name));
    }
    params.subject_alt_names.extend(requested.ips.iter().copied().map(SanType::IpAddress));
    Ok(params.serialize_request(&parse(key.private_pem())?)?.pem()?)
}

pub(crate) fn parse(pem: &str) -> Result<rcgen::KeyPair, Error> {
    rcgen::KeyPair::from_pem(pem).map_err(|e| Error::Key(e.to_string()))
}
