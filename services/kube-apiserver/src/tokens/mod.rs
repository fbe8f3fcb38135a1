//! Service account tokens: JWTs bound to an account and usually a pod. They are issued on request, never stored, and
//! invalid once a bound object is deleted.
//!
//! [`keys`] loads the keys, [`claims`] builds and validates claims, [`cache`] caches signature checks, and [`request`]
//! serves the token subresource.

mod cache;
pub mod claims;
pub mod keys;

#[cfg(test)]
mod tests;

pub use claims::{Bound, LEEWAY, VerifiedToken};

use std::path::PathBuf;

use jsonwebtoken::Validation;
use serde_json::{Value, json};

use crate::config::Config;
use cache::SignatureCache;
use keys::{Signer, Verifier};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}: {1}")]
    Read(PathBuf, std::io::Error),
    #[error("{0}: {1}")]
    Key(PathBuf, String),
}

/// Issuer and verifier of service account tokens.
pub struct Tokens {
    signer: Signer,
    verifiers: Vec<Verifier>,
    cache: SignatureCache,
    issuers: Vec<String>,
    audiences: Vec<String>,
    jwks_uri: Option<String>,
    extends_expiration: bool,
}

impl Tokens {
    /// Loads the key files given by the flags.
    pub fn new(config: &Config) -> Result<Self, Error> {
        let signer = Signer::load(&config.service_account_signing_key_file)?;
        let mut verifiers = vec![signer.verifier()];
        for path in &config.service_account_key_file {
            for verifier in Verifier::load(path)? {
                if !verifiers.iter().any(|v| v.kid == verifier.kid) {
                    verifiers.push(verifier);
                }
            }
        }
        Ok(Self {
            signer,
            verifiers,
            cache: SignatureCache::default(),
            issuers: config.service_account_issuer.clone(),
            audiences: config.audiences().to_vec(),
            jwks_uri: config.service_account_jwks_uri.clone(),
            extends_expiration: config.service_account_extend_token_expiration,
        })
    }

    /// Returns this server's audiences, the default for new tokens.
    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    fn issuer(&self) -> &str {
        self.issuers.first().map_or("", String::as_str)
    }

    /// Signs a token that is valid for `seconds` from the Unix time `now`.
    pub fn issue(&self, bound: &Bound, audiences: &[String], seconds: i64, now: i64) -> Result<String, String> {
        let extend = self.extends_expiration && audiences.iter().all(|a| self.audiences.contains(a));
        let claims = claims::build(self.issuer(), bound, audiences, claims::Lifetime { seconds, now, extend });
        self.signer.sign(&claims).map_err(|e| e.to_string())
    }

    /// Runs all checks that do not need the store. Empty `audiences` default to this server's.
    pub fn verify(&self, token: &str, audiences: &[String]) -> Result<VerifiedToken, String> {
        let claims = self.cache.claims(token, || self.verify_signature(token))?;
        let requested = if audiences.is_empty() { &self.audiences } else { audiences };
        claims::check(&claims, &self.issuers, requested, jsonwebtoken::get_current_timestamp().cast_signed())
    }

    /// Returns the claims if one of the keys verifies the signature.
    fn verify_signature(&self, token: &str) -> Result<Value, String> {
        let header = jsonwebtoken::decode_header(token).map_err(|e| format!("invalid bearer token: {e}"))?;
        let candidates = self
            .verifiers
            .iter()
            .filter(|v| header.kid.as_ref().is_none_or(|kid| *kid == v.kid) && v.algorithm == header.alg);
        for verifier in candidates {
            // Verify only the signature; `claims::check` checks times and audiences, where that is testable.
            let mut validation = Validation::new(verifier.algorithm);
            validation.validate_exp = false;
            validation.validate_aud = false;
            validation.required_spec_claims.clear();
            if let Ok(data) = jsonwebtoken::decode::<Value>(token, &verifier.key, &validation) {
                return Ok(data.claims);
            }
        }
        Err("invalid bearer token: no key of this cluster has signed it".into())
    }

    /// /openid/v1/jwks: the public keys.
    pub fn jwks(&self) -> Value {
        json!({"keys": self.verifiers.iter().map(|v| v.jwk.clone()).collect::<Vec<_>>()})
    }

    /// /.well-known/openid-configuration, for verifiers that only know the issuer.
    pub fn openid_configuration(&self) -> Value {
        let mut algorithms: Vec<&str> = self.verifiers.iter().map(Verifier::algorithm_name).collect();
        algorithms.sort_unstable();
        algorithms.dedup();
        let below_issuer = format!("{}/openid/v1/jwks", self.issuer().trim_end_matches('/'));
        json!({
            "issuer": self.issuer(),
            "jwks_uri": self.jwks_uri.as_ref().unwrap_or(&below_issuer),
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": algorithms,
        })
    }
}
