//! Authenticates requests by client certificate or bearer token, and authorizes them with a SubjectAccessReview on the
//! node. A long-running request is aborted when its token becomes invalid.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{Extension, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use client::resource;
use daemon::secure_serving::ClientCertificate;
use daemon::socket::{AbortHandle, Pass, WeakAbortHandle};
use daemon::task;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::ErrorResponse;
use crate::shared::Shared;

/// Default cache TTL for successful TokenReviews.
const AUTHENTICATED_TTL: Duration = Duration::from_secs(120);
const AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
/// Cache TTL for rejected tokens.
const UNAUTHENTICATED_TTL: Duration = Duration::from_secs(10);
const CACHE_SIZE: usize = 1024;
/// Interval for rechecking the token of a long-running request, usually from the cache.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Peer {
    pub certificate: ClientCertificate,
    /// Aborts the connection, including an upgraded one.
    pub connection: AbortHandle,
    pub pass: Pass,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct User {
    name: String,
    uid: String,
    groups: Vec<String>,
    extra: String,
}

type AccessKey = (User, &'static str, &'static str);

#[derive(Debug)]
struct TtlCache<K, V>(HashMap<K, (V, Instant)>);

impl<K: Eq + Hash, V: Clone> TtlCache<K, V> {
    fn get(&self, key: &K, now: Instant) -> Option<V> {
        self.0.get(key).filter(|(_, until)| now < *until).map(|(value, _)| value.clone())
    }

    /// Inserts an entry. A full cache evicts expired entries, or everything if none has expired.
    fn insert(&mut self, key: K, value: V, now: Instant, time: Duration) {
        if self.0.len() >= CACHE_SIZE {
            self.0.retain(|_, (_, until)| now < *until);
        }
        if self.0.len() >= CACHE_SIZE {
            self.0.clear();
        }
        self.0.insert(key, (value, now + time));
    }
}

/// Webhook authenticator and authorizer with result caches.
#[derive(Clone)]
pub struct WebhookAuth {
    shared: Arc<Shared>,
    /// Keyed by digest, so that tokens are not retained.
    users: Arc<Mutex<TtlCache<[u8; 32], Option<User>>>>,
    decisions: Arc<Mutex<TtlCache<AccessKey, bool>>>,
}

impl WebhookAuth {
    pub fn new(shared: Arc<Shared>) -> Self {
        let users = Arc::new(Mutex::new(TtlCache(HashMap::new())));
        WebhookAuth { shared, users, decisions: Arc::new(Mutex::new(TtlCache(HashMap::new()))) }
    }

    async fn authenticate(&self, certificate: &ClientCertificate, token: Option<&str>) -> Option<User> {
        let config = &self.shared.config.authentication;
        if let Some(identity) = certificate.identity() {
            let name = identity.common_name;
            return Some(User { name, groups: identity.organizations, ..User::default() });
        }
        match token {
            Some(token) if config.webhook.enabled => {
                let unknown = |error| tracing::warn!(%error, "TokenReview failed");
                self.review_token(token).await.map_err(unknown).ok().flatten()
            }
            Some(_) => None,
            None if certificate.refusal().is_some() => None,
            None => config.anonymous.enabled.then(|| User {
                name: "system:anonymous".into(),
                groups: vec!["system:unauthenticated".into()],
                ..User::default()
            }),
        }
    }

    /// Sends a review, and once more if its connection breaks, as when the node's proxy moves to another API server.
    async fn ask(&self, kind: client::Resource<'_>, review: &Value) -> Result<Value, client::Error> {
        match self.shared.client.create(kind, None, review).await {
            Err(client::Error::Connection { .. }) => self.shared.client.create(kind, None, review).await,
            outcome => outcome,
        }
    }

    /// Returns the user that a token authenticates, `None` if it is invalid.
    async fn review_token(&self, token: &str) -> Result<Option<User>, client::Error> {
        let digest: [u8; 32] = Sha256::digest(token).into();
        let known = self.users.lock().get(&digest, Instant::now());
        if let Some(known) = known {
            return Ok(known);
        }
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
        let status = self.ask(resource::TOKENREVIEWS, &review).await?["status"].take();
        let user = (status["authenticated"] == true).then(|| user_of(&status["user"]));
        let ttl = duration(&self.shared.config.authentication.webhook.cache_ttl).unwrap_or(AUTHENTICATED_TTL);
        let time = if user.is_some() { ttl } else { UNAUTHENTICATED_TTL.min(ttl) };
        self.users.lock().insert(digest, user.clone(), Instant::now(), time);
        Ok(user)
    }

