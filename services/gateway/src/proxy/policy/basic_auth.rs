//! HTTP Basic authentication (RFC 7617) for Ingresses. Password hashes are slow by design, so they are verified one at
//! a time on a blocking thread, and correct passwords are cached.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::lru::LruMap;
use super::variables::Request;
use crate::model::{PasswordHash, Users};
use crate::proxy::forward::Rejection;

/// How long a request may wait for its password to be verified.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// A lock that is granted in the order of arrival.
type Queue = Arc<tokio::sync::Mutex<()>>;
/// The user's stored hash, and the SHA-256 of the password that a client has offered.
type Attempt = (Arc<PasswordHash>, [u8; 32]);

#[derive(Default)]
pub struct Verifier {
    /// The passwords that were verified recently. A browser repeats the password with every request. The last
    /// parameter of an `LruMap` is its capacity.
    accepted: Mutex<LruMap<Attempt, (), 4096>>,
    /// A lock per namespace, so that each namespace has only one request waiting for `hashing`. A flood of password
    /// guesses in one namespace therefore delays the other namespaces by only one hash computation.
    namespaces: Mutex<LruMap<String, Queue, 1024>>,
    /// Held while a hash is being computed.
    hashing: Queue,
}

impl Verifier {
    /// True if a request has the password of one of the users.
    pub async fn check(&self, request: &Request<'_>, users: &Users) -> Result<bool, Rejection> {
        let Some((hash, password)) = credentials(&request.header("authorization"), users) else { return Ok(false) };
        let namespace = request.route.rule.namespace();
        let outcome = tokio::time::timeout(QUEUE_TIMEOUT, self.verify(namespace, hash, password)).await;
        outcome.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, "too many passwords are waiting to be verified".into()))
    }

    async fn verify(&self, namespace: &str, hash: Arc<PasswordHash>, password: Vec<u8>) -> bool {
        let attempt: Attempt = (Arc::clone(&hash), Sha256::digest(&password).into());
        if self.accepted.lock().contains(&attempt) {
            return true;
        }
        let queue = Arc::clone(self.namespaces.lock().entry(namespace.to_owned()));
        let _namespace_guard = queue.lock().await;
        // Check the cache again after the wait, since an earlier request may have verified the same password.
        if self.accepted.lock().contains(&attempt) {
            return true;
        }
        let guard = Arc::clone(&self.hashing).lock_owned().await;
        let work = tokio::task::spawn_blocking(move || {
            // The computation continues if the client disconnects, so the closure must own the lock.
            let _guard = guard;
            hash.verify(&password)
        });
        let is_right = work.await.unwrap_or(false);
        if is_right {
            // `entry` inserts the key.
            self.accepted.lock().entry(attempt);
        }
        is_right
    }
}

/// Returns the user's hash and the password that is offered.
fn credentials(authorization: &str, users: &Users) -> Option<(Arc<PasswordHash>, Vec<u8>)> {
    let (scheme, encoded) = authorization.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let mut fields = decoded.splitn(2, |byte| *byte == b':');
    let user = fields.next()?;
    let password = fields.next()?;
    let hash = users.hash_of(user)?;
    Some((Arc::clone(hash), password.to_vec()))
}
