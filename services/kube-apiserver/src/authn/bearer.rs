//! Bearer token authentication: service account, bootstrap and OpenID Connect tokens.

use super::{Authenticator, bootstrap_token};
use crate::storage::{Preconditions, Stored};
use crate::tokens::{LEEWAY, VerifiedToken};
use crate::transport::websocket;
use crate::user::UserInfo;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::{meta, time};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::Value;

/// Failure to authenticate a bearer token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is invalid, expired or revoked.
    #[error("{0}")]
    Invalid(String),
    /// The store or the token's issuer could not be reached.
    #[error("{0}")]
    Unavailable(String),
}

impl From<String> for TokenError {
    fn from(reason: String) -> Self {
        TokenError::Invalid(reason)
    }
}

impl From<ApiError> for TokenError {
    fn from(error: ApiError) -> Self {
        TokenError::Unavailable(error.to_string())
    }
}

/// Extracts the token from the Authorization header, or from the WebSocket subprotocol that browsers use instead.
pub fn from_headers(headers: &http::HeaderMap) -> Option<String> {
    if let Some(header) = headers.get(http::header::AUTHORIZATION).and_then(|h| h.to_str().ok()) {
        let (scheme, token) = header.trim().split_once(' ')?;
        let token = token.trim();
        return (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then(|| token.to_owned());
    }
    if !websocket::is_requested(headers) {
        return None;
    }
    let protocols = headers.get_all(http::header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|v| v.to_str().ok());
    let encoded = protocols.flat_map(|v| v.split(',')).find_map(|p| p.trim().strip_prefix(websocket::BEARER_PREFIX))?;
    let token = String::from_utf8(URL_SAFE_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?).ok()?;
    (!token.is_empty()).then_some(token)
}

/// Authenticates a token. Returns its user and those of `audiences` that it is valid for.
pub async fn verify(
    authn: &Authenticator<'_>,
    token: &str,
    audiences: &[String],
) -> Result<(UserInfo, Vec<String>), TokenError> {
    // Audience-agnostic tokens are valid for this server's audiences.
    let here = || -> Result<Vec<String>, String> {
        let own = authn.config.audiences();
        let fitting: Vec<String> = audiences.iter().filter(|a| own.contains(a)).cloned().collect();
        if fitting.is_empty() { Err("the token is not for the target audiences".into()) } else { Ok(fitting) }
    };
    if let Some((id, secret)) = bootstrap_token::parse(token).filter(|_| authn.config.enable_bootstrap_token_auth) {
        return Ok((Box::pin(verify_bootstrap_token(authn, id, secret)).await?, here()?));
    }
    if let Some(provider) = authn.external.provider(token) {
        return Ok((Box::pin(provider.verify(token)).await?, here()?));
    }
    let verified = authn.tokens.verify(token, audiences)?;
    check_bound_objects(authn, &verified, token).await?;
    Ok((verified.user, verified.audiences))
}

async fn verify_bootstrap_token(authn: &Authenticator<'_>, id: &str, secret: &str) -> Result<UserInfo, TokenError> {
    let res = authn
        .storage
        .builtin("", "v1", "secrets")
        .ok_or_else(|| ApiError::internal("the resource table has no secrets"))?;
    let name = format!("{}{id}", bootstrap_token::PREFIX);
    let found = authn.storage.get(res, bootstrap_token::NAMESPACE, &name).await?;
    let object = found.ok_or_else(|| "the bootstrap token does not exist".to_owned())?.object();
    Ok(bootstrap_token::authenticate(&object, id, secret, jiff::Timestamp::now())?)
}

/// Checks that the service account and the pod, secret or node that the token is bound to still exist.
async fn check_bound_objects(authn: &Authenticator<'_>, token: &VerifiedToken, text: &str) -> Result<(), TokenError> {
    let now = jsonwebtoken::get_current_timestamp().cast_signed();
    let pod = token.pod.as_ref().map(|(name, uid)| ("pods", name.as_str(), uid.as_str()));
    let account = ("serviceaccounts", token.service_account.as_str(), token.sa_uid.as_str());
    let secret = token.secret.as_ref().map(|(name, uid)| ("secrets", name.as_str(), uid.as_str()));
    let node = token.node.as_ref().map(|(name, uid)| ("nodes", name.as_str(), uid.as_str()));
    for (plural, name, uid) in [Some(account), pod, secret, node].into_iter().flatten() {
        let missing = || ApiError::internal("the bound object's resource is not registered");
        let res = authn.storage.builtin("", "v1", plural).ok_or_else(missing)?;
        let namespace = if res.namespaced { token.namespace.as_str() } else { "" };
        let holds = |object: &Stored| {
            let there = object.uid() == uid && !(object.terminating && is_deleted(&object.object(), now));
            there && (plural != "secrets" || !is_removed(&object.object(), token, text))
        };
        let found = match authn.storage.cached_get(res, namespace, name).filter(|object| holds(object)) {
            Some(found) => Some(found),
            // The cache may lag behind a newly issued token.
            None => Box::pin(authn.storage.get(res, namespace, name)).await?.filter(|object| holds(object)),
        };
        let gone = || format!("{plural} \"{}/{name}\" has been deleted or recreated", token.namespace);
        let found = found.ok_or_else(gone)?;
        if plural == "secrets" {
            Box::pin(track_legacy_token(authn, res, token, &found)).await?;
        }
    }
    Ok(())
}

/// Returns true from one minute after the object's deletionTimestamp, which includes the grace period. Bound tokens are
/// invalid from then on, although the object may remain for days, like a pod on a lost node.
fn is_deleted(object: &Value, now: i64) -> bool {
    let deleted = meta::deletion_timestamp(object).and_then(|at| time::parse_rfc3339(at).ok());
    deleted.is_some_and(|at| at.as_second() < now - LEEWAY)
}

/// Returns true if the token was revoked by removing it from the service account token secret that it was issued for.
fn is_removed(secret: &Value, token: &VerifiedToken, text: &str) -> bool {
    let is_there = || {
        secret["data"]["token"].as_str().is_some_and(|data| STANDARD.decode(data).is_ok_and(|d| d == text.as_bytes()))
    };
    token.is_stored && is_legacy(secret) && !is_there()
}

const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// Rejects a secret-based token that is labelled invalid, and otherwise records its last-used date (KEP-2799).
async fn track_legacy_token(
    authn: &Authenticator<'_>,
    res: &Resource,
    token: &VerifiedToken,
    secret: &Stored,
) -> Result<(), TokenError> {
    let object = secret.object();
    let account = format!("{}/{}", token.namespace, token.service_account);
    if let Some(refusal) = invalidation_message(&object, &account) {
        return Err(refusal.into());
    }
    let now = apimachinery::time::now_rfc3339();
    let today = now.get(..10).unwrap_or_default();
    if !is_legacy(&object) || object["metadata"]["labels"][LAST_USED] == *today {
        return Ok(());
    }
    let namespace = meta::namespace(&object);
    let name = meta::name(&object);
    let note = |mut secret: Value| {
        secret["metadata"]["labels"][LAST_USED] = today.into();
        Ok(secret)
    };
    // Tracking is best effort and does not affect authentication.
    if let Err(error) = authn.storage.guaranteed_update(res, namespace, name, &Preconditions::default(), note).await {
        tracing::warn!(namespace, name, %error, "failed to record the use of a legacy token");
    }
    Ok(())
}

fn is_legacy(secret: &Value) -> bool {
    secret["type"] == "kubernetes.io/service-account-token"
}

/// Returns the error message if the secret has the invalid-since label.
fn invalidation_message(secret: &Value, account: &str) -> Option<String> {
    let is_marked = is_legacy(secret) && secret["metadata"]["labels"][INVALID_SINCE].is_string();
    is_marked.then(|| {
        format!(
            "the token in secret {}/{} for service account {account} has been marked invalid. Use tokens from the TokenRequest API or manually created secret-based tokens, or remove the '{INVALID_SINCE}' label from the secret to temporarily allow use of this token",
            meta::namespace(secret),
            meta::name(secret)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn invalidated_tokens_are_rejected() {
        let secret = |kind: &str, labels: Value| json!({"type": kind, "metadata": {"namespace": "n", "name": "s", "labels": labels}});
        let token = "kubernetes.io/service-account-token";
        let refusal = invalidation_message(&secret(token, json!({INVALID_SINCE: "2026-01-01"})), "n/a").unwrap();
        assert!(refusal.starts_with("the token in secret n/s for service account n/a has been marked invalid."));
        assert_eq!(invalidation_message(&secret(token, json!({})), "n/a"), None);
        assert_eq!(invalidation_message(&secret("Opaque", json!({INVALID_SINCE: "2026-01-01"})), "n/a"), None);
    }

    #[test]
    fn tokens_outlive_a_deletion_by_a_minute() {
        let now: jiff::Timestamp = "2026-01-02T00:00:00Z".parse().expect("time");
        for (deletion, deleted) in [
            (Value::Null, false),
            // The deletionTimestamp includes the grace period.
            (json!("2026-01-02T00:00:30Z"), false),
            (json!("2026-01-01T23:59:00Z"), false),
            (json!("2026-01-01T23:58:59Z"), true),
            (json!("2026-01-01T00:00:00Z"), true),
        ] {
            let pod = json!({"metadata": {"deletionTimestamp": deletion}});
            assert_eq!(is_deleted(&pod, now.as_second()), deleted, "{deletion}");
        }
    }

    #[test]
    fn tokens_are_revoked_by_removal_from_their_secret() {
        let secret = |kind: &str, token: &str| json!({"type": kind, "data": {"token": STANDARD.encode(token)}});
        let own = VerifiedToken { is_stored: true, ..VerifiedToken::default() };
        let kind = "kubernetes.io/service-account-token";
        for (secret, token, removed) in [
            (secret(kind, "t"), &own, false),
            (secret(kind, "another"), &own, true),
            (json!({"type": kind}), &own, true),
            (secret("Opaque", "another"), &own, false),
            // A token that was only bound to such a secret was never in it.
            (secret(kind, "another"), &VerifiedToken::default(), false),
        ] {
            assert_eq!(is_removed(&secret, token, "t"), removed, "{secret}");
        }
    }

    #[test]
    fn headers() {
        let table =
            [("Bearer abc", Some("abc")), ("bearer  abc ", Some("abc")), ("Basic abc", None), ("Bearer ", None)];
        for (text, want) in table {
            let mut headers = http::HeaderMap::new();
            headers.insert("authorization", text.parse().expect("header"));
            assert_eq!(from_headers(&headers).as_deref(), want, "{text:?}");
        }
    }

    #[test]
    fn token_from_websocket_subprotocol() {
        let mut headers = http::HeaderMap::new();
        let protocols = "base64url.bearer.authorization.k8s.io.YWJj, v4.channel.k8s.io";
        headers.insert("sec-websocket-protocol", protocols.parse().expect("header"));
        assert_eq!(from_headers(&headers), None, "not a WebSocket");
        headers.insert("connection", "Upgrade".parse().expect("header"));
        headers.insert("upgrade", "websocket".parse().expect("header"));
        assert_eq!(from_headers(&headers).as_deref(), Some("abc"));
    }
}
