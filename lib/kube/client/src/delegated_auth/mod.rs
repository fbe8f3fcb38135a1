//! Authentication and authorization on a component's own port, by asking the API server. Upstream's counterparts are
//! `DelegatingAuthenticatorConfig` and `DelegatingAuthorizerConfig` in `k8s.io/apiserver`.

mod cache;
pub mod server;
mod user;

use std::time::Duration;

use cache::TtlCache;
use daemon::secure_serving::ClientCertificate;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
pub use user::{User, bearer_token};

use crate::error::Error;
use crate::requests::Client;
use crate::resource::{Resource, SUBJECTACCESSREVIEWS, TOKENREVIEWS};

/// The longest time for which a rejected token is cached.
const UNAUTHENTICATED_TTL: Duration = Duration::from_secs(10);

/// The times for which the API server's answers are cached.
#[derive(Clone, Copy, Debug)]
pub struct CacheTtls {
    pub authenticated: Duration,
    pub authorized: Duration,
    pub unauthorized: Duration,
}

/// The action that a user asks for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Attributes {
    NonResource { verb: &'static str, path: &'static str },
    Node { verb: &'static str, name: String, subresource: &'static str },
}

/// Sends TokenReviews and SubjectAccessReviews, and caches their results.
pub struct DelegatedAuth {
    client: Client,
    ttls: CacheTtls,
    /// The user of each token, or `None` for a rejected token. The key is a digest, so that tokens are not retained.
    users: Mutex<TtlCache<[u8; 32], Option<User>>>,
    decisions: Mutex<TtlCache<(User, Attributes), bool>>,
}

impl DelegatedAuth {
    pub fn new(client: Client, ttls: CacheTtls) -> Self {
        Self { client, ttls, users: Mutex::new(TtlCache::new()), decisions: Mutex::new(TtlCache::new()) }
    }

    /// Returns the user of a valid client certificate, or else of the token. Returns `None` if the token is missing or
    /// invalid, or if the TokenReview fails.
    pub async fn authenticate(&self, certificate: &ClientCertificate, token: Option<&str>) -> Option<User> {
        if let Some(identity) = certificate.identity() {
            return Some(User::from_certificate(identity));
        }
        let token = token?;
        match self.review_token(token).await {
            Ok(user) => user,
            Err(error) => {
                tracing::warn!(%error, "TokenReview failed");
                None
            }
        }
    }

    /// Returns the user that a token authenticates, or `None` if the token is invalid.
    ///
    /// # Errors
    /// The API server is unreachable or refuses the review. Errors are not cached.
    pub async fn review_token(&self, token: &str) -> Result<Option<User>, Error> {
        let digest: [u8; 32] = Sha256::digest(token).into();
        let cached = self.users.lock().get(&digest, Instant::now());
        if let Some(user) = cached {
            return Ok(user);
        }
        let status = self.review(TOKENREVIEWS, json!({"token": token})).await?;
        let user = if status["authenticated"] == true { Some(User::from_user_info(&status["user"])) } else { None };
        let longest = self.ttls.authenticated;
        let ttl = if user.is_some() { longest } else { longest.min(UNAUTHENTICATED_TTL) };
        self.users.lock().insert(digest, user.clone(), Instant::now(), ttl);
        Ok(user)
    }

    /// Returns true if the action is allowed. Members of `system:masters` are allowed without asking the API server.
    ///
    /// # Errors
    /// The API server is unreachable or refuses the review. Errors are not cached.
    pub async fn authorize(&self, user: &User, attributes: Attributes) -> Result<bool, Error> {
        if user.groups.iter().any(|group| group == "system:masters") {
            return Ok(true);
        }
        let spec = access_review_spec(user, &attributes);
        let key = (user.clone(), attributes);
        let cached = self.decisions.lock().get(&key, Instant::now());
        if let Some(allowed) = cached {
            return Ok(allowed);
        }
        let allowed = self.review(SUBJECTACCESSREVIEWS, spec).await?["allowed"] == true;
        let ttl = if allowed { self.ttls.authorized } else { self.ttls.unauthorized };
        self.decisions.lock().insert(key, allowed, Instant::now(), ttl);
        Ok(allowed)
    }

    /// Creates a review and returns its status. Retries once if the connection breaks, as it does when the node's proxy
    /// switches to another API server.
    async fn review(&self, resource: Resource<'static>, spec: Value) -> Result<Value, Error> {
        let review = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "spec": spec});
        let response = match self.client.create(resource, None, &review).await {
            Err(Error::Connection { .. }) => self.client.create(resource, None, &review).await,
            outcome => outcome,
        };
        Ok(response?["status"].take())
    }
}

fn access_review_spec(user: &User, attributes: &Attributes) -> Value {
    let mut spec = json!({"user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
    match attributes {
        Attributes::NonResource { verb, path } => spec["nonResourceAttributes"] = json!({"verb": verb, "path": path}),
        Attributes::Node { verb, name, subresource } => {
            spec["resourceAttributes"] =
                json!({"verb": verb, "version": "v1", "resource": "nodes", "subresource": subresource, "name": name});
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_authorizer_learns_all_about_the_user() {
        let extra = json!({"scopes": ["read"]});
        let user = User::from_user_info(&json!({"username": "u", "uid": "1", "groups": ["g"], "extra": extra}));
        let expected = json!({"user": "u", "uid": "1", "groups": ["g", "system:authenticated"], "extra": extra,
            "nonResourceAttributes": {"verb": "get", "path": "/metrics"}});
        assert_eq!(access_review_spec(&user, &Attributes::NonResource { verb: "get", path: "/metrics" }), expected);
    }
}
