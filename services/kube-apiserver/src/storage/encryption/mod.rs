//! Encryption at rest, configured by `--encryption-provider-config`.
//!
//! A value's prefix names its provider: `k8s:enc:<provider>:v1:<key>:`, `k8s:enc:kms:v2:<name>:`, or none for
//! plaintext. The format is compatible with upstream's, including the authenticated data: the storage key, so that a
//! value cannot be moved. [`config`] parses the file, [`local`] has the ciphers and [`kms`] calls a KMS plugin.
//!
//! The first provider of a resource encrypts, and all are tried for decryption, which allows key rotation. A value not
//! written with the first provider's first key is stale: the next update rewrites it even if nothing changed.

pub mod config;
pub mod kms;
mod kms_api;
pub mod local;

use crate::config::Config;
use crate::watched_file::WatchedFile;
use api_resources::resource::Resource;
use arc_swap::ArcSwap;
use bytes::Bytes;
use config::{Configuration, Provider};
use kms::Kms;
use local::Keys;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Prefix of all encrypted values.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum EncryptionError {
    /// No configured provider matches the value's prefix.
    #[error("no matching prefix found")]
    NoProvider,
    /// The value is encrypted, but the resource has no providers.
    #[error("identity transformer tried to read encrypted data")]
    Encrypted,
    #[error("no matching prefix found: the value is plain text and the identity provider is not configured")]
    Plain,
    /// The key is wrong, or the value was tampered with or moved.
    #[error("{0}: cannot be decrypted with any key of this name")]
    Undecryptable(String),
    #[error("kms provider {0}: {1}")]
    Kms(String, String),
}

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("--encryption-provider-config {0}: {1}")]
    Read(String, std::io::Error),
    /// The file is not a valid EncryptionConfiguration.
    #[error("--encryption-provider-config {0}: {1}")]
    Invalid(String, String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decrypted {
    pub text: Bytes,
    /// The value should be rewritten with the current key.
    pub stale: bool,
}

#[derive(Default)]
pub struct Encryption {
    rules: ArcSwap<Vec<Rule>>,
    /// Set once the configuration has been reloaded.
    changed: AtomicBool,
    file: Option<WatchedFile>,
}

struct Rule {
    resources: Vec<config::Pattern>,
    chain: Vec<Transformer>,
}

enum Transformer {
    Identity,
    Local(Keys),
    Kms(Arc<Kms>),
}

impl Encryption {
    /// Reads the file, if there is one.
    pub fn new(config: &Config) -> Result<Arc<Self>, FileError> {
        let file = config.encryption_provider_config.clone().map(|path| WatchedFile::new(path, "encryption"));
        let encryption = Arc::new(Self { rules: ArcSwap::default(), changed: AtomicBool::new(false), file });
        if let Some(file) = &encryption.file {
            encryption.load(&file.read().map_err(|e| FileError::Read(file.name(), e))?)?;
        }
        Ok(encryption)
    }

    /// Reloads the file when it changes, until `shutdown`.
    pub async fn watch(self: Arc<Self>, shutdown: daemon::Shutdown) {
        if let Some(file) = self.file.clone() {
            let load = |text: &str| {
                self.load(text)?;
                self.changed.store(true, Ordering::Relaxed);
                Ok::<_, FileError>(())
            };
            file.watch(shutdown, load).await;
        }
    }

    /// Returns true if a reload may have outdated the `stale` flags of objects read earlier.
    pub fn has_changed(&self, res: &Resource) -> bool {
        self.changed.load(Ordering::Relaxed) && self.rules.load().iter().any(|rule| rule.covers(res))
    }

    fn load(&self, text: &str) -> Result<(), FileError> {
        let name = || self.file.as_ref().map(WatchedFile::name).unwrap_or_default();
        let configuration = Configuration::parse(text).map_err(|reason| FileError::Invalid(name(), reason))?;
        let rules: Result<Vec<Rule>, String> = configuration.rules.into_iter().map(Rule::new).collect();
        self.rules.store(Arc::new(rules.map_err(|reason| FileError::Invalid(name(), reason))?));
        Ok(())
    }

    /// Encrypts with the resource's first provider. `key` is the storage key.
    pub async fn seal(&self, res: &Resource, key: &[u8], text: Bytes) -> Result<Bytes, EncryptionError> {
        let rules = self.rules.load_full();
        match rules.iter().find(|r| r.covers(res)).and_then(|r| r.chain.first()) {
            None | Some(Transformer::Identity) => Ok(text),
            Some(Transformer::Local(keys)) => keys.seal(key, text.into()).map(Bytes::from),
            Some(Transformer::Kms(kms)) => kms.seal(key, text.into()).await.map(Bytes::from),
        }
    }

    /// Checks all KMS plugins; `None` if there are none.
    pub async fn health(&self) -> Option<Result<(), EncryptionError>> {
        let rules = self.rules.load_full();
        let transformers = rules.iter().flat_map(|rule| &rule.chain);
        let services: Vec<&Arc<Kms>> =
            transformers.filter_map(|l| if let Transformer::Kms(kms) = l { Some(kms) } else { None }).collect();
        let mut health = (!services.is_empty()).then_some(Ok(()));
        for service in services {
            if let Err(error) = service.health().await {
                health = Some(Err(error));
            }
        }
        health
    }

    /// Decrypts with the first provider that succeeds.
    pub async fn open(&self, res: &Resource, key: &[u8], value: &Bytes) -> Result<Decrypted, EncryptionError> {
        let encrypted = value.starts_with(ENCRYPTED_PREFIX);
        let rules = self.rules.load_full();
        let Some(rule) = rules.iter().find(|r| r.covers(res)) else {
            return if encrypted {
                Err(EncryptionError::Encrypted)
            } else {
                Ok(Decrypted { text: value.clone(), stale: false })
            };
        };
        let mut failure = if encrypted { EncryptionError::NoProvider } else { EncryptionError::Plain };
        for (index, transformer) in rule.chain.iter().enumerate() {
            let opened = match transformer {
                Transformer::Identity if encrypted => continue,
                Transformer::Identity => Ok(Decrypted { text: value.clone(), stale: false }),
                Transformer::Local(keys) if value.starts_with(keys.prefix().as_bytes()) => keys.open(key, value),
                Transformer::Kms(kms) if value.starts_with(kms.prefix().as_bytes()) => kms.open(key, value).await,
                Transformer::Local(_) | Transformer::Kms(_) => continue,
            };
            match opened {
                Ok(opened) => return Ok(Decrypted { stale: opened.stale || index > 0, ..opened }),
                // Another provider of the same kind may have the key.
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

impl Rule {
    fn new(rule: config::Rule) -> Result<Self, String> {
        let transformer = |provider| {
            Ok(match provider {
                Provider::Identity => Transformer::Identity,
                Provider::Local(cipher, keys) => Transformer::Local(Keys::new(cipher, keys)?),
                Provider::Kms(kms) => Transformer::Kms(Kms::start(kms)),
            })
        };
        let chain: Result<Vec<Transformer>, String> = rule.providers.into_iter().map(transformer).collect();
        Ok(Self { resources: rule.resources, chain: chain? })
    }

    fn covers(&self, res: &Resource) -> bool {
        // Events of both groups are the same objects.
        let group = &res.storage_group;
        self.resources.iter().any(|pattern| pattern.matches(group, res.plural()))
    }
}

#[cfg(test)]
mod tests;
