//! Envelope encryption with a KMS v2 plugin (KEP-3299). Data keys are derived from a seed that the plugin encrypts, so
//! the plugin is called once per seed rather than once per object.

use super::config::KmsConfig;
use super::kms_api::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, EncryptedObject, KEY, SEED, StatusRequest,
    StatusResponse,
};
use super::local::{gcm_key, gcm_open, gcm_seal, random};
use super::{Decrypted, EncryptionError};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};
use bytes::Bytes;
use daemon::task;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost::Message;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

/// Size in bytes of a seed, a derived key and the HKDF info.
const SIZE: usize = 32;
/// Interval of Status calls; KMS v2 has no notification of key rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a seed stays in use after the plugin last confirmed its key ID.
const SEED_TTL: Duration = Duration::from_secs(180);
/// Cache lifetimes of positive and negative health results, as upstream.
const HEALTHY_TTL: Duration = Duration::from_secs(20);
const UNHEALTHY_TTL: Duration = Duration::from_secs(3);
/// Capacity of the seed cache. Every server start and key rotation creates a seed.
const SEED_CACHE_SIZE: usize = 1000;

/// Client of one KMS plugin.
pub struct Kms {
    config: KmsConfig,
    prefix: String,
    channel: Channel,
    /// The seed for new writes.
    current: tokio::sync::Mutex<Option<ActiveSeed>>,
    /// Decrypted seeds, by a hash of everything that identifies them.
    known: Mutex<HashMap<[u8; SIZE], Arc<[u8]>>>,
    /// The key ID that the plugin last reported.
    key_id: Mutex<String>,
    /// The last health result and its expiry.
    health: tokio::sync::Mutex<Option<(Instant, Result<(), EncryptionError>)>>,
}

#[derive(Clone)]
struct ActiveSeed {
    seed: Arc<[u8]>,
    source: Vec<u8>,
    key_id: String,
    annotations: BTreeMap<String, Vec<u8>>,
    until: Instant,
}

struct Size;

impl KeyType for Size {
    fn len(&self) -> usize {
        SIZE
    }
}

