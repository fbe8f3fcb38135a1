//! The content of a backup, and the encryption of its entries.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::keys::{PrivateKey, PublicKey};

/// The size limit for reading a backup. It allows for 5,000 machines with 50 KiB of configuration each.
pub const MAX_BYTES: usize = 350 << 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot encrypt the configuration of {0}: {1}")]
    Encrypt(String, Box<age::EncryptError>),
    #[error("the configuration of {0} is encrypted for another recovery file")]
    OtherKey(String),
    #[error("the configuration of {0} is damaged")]
    Damaged(String),
}

/// The configurations of all machines of a cluster at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// The UID of the namespace `kube-system`, by which the backups of volumes name their cluster.
    pub cluster_uid: String,
    pub machines: Vec<Entry>,
}

/// What is needed to give a blank machine the place of a lost one.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The name of its Node.
    pub name: String,
    /// The IP address at which it has served the machine API.
    pub address: String,
    /// The version of Corten that it has run.
    pub version: String,
    /// The text of its configuration, with all secrets.
    pub config: String,
}

/// One encrypted [`Machine`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// The name of the machine's Node.
    pub name: String,
    /// Identifies the public key without revealing it.
    key_id: String,
    /// Lets the control plane notice a change without decrypting. It covers the public key, so that nobody else can use
    /// it to test guesses of a password in the configuration.
    digest: String,
    /// An age file in ASCII armor, which holds the [`Machine`] in JSON.
    encrypted: String,
}

impl Entry {
    /// Encrypts a machine's configuration.
    ///
    /// # Errors
    /// The key is one to which nothing can be encrypted.
    pub fn seal(machine: &Machine, key: &PublicKey) -> Result<Entry, Error> {
        let name = machine.name.clone();
        let plain = machine.to_json();
        let encrypted =
            age::encrypt_and_armor(&key.0, &plain).map_err(|error| Error::Encrypt(name.clone(), error.into()))?;
        Ok(Entry { name, key_id: digest(key, &[]), digest: digest(key, &plain), encrypted })
    }

    /// Returns true if the entry is encrypted to `key`.
    #[must_use]
    pub fn is_for(&self, key: &PublicKey) -> bool {
        self.key_id == digest(key, &[])
    }

    /// Returns true if the entry holds exactly `machine`, and is encrypted to `key`.
    #[must_use]
    pub fn is_current(&self, machine: &Machine, key: &PublicKey) -> bool {
        self.digest == digest(key, &machine.to_json())
    }

    /// Decrypts the entry.
    ///
    /// # Errors
    /// The entry is for another key, is damaged, or holds another machine than it names.
    pub fn open(&self, key: &PrivateKey) -> Result<Machine, Error> {
        if !self.is_for(&key.public_key()) {
            return Err(Error::OtherKey(self.name.clone()));
        }
        let plain = age::decrypt(&key.0, self.encrypted.as_bytes()).ok();
        let machine = plain.and_then(|plain| serde_json::from_slice::<Machine>(&plain).ok());
        machine.filter(|machine| machine.name == self.name).ok_or_else(|| Error::Damaged(self.name.clone()))
    }
}

impl Machine {
    fn to_json(&self) -> Vec<u8> {
        // Serializing strings cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// Hashes `content` together with the key. The key comes last, so that nobody can extend the content of a known digest.
fn digest(key: &PublicKey, content: &[u8]) -> String {
    hex::encode(Sha256::new().chain_update(content).chain_update(key.to_string()).finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(config: &str) -> Machine {
        Machine { name: "cp-1".into(), address: "192.0.2.10".into(), version: "0.2.0".into(), config: config.into() }
    }

    #[test]
    fn only_the_recovery_file_opens_an_entry() {
        let (key, other) = (PrivateKey::generate(), PrivateKey::generate());
        let entry = Entry::seal(&machine("the secret"), &key.public_key()).unwrap();
        assert!(entry.open(&key).unwrap() == machine("the secret"));
        assert!(matches!(entry.open(&other), Err(Error::OtherKey(_))));
        let stored = serde_json::to_string(&entry).unwrap();
        assert!(!stored.contains("the secret") && !stored.contains(&key.public_key().to_string()), "{stored}");
    }

    #[test]
    fn a_change_is_noticed_without_the_private_key() {
        let (key, other) = (PrivateKey::generate().public_key(), PrivateKey::generate().public_key());
        let entry = Entry::seal(&machine("a"), &key).unwrap();
        assert!(entry.is_for(&key) && entry.is_current(&machine("a"), &key));
        assert!(!entry.is_current(&machine("b"), &key));
        assert!(!entry.is_for(&other) && !entry.is_current(&machine("a"), &other));
    }

    #[test]
    fn an_altered_entry_is_refused() {
        let key = PrivateKey::generate();
        let entry = Entry::seal(&machine("a"), &key.public_key()).unwrap();
        let foreign = Entry::seal(&machine("a"), &PrivateKey::generate().public_key()).unwrap();
        for altered in [
            Entry { name: "cp-2".into(), ..entry.clone() },
            Entry { encrypted: foreign.encrypted, ..entry.clone() },
            Entry { encrypted: String::new(), ..entry },
        ] {
            assert!(matches!(altered.open(&key), Err(Error::Damaged(_))));
        }
    }
}
