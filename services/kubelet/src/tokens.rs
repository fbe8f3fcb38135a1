//! Requests service account tokens for pods and caches them until they need a refresh.

use std::collections::HashMap;

use client::Client;
use parking_lot::Mutex;
use serde_json::json;

use crate::pod::Pod;

/// A token is refreshed after this percentage of its lifetime, or after a day at most.
const RENEW_AFTER_PERCENT: i64 = 80;
const RENEW_AFTER_SECONDS: i64 = 24 * 3600;

/// A failure to obtain a service account token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("failed to fetch token: {0}")]
    Request(#[source] client::Error),
    #[error("failed to fetch token: the answer holds none")]
    EmptyResponse,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    uid: String,
    audience: String,
    seconds: i64,
}

#[derive(Clone, Debug)]
struct Token {
    text: String,
    issued: i64,
    expires: i64,
}

impl Token {
    fn renew_at(&self) -> i64 {
        let lifetime = self.expires - self.issued;
        self.issued + (lifetime * RENEW_AFTER_PERCENT / 100).min(RENEW_AFTER_SECONDS)
    }
}

#[derive(Debug)]
pub struct TokenManager {
    client: Client,
    cached: Mutex<HashMap<Key, Token>>,
}

impl TokenManager {
    /// Starts empty; tokens are not persisted across restarts.
    pub fn new(client: Client) -> Self {
        TokenManager { client, cached: Mutex::default() }
    }

    /// Returns a service account token bound to the pod.
    ///
    /// # Errors
    /// The request failed and no unexpired token is cached.
    pub async fn get(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<String, TokenError> {
        self.get_with_expiry(pod, audience, seconds).await.map(|(text, _)| text)
    }

    /// Like [`Self::get`], but also returns the expiry in Unix seconds.
    pub async fn get_with_expiry(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<(String, i64), TokenError> {
        let key = Key { uid: pod.metadata.uid.clone(), audience: audience.to_owned(), seconds };
        let cached = self.cached.lock().get(&key).cloned();
        if let Some(token) = cached.as_ref().filter(|t| now() < t.renew_at()) {
            return Ok((token.text.clone(), token.expires));
        }
        match self.request(pod, audience, seconds).await {
            Ok(token) => {
                let text = token.text.clone();
                let expires = token.expires;
                self.cached.lock().insert(key, token);
                Ok((text, expires))
            }
            // Fall back to the cached token until it expires.
            Err(error) => match cached.filter(|t| now() < t.expires) {
                Some(token) => Ok((token.text, token.expires)),
                None => Err(error),
            },
        }
    }

    async fn request(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<Token, TokenError> {
        let account = if pod.spec.service_account_name.is_empty() { "default" } else { &pod.spec.service_account_name };
        let mut spec = json!({
            "expirationSeconds": seconds,
            "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod.metadata.name, "uid": pod.metadata.uid},
        });
        if !audience.is_empty() {
            spec["audiences"] = json!([audience]);
        }
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
        let issued = now();
        let response = self
            .client
            .create_sub(client::resource::SERVICEACCOUNTS, Some(&pod.metadata.namespace), account, "token", &request)
            .await
            .map_err(TokenError::Request)?;
        let text = response["status"]["token"].as_str().ok_or(TokenError::EmptyResponse)?.to_owned();
        let expires = response["status"]["expirationTimestamp"]
            .as_str()
            .and_then(|t| t.parse::<jiff::Timestamp>().ok())
            .map_or(issued + seconds, jiff::Timestamp::as_second);
        Ok(Token { text, issued, expires })
    }

    /// Returns the earliest refresh time of the pod's tokens, in Unix seconds.
    pub fn next_renewal(&self, uid: &str) -> Option<i64> {
        self.cached.lock().iter().filter(|(k, _)| k.uid == uid).map(|(_, t)| t.renew_at()).min()
    }

    pub fn forget(&self, uid: &str) {
        self.cached.lock().retain(|key, _| key.uid != uid);
    }
}

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_renewed_well_before_they_expire() {
        let token = |lifetime: i64| Token { text: String::new(), issued: 1000, expires: 1000 + lifetime };
        assert_eq!(token(3600).renew_at(), 1000 + 2880);
        assert_eq!(token(365 * 86400).renew_at(), 1000 + 86400);
    }
}
