//! The key pair of a recovery file. Both keys have the text forms of age, so its tools accept them.
//!
//! The crate `age` recommends its post-quantum keys instead. The `age` of Debian cannot read those, and an attack on
//! X25519 needs the public key, which is a secret here.
#![expect(deprecated, reason = "see above")]

use std::fmt;
use std::str::FromStr;

use age::secrecy::ExposeSecret as _;
use age::x25519::{Identity, Recipient};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not an X25519 key of age, which begins with {0}")]
pub struct InvalidKey(&'static str);

/// The key to which the control plane encrypts, written as `age1…`.
#[derive(Clone)]
pub struct PublicKey(pub(crate) Recipient);

/// The key in the recovery file, written as `AGE-SECRET-KEY-1…`.
#[derive(Clone)]
pub struct PrivateKey(pub(crate) Identity);

impl PrivateKey {
    #[must_use]
    pub fn generate() -> Self {
        PrivateKey(Identity::generate())
    }

    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.0.to_public())
    }

    /// Returns the text form. This is not `Display`, so that the key is never logged by accident.
    #[must_use]
    pub fn expose(&self) -> String {
        self.0.to_string().expose_secret().to_owned()
    }
}

impl FromStr for PublicKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        text.parse().map(PublicKey).map_err(|_| InvalidKey("age1"))
    }
}

impl FromStr for PrivateKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        text.parse().map(PrivateKey).map_err(|_| InvalidKey("AGE-SECRET-KEY-1"))
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_key_is_taken_for_the_other() {
        let private = PrivateKey::generate();
        let (public_text, private_text) = (private.public_key().to_string(), private.expose());
        assert_eq!(private_text.parse::<PrivateKey>().unwrap().public_key().to_string(), public_text);
        assert!(public_text.parse::<PublicKey>().is_ok());
        assert!(public_text.parse::<PrivateKey>().is_err() && private_text.parse::<PublicKey>().is_err());
    }
}
