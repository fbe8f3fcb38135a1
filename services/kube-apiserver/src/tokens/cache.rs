//! Cache of verified token signatures. Clients send the same token with every request, and an RSA verification costs
//! more than the rest of a small read. Expiry, audiences and bound objects are still checked every time.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use sha2::{Digest, Sha256};

/// Capacity of each of the two generations. A hit promotes a token to the young one; the old one is dropped when the
/// young one is full.
const GENERATION: usize = 2048;

/// SHA-256 of a token, so that the cache holds no credentials.
type TokenDigest = [u8; 32];

#[derive(Default)]
struct Generations {
    young: HashMap<TokenDigest, Arc<Value>>,
    old: HashMap<TokenDigest, Arc<Value>>,
}

/// Claims of tokens whose signature has been verified.
#[derive(Default)]
pub struct SignatureCache(Mutex<Generations>);

impl SignatureCache {
    /// Returns the cached claims, or calls `verify` and caches a success.
    pub fn claims<E>(&self, token: &str, verify: impl FnOnce() -> Result<Value, E>) -> Result<Arc<Value>, E> {
        let digest: TokenDigest = Sha256::digest(token).into();
        if let Some(claims) = self.0.lock().find(&digest) {
            return Ok(claims);
        }
        let claims = Arc::new(verify()?);
        self.0.lock().put(digest, claims.clone());
        Ok(claims)
    }
}

impl Generations {
    fn find(&mut self, digest: &TokenDigest) -> Option<Arc<Value>> {
        if let Some(claims) = self.young.get(digest) {
            return Some(claims.clone());
        }
        let claims = self.old.remove(digest)?;
        self.put(*digest, claims.clone());
        Some(claims)
    }

    fn put(&mut self, digest: TokenDigest, claims: Arc<Value>) {
        if self.young.len() >= GENERATION {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(digest, claims);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn verified_tokens_are_cached_and_evicted_when_idle() {
        let cache = SignatureCache::default();
        let verified = |token: &str| {
            let mut called = false;
            let verify = || {
                called = true;
                Ok::<_, ()>(json!(token))
            };
            assert_eq!(cache.claims(token, verify).map(|c| c.as_str() == Some(token)), Ok(true));
            called
        };
        assert!(verified("a") && !verified("a"));
        for i in 0..3 * GENERATION {
            verified(&format!("t{i}"));
            if i % 1000 == 0 {
                assert!(!verified("a"), "{i}");
            }
        }
        assert!(verified("t0"));
        assert!(cache.0.lock().young.len() <= GENERATION && cache.0.lock().old.len() <= GENERATION);
        // Failures are not cached.
        assert_eq!(cache.claims("no", || Err::<Value, _>(1)), Err(1));
        assert_eq!(cache.claims("no", || Err::<Value, _>(2)), Err(2));
    }
}
