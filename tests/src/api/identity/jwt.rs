//! Signs and parses JWTs, both genuine and forged.

use anyhow::{Context as _, Result};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header};
use pki::KeyPair;
use serde_json::{Value, json};

/// Signs claims with the algorithm that fits the key.
pub fn sign(key: &str, kid: &str, claims: &Value) -> Result<String> {
    let (algorithm, key) = match EncodingKey::from_rsa_pem(key.as_bytes()) {
        Ok(key) => (Algorithm::RS256, key),
        Err(_) => (Algorithm::ES256, EncodingKey::from_ec_pem(key.as_bytes())?),
    };
    let mut header = Header::new(algorithm);
    header.kid = Some(kid.to_owned());
    Ok(jsonwebtoken::encode(&header, claims, &key)?)
}

/// Decodes the claims without verifying them.
pub fn claims(token: &str) -> Result<Value> {
    Ok(jsonwebtoken::dangerous::insecure_decode_claims(token)?)
}

/// Returns the key ID in the token's header.
pub fn kid(token: &str) -> Result<String> {
    jsonwebtoken::decode_header(token)?.kid.context("the token has no key ID")
}

/// Formats an ECDSA key as a JWK.
pub fn to_jwk(key: &KeyPair, kid: &str) -> Result<Value> {
    let public = DecodingKey::from_ec_pem(key.public_pem().as_bytes())?;
    let mut jwk = serde_json::to_value(Jwk::from_decoding_key(&public, Some(Algorithm::ES256))?)?;
    jwk["kid"] = json!(kid);
    Ok(jwk)
}

/// Returns the Unix time in seconds.
pub fn now() -> i64 {
    pki::now()
}
