//! Signs and verifies the manifests of system images and driver layers.
//!
//! A signed manifest is two lines: JSON, and the base64 of its Ed25519 signature. This crate owns that format and the
//! keys, so that tools which only describe an image need no cryptography. The crate must never do I/O or parse an
//! unverified manifest. Start reading at [`verify`].

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use release::{Error, LayerManifest, Manifest};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub type PublicKey = [u8; 32];

/// A kind of manifest that can be signed.
pub trait Signable: Serialize + DeserializeOwned {
    /// A prefix that is signed together with the JSON, so that a signature for one kind of manifest is not valid for
    /// any other kind.
    const CONTEXT: &str;
}

impl Signable for Manifest {
    const CONTEXT: &str = "corten upgrade manifest v1\n";
}

impl Signable for LayerManifest {
    const CONTEXT: &str = "corten layer manifest v1\n";
}

/// Parses a manifest that one of the `trusted` keys has signed.
///
/// # Errors
/// [`Error::NoKeys`] if `trusted` is empty, [`Error::Signature`] if none of them signed this text as this kind of
/// manifest. [`Error::Malformed`] only for a validly signed text that is not a manifest.
pub fn verify<T: Signable>(text: &str, trusted: &[PublicKey]) -> Result<T, Error> {
    if trusted.is_empty() {
        return Err(Error::NoKeys);
    }
    let (json, signature) = text.split_once('\n').ok_or(Error::Signature)?;
    let signature = STANDARD.decode(signature.trim()).map_err(|_| Error::Signature)?;
    let signed = format!("{}{json}", T::CONTEXT);
    if !trusted.iter().any(|key| UnparsedPublicKey::new(&ED25519, key).verify(signed.as_bytes(), &signature).is_ok()) {
        return Err(Error::Signature);
    }
    serde_json::from_str(json).map_err(|error| Error::Malformed(error.to_string()))
}

pub struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    /// Returns a new key as PEM.
    ///
    /// # Errors
    /// [`Error::Random`] if the system's random source fails.
    pub fn generate() -> Result<String, Error> {
        let document = Ed25519KeyPair::generate().and_then(|key| key.to_pkcs8v1()).map_err(|_| Error::Random)?;
        Ok(pem::encode(&pem::Pem::new("PRIVATE KEY", document.as_ref())))
    }

    /// Reads a key as [`SigningKey::generate`] returns it.
    ///
    /// # Errors
    /// [`Error::Key`] if the first PEM block is not an Ed25519 key in unencrypted PKCS#8.
    pub fn from_pem(text: &str) -> Result<Self, Error> {
        let block = pem::parse(text).map_err(|_| Error::Key)?;
        Ed25519KeyPair::from_pkcs8(block.contents()).map(Self).map_err(|_| Error::Key)
    }

    /// Returns the public key in base64, the format that `machine.upgrade.trustedKeys` expects.
    pub fn public_base64(&self) -> String {
        STANDARD.encode(self.0.public_key())
    }

    /// Returns the text of the signed manifest.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the manifest cannot be written as JSON, which none of its present fields can cause.
    pub fn sign<T: Signable>(&self, manifest: &T) -> Result<String, Error> {
        let json = serde_json::to_string(manifest).map_err(|error| Error::Malformed(error.to_string()))?;
        let signature = self.0.sign(format!("{}{json}", T::CONTEXT).as_bytes());
        Ok(format!("{json}\n{}\n", STANDARD.encode(signature)))
    }
}

#[cfg(test)]
mod tests {
    use release::{Layer, Release};

    use super::*;

    fn key() -> (SigningKey, PublicKey) {
        let key = SigningKey::from_pem(&SigningKey::generate().unwrap()).unwrap();
        let public = STANDARD.decode(key.public_base64()).unwrap().try_into().unwrap();
        (key, public)
    }

    #[test]
    fn only_an_unchanged_manifest_by_a_trusted_key_verifies() {
        let (_, other) = key();
        let (key, public) = key();
        let manifest = Manifest { release: Release::of_source("board"), size: 7, sha256: "ab".repeat(32) };
        let text = key.sign(&manifest).unwrap();
        assert_eq!(verify::<Manifest>(&text, &[other, public]), Ok(manifest));
        assert_eq!(verify::<Manifest>(&text, &[other]), Err(Error::Signature));
        assert_eq!(verify::<Manifest>(&text, &[]), Err(Error::NoKeys));
        // Changing any byte, or truncating the text anywhere, must invalidate the signature.
        for at in 0..text.trim_end().len() {
            let mut changed = text.clone().into_bytes();
            changed[at] ^= 1;
            assert_eq!(verify::<Manifest>(str::from_utf8(&changed).unwrap(), &[public]), Err(Error::Signature), "{at}");
            assert_eq!(verify::<Manifest>(&text[..at], &[public]), Err(Error::Signature), "{at}");
        }
    }

    /// Machines of earlier releases verify the manifests of later releases, so the format must never change. The
    /// samples below were signed with `openssl pkeyutl -sign -rawin`.
    #[test]
    fn the_format_of_signatures_is_stable() {
        let public = STANDARD.decode("sZficnWeio53AJ6TN34Zt692fjjgHqFSPy0WiV8Rark=").unwrap().try_into().unwrap();
        let system = [
            r#"{"version":"0.1.0","board":"b","dataFormat":1,"oldestReader":1,"size":7,"sha256":"ab"}"#,
            "/DN06Br5NK+okschJVbCT6N6iJn6uuUqUjPrOAUi0mji8qgTL0Ij0weC5/FqQZQgzI4YrGYI9JSqo/qJ3ub+AQ==",
        ];
        let layer = [
            r#"{"name":"gpu","architecture":"arm64","kernel":null,"size":7,"sha256":"ab"}"#,
            "z54JM68OHcFEGFqlB8PH4CalAWwLSS/Hte+pPxxuvzySWw/9TAPfhbBB6oy5xFZsbu/cajaWvLgt2v0giKEVAQ==",
        ];
        assert_eq!(verify::<Manifest>(&system.join("\n"), &[public]).unwrap().release.version, "0.1.0");
        assert_eq!(verify::<LayerManifest>(&layer.join("\n"), &[public]).unwrap().layer.name, "gpu");
    }

    #[test]
    fn manifests_of_layers_and_systems_do_not_pass_as_each_other() {
        let (key, public) = key();
        let layer = Layer { name: "gpu".to_owned(), architecture: "arm64".to_owned(), kernel: None };
        let manifest = LayerManifest { layer, size: 7, sha256: "ab".repeat(32) };
        let of_layer = key.sign(&manifest).unwrap();
        let system = Manifest { release: Release::of_source("board"), size: 7, sha256: manifest.sha256.clone() };
        assert_eq!(verify::<LayerManifest>(&of_layer, &[public]), Ok(manifest));
        assert_eq!(verify::<Manifest>(&of_layer, &[public]), Err(Error::Signature));
        assert_eq!(verify::<LayerManifest>(&key.sign(&system).unwrap(), &[public]), Err(Error::Signature));
    }
}