    /// Aborts the connection if the token becomes invalid during a long-running response.
    fn abort_on_revocation(self, response: Response, token: String, connection: &AbortHandle) -> Response {
        let connection = connection.downgrade();
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // An upgraded stream has the connection to itself.
            tokio::spawn(task::isolated(self.recheck_token(token, connection, None)));
            return response;
        }
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        let running = Arc::new(());
        tokio::spawn(task::isolated(self.recheck_token(token, connection, Some(Arc::downgrade(&running)))));
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _running = &running;
                frame
            }))
        })
    }

    /// Rechecks the token until the connection closes or the response that holds `running` is dropped.
    async fn recheck_token(self, token: String, connection: WeakAbortHandle, running: Option<Weak<()>>) {
        while connection.is_alive() && running.as_ref().is_none_or(|running| running.strong_count() > 0) {
            // An unreachable API server does not make a token invalid.
            if let Ok(None) = self.review_token(&token).await
                && let Some(connection) = connection.upgrade()
            {
                return connection.abort();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Checks whether the user may perform `verb` on any of the subresources.
    async fn authorize(
        &self,
        user: &User,
        verb: &'static str,
        subresources: &[&'static str],
    ) -> Result<bool, client::Error> {
        // This group is always authorized, so skip the review.
        if user.groups.iter().any(|g| g == "system:masters") {
            return Ok(true);
        }
        for subresource in subresources {
            if self.review_access((user.clone(), verb, subresource)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn review_access(&self, key: AccessKey) -> Result<bool, client::Error> {
        let known = self.decisions.lock().get(&key, Instant::now());
        if let Some(known) = known {
            return Ok(known);
        }
        let (user, verb, subresource) = &key;
        let extra: Value = serde_json::from_str(&user.extra).unwrap_or(Value::Null);
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
            "spec": {
                "user": user.name, "uid": user.uid, "groups": user.groups, "extra": extra,
                "resourceAttributes": {
                    "verb": verb, "group": "", "version": "v1", "resource": "nodes", "subresource": subresource,
                    "name": self.shared.node_name,
                },
            },
        });
        let response = self.ask(resource::SUBJECTACCESSREVIEWS, &review).await?;
        let allowed = response["status"]["allowed"] == true;
        let webhook = &self.shared.config.authorization.webhook;
        let (field, default) =
            if allowed { ("cacheAuthorizedTTL", AUTHORIZED_TTL) } else { ("cacheUnauthorizedTTL", UNAUTHORIZED_TTL) };
        let time = webhook[field].as_str().and_then(duration).unwrap_or(default);
        self.decisions.lock().insert(key, allowed, Instant::now(), time);
        Ok(allowed)
    }
}

/// Parses a duration such as `2m0s`. Zero and empty yield `None`, meaning the default.
fn duration(text: &str) -> Option<Duration> {
    apimachinery::duration::parse(text).ok().filter(|d| !d.is_zero())
}

fn user_of(value: &Value) -> User {
    let text = |field: &str| value[field].as_str().unwrap_or_default().to_owned();
    let groups = value["groups"].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned);
    let extra = value.get("extra").map(Value::to_string).unwrap_or_default();
    User { name: text("username"), uid: text("uid"), groups: groups.collect(), extra }
}

/// Middleware that authenticates and authorizes every request.
pub async fn check(
    State(webhook_auth): State<WebhookAuth>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    peer.pass.count_request();
    // A certificate takes precedence, and needs no checks: the connection is closed when it expires.
    let token = bearer(&request).filter(|_| peer.certificate.identity().is_none());
    let Some(user) = webhook_auth.authenticate(&peer.certificate, token.as_deref()).await else {
        return ErrorResponse(StatusCode::UNAUTHORIZED, "Unauthorized".into()).into_response();
    };
    let (verb, subresources) = (verb(request.method()), subresources(request.uri().path()));
    let attributes =
        format!("(user={}, verb={verb}, resource=nodes, subresource(s)=[{}])", user.name, subresources.join(" "));
    match webhook_auth.authorize(&user, verb, subresources).await {
        Ok(true) => {
            peer.pass.admit();
            let response = next.run(request).await;
            match token {
                Some(token) => webhook_auth.abort_on_revocation(response, token, &peer.connection),
                None => response,
            }
        }
        Ok(false) => ErrorResponse(StatusCode::FORBIDDEN, format!("Forbidden {attributes}")).into_response(),
        Err(error) => {
            let text = format!("Authorization error {attributes}: {error}");
            ErrorResponse(StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
        }
    }
}

fn bearer(request: &Request) -> Option<String> {
    let header = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?;
    header.strip_prefix("Bearer ").map(str::to_owned)
}

fn verb(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    }
}

/// Returns the node subresources that grant access to a path; any one suffices (KEP-2862).
fn subresources(path: &str) -> &'static [&'static str] {
    let first = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    match first {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "checkpoint" => &["checkpoint"],
        "healthz" => &["healthz", "proxy"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_map_to_verbs_and_subresources() {
        assert_eq!((verb(&Method::GET), subresources("/containerLogs/a/b/c")), ("get", &["proxy"][..]));
        assert_eq!((verb(&Method::POST), subresources("/exec/a/b/c")), ("create", &["proxy"][..]));
        assert_eq!(subresources("/stats/summary"), ["stats"]);
        assert_eq!(subresources("/pods"), ["pods", "proxy"]);
    }

    #[test]
    fn the_cache_expires_entries_and_is_bounded() {
        let start = Instant::now();
        let mut cache = TtlCache(HashMap::new());
        cache.insert(0, true, start, Duration::from_secs(10));
        assert_eq!(cache.get(&0, start + Duration::from_secs(9)), Some(true));
        assert_eq!(cache.get(&0, start + Duration::from_secs(10)), None);
        let late = start + Duration::from_secs(60);
        for key in 0..2 * CACHE_SIZE {
            cache.insert(key, true, late, Duration::from_secs(10));
            assert!(cache.0.len() <= CACHE_SIZE);
        }
    }

    #[test]
    fn durations_read_as_in_configurations() {
        assert_eq!(duration("2m0s"), Some(Duration::from_secs(120)));
        assert_eq!(duration("1h30m"), Some(Duration::from_secs(5400)));
        assert_eq!((duration("0s"), duration("")), (None, None));
    }
}
