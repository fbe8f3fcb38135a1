//! Authenticates requests by client certificate or bearer token, and authorizes them with a SubjectAccessReview on the
//! node. A long-running request is aborted when its token becomes invalid.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{Extension, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use client::delegated_auth::{Attributes, CacheTtls, DelegatedAuth, User, bearer_token};
use daemon::secure_serving::ClientCertificate;
use daemon::socket::{AbortHandle, PreAuthLimits, WeakAbortHandle};
use daemon::task;
use http_body_util::BodyExt as _;

use super::ErrorResponse;
use crate::shared::Shared;

/// Default cache TTL for successful TokenReviews.
const AUTHENTICATED_TTL: Duration = Duration::from_secs(120);
const AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
/// Interval for rechecking the token of a long-running request, usually from the cache.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Peer {
    pub certificate: ClientCertificate,
    pub is_local: bool,
    /// Aborts the connection, including an upgraded one.
    pub connection: AbortHandle,
    pub pre_auth_limits: PreAuthLimits,
}

/// Delegated authentication and authorization, as the kubelet's configuration sets them up.
#[derive(Clone)]
pub struct WebhookAuth {
    shared: Arc<Shared>,
    delegate: Arc<DelegatedAuth>,
}

impl WebhookAuth {
    pub fn new(shared: Arc<Shared>) -> Self {
        let authorization = |field: &str| shared.config.authorization.webhook[field].as_str().and_then(duration);
        let ttls = CacheTtls {
            authenticated: duration(&shared.config.authentication.webhook.cache_ttl).unwrap_or(AUTHENTICATED_TTL),
            authorized: authorization("cacheAuthorizedTTL").unwrap_or(AUTHORIZED_TTL),
            unauthorized: authorization("cacheUnauthorizedTTL").unwrap_or(UNAUTHORIZED_TTL),
        };
        WebhookAuth { delegate: Arc::new(DelegatedAuth::new(shared.client.clone(), ttls)), shared }
    }

    async fn authenticate(&self, certificate: &ClientCertificate, token: Option<&str>) -> Option<User> {
        let config = &self.shared.config.authentication;
        let user = self.delegate.authenticate(certificate, token.filter(|_| config.webhook.enabled)).await;
        // Invalid credentials do not fall back to the anonymous user.
        let is_anonymous = config.anonymous.enabled && token.is_none() && certificate.verify_error().is_none();
        user.or_else(|| is_anonymous.then(User::anonymous))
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
            if let Ok(None) = self.delegate.review_token(&token).await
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
        for subresource in subresources {
            let attributes = Attributes::Node { verb, name: self.shared.node_name.clone(), subresource };
            if self.delegate.authorize(user, attributes).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Parses a duration such as `2m0s`. Zero and empty yield `None`, meaning the default.
fn duration(text: &str) -> Option<Duration> {
    apimachinery::duration::parse(text).ok().filter(|d| !d.is_zero())
}

/// Middleware that authenticates and authorizes every request.
pub async fn check(
    State(webhook_auth): State<WebhookAuth>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    peer.pre_auth_limits.count_request();
    // A certificate takes precedence, and needs no checks: the connection is closed when it expires.
    let token = bearer_token(request.headers()).filter(|_| peer.certificate.identity().is_none()).map(str::to_owned);
    let Some(user) = webhook_auth.authenticate(&peer.certificate, token.as_deref()).await else {
        return ErrorResponse(StatusCode::UNAUTHORIZED, "Unauthorized".into()).into_response();
    };
    let verb = verb(request.method());
    let subresources = subresources(request.uri().path());
    let attributes =
        format!("(user={}, verb={verb}, resource=nodes, subresource(s)=[{}])", user.name, subresources.join(" "));
    // `telemetry` has the kubelet's own identity, and keeps recording while no API server can authorize it.
    let is_own = peer.is_local && user.name.strip_prefix("system:node:") == Some(&webhook_auth.shared.node_name);
    let decision = if is_own && subresources == ["metrics"] {
        Ok(true)
    } else {
        webhook_auth.authorize(&user, verb, subresources).await
    };
    match decision {
        Ok(true) => {
            peer.pre_auth_limits.lift();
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
        "statusz" => &["statusz"],
        "flagz" => &["configz"],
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
    fn durations_read_as_in_configurations() {
        assert_eq!(duration("2m0s"), Some(Duration::from_secs(120)));
        assert_eq!(duration("1h30m"), Some(Duration::from_secs(5400)));
        assert_eq!((duration("0s"), duration("")), (None, None));
    }
}