impl Kms {
    /// Starts polling the plugin's status; connects lazily.
    pub fn start(config: KmsConfig) -> Arc<Self> {
        let socket = config.socket.clone();
        let connect = tower::service_fn(move |_| {
            let socket = socket.clone();
            async move { UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        // The authority is never resolved: the connector ignores it.
        let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connect);
        let kms = Arc::new(Self {
            prefix: format!("k8s:enc:kms:v2:{}:", config.name),
            config,
            channel,
            current: tokio::sync::Mutex::default(),
            known: Mutex::default(),
            key_id: Mutex::default(),
            health: tokio::sync::Mutex::default(),
        });
        tokio::spawn(task::finite("KMS status", poll(Arc::downgrade(&kms))));
        kms
    }

    /// Returns the prefix of this provider's values.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Encrypts with a newly derived key. `path` is the storage key.
    pub async fn seal(&self, path: &[u8], text: Vec<u8>) -> Result<Vec<u8>, EncryptionError> {
        let current = self.current().await?;
        let info: [u8; SIZE] = random().ok_or_else(|| self.failed("failed to generate random bytes"))?;
        let sealed = derived(&current.seed, &info).and_then(|key| gcm_seal(&gcm_key(&key)?, path, text));
        let sealed = sealed.ok_or_else(|| self.failed("encryption failed"))?;
        let object = EncryptedObject {
            data: [info.as_slice(), &sealed].concat(),
            key_id: current.key_id,
            source: current.source,
            annotations: current.annotations,
            kind: SEED,
        };
        Ok([self.prefix.as_bytes(), &object.encode_to_vec()].concat())
    }

    /// Decrypts a value that has this provider's prefix.
    pub async fn open(&self, path: &[u8], value: &[u8]) -> Result<Decrypted, EncryptionError> {
        let object = EncryptedObject::decode(value.get(self.prefix.len()..).unwrap_or_default())
            .map_err(|e| self.failed(format!("the stored value is not readable: {e}")))?;
        let seed = self.seed(&object).await?;
        let text = match object.kind {
            SEED => object
                .data
                .split_first_chunk::<SIZE>()
                .and_then(|(info, sealed)| gcm_open(&gcm_key(&derived(&seed, info)?)?, path, sealed)),
            KEY => gcm_key(&seed).and_then(|key| gcm_open(&key, path, &object.data)),
            other => return Err(self.failed(format!("unknown kind {other} of encryptedDEKSource"))),
        };
        let text: Bytes = text.ok_or_else(|| EncryptionError::Undecryptable(self.prefix.clone()))?;
        let now = self.key_id.lock().clone();
        Ok(Decrypted { text, stale: object.kind != SEED || (!now.is_empty() && now != object.key_id) })
    }

    /// Returns the seed for writing, generating one if it has expired or the key was rotated.
    async fn current(&self) -> Result<ActiveSeed, EncryptionError> {
        let mut current = self.current.lock().await;
        if let Some(current) = current.as_ref()
            && Instant::now() < current.until
        {
            return Ok(current.clone());
        }
        let seed: [u8; SIZE] = random().ok_or_else(|| self.failed("failed to generate random bytes"))?;
        let request = EncryptRequest { plaintext: seed.to_vec(), uid: uuid::Uuid::new_v4().to_string() };
        let reply: EncryptResponse = self.call("/v2.KeyManagementService/Encrypt", request).await?;
        if reply.ciphertext.is_empty() || reply.key_id.is_empty() {
            return Err(self.failed("the response lacks ciphertext or key_id"));
        }
        let active = ActiveSeed {
            seed: seed.to_vec().into(),
            source: reply.ciphertext,
            key_id: reply.key_id,
            annotations: reply.annotations,
            until: Instant::now() + SEED_TTL,
        };
        self.key_id.lock().clone_from(&active.key_id);
        self.cache_seed(identity(&active.source, &active.key_id, &active.annotations), active.seed.clone());
        *current = Some(active.clone());
        Ok(active)
    }

    async fn seed(&self, object: &EncryptedObject) -> Result<Arc<[u8]>, EncryptionError> {
        let identity = identity(&object.source, &object.key_id, &object.annotations);
        if let Some(seed) = self.known.lock().get(&identity) {
            return Ok(seed.clone());
        }
        let request = DecryptRequest {
            ciphertext: object.source.clone(),
            uid: uuid::Uuid::new_v4().to_string(),
            key_id: object.key_id.clone(),
            annotations: object.annotations.clone(),
        };
        let reply: DecryptResponse = self.call("/v2.KeyManagementService/Decrypt", request).await?;
        let seed: Arc<[u8]> = reply.plaintext.into();
        self.cache_seed(identity, seed.clone());
        Ok(seed)
    }

    fn cache_seed(&self, identity: [u8; SIZE], seed: Arc<[u8]>) {
        let mut known = self.known.lock();
        if known.len() >= SEED_CACHE_SIZE {
            // Few of these are still in use, and they can be decrypted again.
            known.clear();
        }
        known.insert(identity, seed);
    }

    /// Returns the plugin's health, cached because probes are frequent.
    pub async fn health(&self) -> Result<(), EncryptionError> {
        let mut health = self.health.lock().await;
        if let Some((until, known)) = health.as_ref()
            && Instant::now() < *until
        {
            return known.clone();
        }
        let found = self.check().await;
        let lasts = if found.is_ok() { HEALTHY_TTL } else { UNHEALTHY_TTL };
        *health = Some((Instant::now() + lasts, found.clone()));
        found
    }

    /// Calls Status. A new key ID retires the current seed; an unchanged one extends its lifetime.
    pub(super) async fn check(&self) -> Result<(), EncryptionError> {
        let status: StatusResponse = self.call("/v2.KeyManagementService/Status", StatusRequest {}).await?;
        if status.healthz != "ok" {
            return Err(self.failed(format!("got unexpected healthz status: {}", status.healthz)));
        }
        if !matches!(status.version.as_str(), "v2" | "v2beta1") {
            return Err(self.failed(format!("expected KMSv2 API version v2, got {}", status.version)));
        }
        let mut current = self.current.lock().await;
        if let Some(now) = current.as_mut() {
            if now.key_id == status.key_id {
                now.until = Instant::now() + SEED_TTL;
            } else {
                *current = None;
            }
        }
        *self.key_id.lock() = status.key_id;
        Ok(())
    }

    async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, EncryptionError>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        let call = async {
            client.ready().await.map_err(|e| daemon::chain(&e))?;
            let codec: ProstCodec<Q, A> = ProstCodec::default();
            let reply = client.unary(tonic::Request::new(request), PathAndQuery::from_static(path), codec).await;
            reply.map(tonic::Response::into_inner).map_err(|e| daemon::chain(&e))
        };
        match tokio::time::timeout(self.config.timeout, call).await {
            Ok(reply) => reply.map_err(|reason| self.failed(reason)),
            Err(_) => Err(self.failed("the call timed out")),
        }
    }

    fn failed(&self, reason: impl Into<String>) -> EncryptionError {
        EncryptionError::Kms(self.config.name.clone(), reason.into())
    }
}

/// Polls until the `Kms` is dropped.
async fn poll(kms: Weak<Kms>) {
    loop {
        match kms.upgrade() {
            Some(kms) => {
                if let Err(error) = kms.check().await {
                    tracing::warn!(%error, "KMS plugin is unhealthy");
                }
            }
            None => return,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn derived(seed: &[u8], info: &[u8]) -> Option<[u8; SIZE]> {
    let mut key = [0; SIZE];
    // Upstream's seeds have this size too.
    if seed.len() < SIZE {
        return None;
    }
    Prk::new_less_safe(HKDF_SHA256, seed).expand(&[info], Size).ok()?.fill(&mut key).ok()?;
    Some(key)
}

fn identity(source: &[u8], key_id: &str, annotations: &BTreeMap<String, Vec<u8>>) -> [u8; SIZE] {
    let mut hash = Sha256::new();
    let mut add = |bytes: &[u8]| {
        hash.update((bytes.len() as u64).to_be_bytes());
        hash.update(bytes);
    };
    add(source);
    add(key_id.as_bytes());
    for (key, value) in annotations {
        add(key.as_bytes());
        add(value);
    }
    hash.finalize().into()
}
