//! The client of a Tang key server: the McCallum-Relyea exchange on the curve P-521.
//!
//! The secret is the result of ECDH between the server's key and a key of ours, whose private half is then discarded.
//! To recover the secret, we blind our public key by adding a random point, have the server multiply the sum by its
//! private key, and remove the blinding from the result. Neither the server nor the network learns the secret, so plain
//! or unverified HTTP is enough.

mod jwk;
#[cfg(test)]
mod tests;

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use p521::elliptic_curve::point::AffineCoordinates as _;
use p521::elliptic_curve::sec1::ToSec1Point as _;
use p521::{ProjectivePoint, PublicKey, SecretKey};
use serde_json::{Value, json};

use crate::Secret;
use jwk::decode;

/// The type of the LUKS2 token.
pub const TOKEN: &str = "corten-tang";

/// The reason why an exchange failed, as a phrase that follows the server's name.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it has not signed its keys with the key that keyServer.thumbprint names; see tang-show-keys")]
    Untrusted,
    #[error("a key is missing, or is not a point on the curve P-521")]
    Key,
    #[error(transparent)]
    Random(#[from] std::io::Error),
}

/// Makes a new secret of 66 bytes from the server's *advertisement*, its answer to `GET /adv`. Also returns the LUKS2
/// token, which holds the public keys that are needed to recover the secret.
///
/// # Errors
/// The key with this SHA-256 `thumbprint` has not signed the advertisement.
pub fn bind(advertisement: &Value, url: &str, thumbprint: &str) -> Result<(Secret, Value), Error> {
    let theirs = exchange_key(advertisement, thumbprint).ok_or(Error::Untrusted)?;
    let ours = generate()?;
    let [server, client] = [&theirs, &ours.public_key()].map(jwk::of);
    let token = json!({"type": TOKEN, "url": url, "thumbprint": thumbprint, "server": server, "client": client});
    Ok((secret(shared_point(&ours, &theirs)), token))
}

/// One attempt to get the secret of a token: POST `request` to `url`, and pass the answer to [`Recovery::finish`].
pub struct Recovery {
    pub url: String,
    pub request: Value,
    server: PublicKey,
    blinding: SecretKey,
}

impl Recovery {
    /// Blinds the token's client key by adding a new random key to it.
    ///
    /// # Errors
    /// The token is damaged.
    pub fn new(token: &Value) -> Result<Recovery, Error> {
        let server = jwk::parse(&token["server"]).ok_or(Error::Key)?;
        let client = jwk::parse(&token["client"]).ok_or(Error::Key)?;
        let blinding = generate()?;
        let blinded = client.to_projective() + blinding.public_key().to_projective();
        let request = jwk::of(&PublicKey::from_affine(blinded.to_affine()).map_err(|_| Error::Key)?);
        let url = format!("{}/rec/{}", token["url"].as_str().unwrap_or_default(), jwk::thumbprint(&server));
        Ok(Recovery { url, request, server, blinding })
    }

    /// Removes the blinding from the server's response. If the server is an impostor, the result is a wrong secret that
    /// unlocks nothing.
    ///
    /// # Errors
    /// The answer is not a point on the curve.
    pub fn finish(self, answer: &Value) -> Result<Secret, Error> {
        let answer = jwk::parse(answer).ok_or(Error::Key)?;
        Ok(secret(answer.to_projective() - shared_point(&self.blinding, &self.server)))
    }
}

/// Returns the server's key for the exchange (algorithm `ECMR`) from its advertisement, which is a key set in a JWS
/// (RFC 7515). Returns `None` unless the key with this `thumbprint` has signed the advertisement.
fn exchange_key(advertisement: &Value, thumbprint: &str) -> Option<PublicKey> {
    let payload = advertisement["payload"].as_str()?;
    let set: Value = serde_json::from_slice(&decode(&advertisement["payload"])?).ok()?;
    let keys = set["keys"].as_array()?;
    let signer = keys.iter().filter_map(jwk::parse).find(|key| jwk::thumbprint(key) == thumbprint)?;
    let compress = false;
    let signer = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, signer.to_sec1_point(compress));
    let is_valid = |entry: &Value| {
        let message = format!("{}.{payload}", entry["protected"].as_str().unwrap_or_default());
        decode(&entry["signature"]).is_some_and(|signature| signer.verify(message.as_bytes(), &signature).is_ok())
    };
    // A JWS with a single signature may have it at the top level instead of in `signatures`.
    let mut signatures = advertisement["signatures"].as_array().into_iter().flatten();
    let is_signed = signatures.any(is_valid) || is_valid(advertisement);
    if !is_signed {
        return None;
    }
    keys.iter().filter(|key| key["alg"] == "ECMR").find_map(jwk::parse)
}

/// Generates a random private key. This fails if the random number exceeds the order of the curve's group, which has a
/// chance below 1 in 2²⁵⁶.
fn generate() -> Result<SecretKey, Error> {
    let mut bytes = Secret::random(jwk::COORDINATE_BYTES)?;
    // 66 bytes have 528 bits. Clear the top 7 to leave 521.
    bytes[0] &= 1;
    SecretKey::from_slice(&bytes).map_err(|_| Error::Key)
}

fn shared_point(ours: &SecretKey, theirs: &PublicKey) -> ProjectivePoint {
    theirs.to_projective() * *ours.to_nonzero_scalar()
}

fn secret(shared: ProjectivePoint) -> Secret {
    shared.to_affine().x().to_vec().into()
}
