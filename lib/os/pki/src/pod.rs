//! Keys for pod certificates (KEP-4317).

use rcgen::{CertificateParams, DistinguishedName, RsaKeySize};

use crate::authority::ED25519_PREFIX;
use crate::{Error, pem_text};

/// A new private key, and a signing request that proves possession of the key.
pub struct PodKey {
    /// A "PRIVATE KEY" PEM block.
    pub private_pem: String,
    /// A signing request in DER with nothing but the public key.
    pub stub_request: Vec<u8>,
}

impl PodKey {
    /// The valid values of `keyType` in a `podCertificate` projected volume.
    pub const TYPES: [&str; 6] = ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

    /// Generates a key of one of [`Self::TYPES`]. Generating an RSA key can take seconds.
    ///
    /// # Errors
    /// [`Error::Key`] for any other type, [`Error::Crypto`] if the crypto library cannot generate the key or sign.
    pub fn generate(key_type: &str) -> Result<Self, Error> {
        let key = match key_type {
            "RSA3072" => rcgen::KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_3072),
            "RSA4096" => rcgen::KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_4096),
            "ECDSAP256" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
            "ECDSAP384" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
            "ECDSAP521" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
            // Build the key from a random seed. rcgen would write PKCS#8 version 2, which some programs cannot read.
            "ED25519" => rcgen::KeyPair::try_from([ED25519_PREFIX, &rand::random::<[u8; 32]>()].concat()),
            _ => return Err(Error::Key(format!("unknown key type {key_type:?}"))),
        }?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        Ok(Self {
            private_pem: pem_text::encode("PRIVATE KEY", key.serialized_der()),
            stub_request: params.serialize_request(&key)?.der().to_vec(),
        })
    }
}
