//! Loads RSA and ECDSA keys for service account tokens from PEM files.

use std::path::Path;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header};
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::Error;

/// Length of a SubjectPublicKeyInfo on the curve P-384.
const P384_KEY_BYTES: usize = 120;

/// Private key that signs tokens.
pub struct Signer {
    /// RS256, ES256 or ES384, by the key's type.
    pub algorithm: Algorithm,
    /// Key ID for the token header.
    pub kid: String,
    pub key: EncodingKey,
    /// The JWT library would parse and check an RSA key for every token, which costs more than the signature.
    rsa: Option<RsaKeyPair>,
    public_pem: String,
}

/// Public key that verifies tokens.
#[derive(Clone)]
pub struct Verifier {
    /// RS256, ES256 or ES384, by the key's type.
    pub algorithm: Algorithm,
    /// Key ID: a digest of the public key, so that all servers agree on it.
    pub kid: String,
    pub key: DecodingKey,
    /// The key as published in the JWKS.
    pub jwk: Value,
}

impl Signer {
    /// Reads the private key from a PEM file.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|e| Error::Read(path.into(), e))?;
        Self::from_pem(&text).map_err(|reason| Error::Key(path.into(), reason))
    }

    /// Parses a PEM-encoded private key.
    pub fn from_pem(pem: &str) -> Result<Self, String> {
        // Normalize to PKCS#8, which the JWT library requires.
        let pair = pki::KeyPair::for_tokens(pem).map_err(|e| e.to_string())?;
        let verifier = Verifier::from_public_pem(pair.public_pem())?;
        let private = pair.private_pem().as_bytes();
        let key = match verifier.algorithm {
            Algorithm::ES256 | Algorithm::ES384 => EncodingKey::from_ec_pem(private),
            _ => EncodingKey::from_rsa_pem(private),
        }
        .map_err(|e| e.to_string())?;
        let rsa = (verifier.algorithm == Algorithm::RS256).then(|| RsaKeyPair::from_der(key.as_bytes()));
        let rsa = rsa.transpose().map_err(|e| e.to_string())?;
        Ok(Self {
            algorithm: verifier.algorithm,
            kid: verifier.kid,
            key,
            rsa,
            public_pem: pair.public_pem().to_owned(),
        })
    }

    /// Returns a token in the compact form of RFC 7515.
    pub fn sign(&self, claims: &impl Serialize) -> Result<String, daemon::Failure> {
        let header = Header { typ: None, kid: Some(self.kid.clone()), ..Header::new(self.algorithm) };
        let Some(rsa) = &self.rsa else { return Ok(jsonwebtoken::encode(&header, claims, &self.key)?) };
        let parts = [serde_json::to_vec(&header)?, serde_json::to_vec(claims)?];
        let message = parts.map(|json| URL_SAFE_NO_PAD.encode(json)).join(".");
        let mut signature = vec![0; rsa.public_modulus_len()];
        rsa.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message.as_bytes(), &mut signature)?;
        Ok(format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the matching public key.
    #[expect(clippy::expect_used, reason = "from_pem read this very text")]
    pub fn verifier(&self) -> Verifier {
        Verifier::from_public_pem(&self.public_pem).expect("a public key read before")
    }
}

impl Verifier {
    /// Reads all keys from a PEM file.
    pub fn load(path: &Path) -> Result<Vec<Self>, Error> {
        let text = std::fs::read_to_string(path).map_err(|e| Error::Read(path.into(), e))?;
        Self::from_pem(&text).map_err(|reason| Error::Key(path.into(), reason))
    }

    /// Parses all keys in a PEM text, deriving public keys from private ones and certificates.
    pub fn from_pem(text: &str) -> Result<Vec<Self>, String> {
        let mut found = Vec::new();
        for block in blocks(text) {
            let label = block.lines().next().unwrap_or_default();
            if label.contains("PUBLIC KEY") {
                found.push(Self::from_public_pem(&block)?);
            } else if label.contains("BEGIN CERTIFICATE-") {
                let certificate = pki::CertInfo::from_pem(&block).map_err(|e| e.to_string())?;
                found.push(Self::from_public_pem(&certificate.public_pem())?);
            } else if label.contains("PRIVATE KEY") {
                let pair = pki::KeyPair::for_tokens(&block).map_err(|e| e.to_string())?;
                found.push(Self::from_public_pem(pair.public_pem())?);
            }
        }
        if found.is_empty() { Err("contains no PEM-encoded key".into()) } else { Ok(found) }
    }

    fn from_public_pem(pem: &str) -> Result<Self, String> {
        let rsa = DecodingKey::from_rsa_pem(pem.as_bytes()).map(|k| (k, Algorithm::RS256));
        let (key, algorithm) = rsa
            .or_else(|_| DecodingKey::from_ec_pem(pem.as_bytes()).map(|k| (k, Algorithm::ES256)))
            .map_err(|_| "is neither an RSA nor an ECDSA key".to_owned())?;
        let body: String = pem.lines().filter(|l| !l.starts_with("-----")).map(str::trim).collect();
        let der = STANDARD.decode(body).map_err(|e| e.to_string())?;
        let kid = URL_SAFE_NO_PAD.encode(Sha256::digest(&der));
        let is_p384 = algorithm == Algorithm::ES256 && der.len() == P384_KEY_BYTES;
        let algorithm = if is_p384 { Algorithm::ES384 } else { algorithm };
        let jwk = Jwk::from_decoding_key(&key, Some(algorithm)).map_err(|e| e.to_string())?;
        let mut jwk = serde_json::to_value(jwk).map_err(|e| e.to_string())?;
        jwk["kid"] = json!(kid);
        jwk["use"] = json!("sig");
        if algorithm == Algorithm::ES256 && jwk["crv"] != "P-256" {
            return Err(format!("is an ECDSA key on {}; only P-256 and P-384 are supported", jwk["crv"]));
        }
        Ok(Self { algorithm, kid, key, jwk })
    }

    pub fn algorithm_name(&self) -> &'static str {
        match self.algorithm {
            Algorithm::ES256 => "ES256",
            Algorithm::ES384 => "ES384",
            _ => "RS256",
        }
    }
}

fn blocks(text: &str) -> Vec<String> {
    let mut out = Vec::new();
    let mut current: Option<String> = None;
    for line in text.lines() {
        if line.starts_with("-----BEGIN ") {
            current = Some(String::new());
        }
        if let Some(block) = &mut current {
            block.push_str(line);
            block.push('\n');
            if line.starts_with("-----END ") {
                out.extend(current.take());
            }
        }
    }
    out
}
