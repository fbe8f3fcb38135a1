//! Routes each HTTP request of the dashboard to its handler.
//!
//! The dashboard is a single-page application ("the page"). After signing in, the browser holds its session in
//! encrypted (*sealed*) form, and sends the sealed session with each request. An *active session* is a session together
//! with the clients that call the API server and the machines on the user's behalf.
//!
//! | path | response |
//! |---|---|
//! | `/assets/NAME` | a file of the page |
//! | `/api/session` | GET tells the ways to sign in, POST takes a [`Credentials`], DELETE signs out |
//! | `/api/oidc` | the URL at which to sign in |
//! | `/api/kubernetes/PATH` | the API server's PATH |
//! | `/api/machines/CALL?ADDRESS` | a call of the machine API at ADDRESS, or else on this machine |
//! | `/api/peers/…` | for the dashboards of the other control planes |
//! | any other | the page |

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bytes::Bytes;
use daemon::socket::PreAuthLimits;
use daemon::web;
use http::header::{AUTHORIZATION, HOST, ORIGIN, UPGRADE};
use http::{Method, StatusCode};
use serde_json::json;
use tokio::sync::Mutex;

use crate::auth::{ActiveSession, Authenticator};
use crate::oidc::Provider;
use crate::peers::{self, Peers};
use crate::reply::{self, HttpError, Request, Response};
use crate::session::{Purpose, tenant};
use crate::sign_in::{self, Credentials, Links};
use crate::signed_out::SessionList;
use crate::{assets, kubernetes, machines};

/// The size limit for the body of an unauthenticated request. The listener's [`PreAuthLimits`] allow no more anyway.
const SIGN_IN_BYTES: usize = 100 << 10;
/// The size limit for a call to the machine API. The largest call carries a machine's configuration in base64.
const CALL_BYTES: usize = 2 << 20;

pub struct Routes {
    pub cluster: String,
    pub authenticator: Authenticator,
    pub links: Links,
    pub peers: Arc<Peers>,
    pub provider: Option<Provider>,
}

/// The state of one connection from a browser. All tabs of a browser share the connection and the session.
pub struct BrowserConnection {
    pub address: IpAddr,
    pub pre_auth_limits: PreAuthLimits,
    active_session: Mutex<Option<Arc<ActiveSession>>>,
    /// Held while the body of an unauthenticated request is read. The per-user limit cannot apply to such requests, so
    /// a connection may send only one of them at a time.
    anonymous: Mutex<()>,
}

impl BrowserConnection {
    pub fn new(address: IpAddr, pre_auth_limits: PreAuthLimits) -> Self {
        BrowserConnection { address, pre_auth_limits, active_session: Mutex::default(), anonymous: Mutex::default() }
    }

    pub fn is_signed_in(&self) -> bool {
        match self.active_session.try_lock() {
            Ok(session) => session.as_ref().is_some_and(|session| !session.cancellation.is_cancelled()),
            // The lock is held while a session is being checked. Count that as signed in, to keep the connection open.
            Err(_) => true,
        }
    }

    async fn read_anonymous(&self, request: Request) -> Result<Bytes, HttpError> {
        let busy = |_| HttpError::new(StatusCode::TOO_MANY_REQUESTS, "this connection is signing in already");
        let _permit = self.anonymous.try_lock().map_err(busy)?;
        reply::read(request.into_body(), SIGN_IN_BYTES).await
    }
}

impl Routes {
    pub async fn answer(&self, browser: &BrowserConnection, request: Request) -> Result<Response, HttpError> {
        let uri = request.uri().clone();
        let (method, path) = (request.method().clone(), uri.path());
        if !path.starts_with("/api/") {
            if method != Method::GET && method != Method::HEAD {
                return Err(HttpError::not_found("no such path"));
            }
            return match path.strip_prefix("/assets/") {
                Some(name) => assets::file(name),
                None => Ok(assets::page()),
            };
        }
        check_origin(&request)?;
        match (method, path) {
            (Method::GET, "/api/session") => {
                Ok(reply::json(&json!({"cluster": self.cluster, "oidc": self.provider.is_some()})))
            }
            (Method::POST, "/api/session") => {
                self.sign_in(&browser.read_anonymous(request).await?, browser.address).await
            }
            (Method::DELETE, "/api/session") => {
                let session = self.authenticator.session(sealed_session(&request))?;
                self.authenticator.signed_out.add(SessionList { sessions: [(session.id, session.expires)].into() });
                Ok(reply::json(&json!({})))
            }
            (Method::GET, "/api/oidc") => Ok(reply::json(&json!({"url": self.provider()?.authorization_url().await?}))),
            (Method::POST, peers::ENDED | peers::LINK) => {
                self.answer_peer(path, &browser.read_anonymous(request).await?)
            }
            _ => self.proxy(browser, request).await,
        }
    }

    fn provider(&self) -> Result<&Provider, HttpError> {
        self.provider.as_ref().ok_or(HttpError::unauthorized("cluster.dashboard.oidc is not configured"))
    }

    async fn sign_in(&self, credentials: &[u8], client_ip: IpAddr) -> Result<Response, HttpError> {
        let authenticator = &self.authenticator;
        let session = match serde_json::from_slice(credentials).map_err(HttpError::invalid)? {
            Credentials::Link(code) => sign_in::by_link(&code, &self.links, &self.peers, client_ip).await?,
            Credentials::Token(token) => sign_in::by_token(token, authenticator, client_ip).await?,
            Credentials::Code { code, verifier, redirect } => {
                let grant = [
                    ("grant_type", "authorization_code"),
                    ("code", &code),
                    ("code_verifier", &verifier),
                    ("redirect_uri", &redirect),
                ];
                sign_in::by_grant(&grant, self.provider()?, authenticator, client_ip).await?
            }
            Credentials::Renew(sealed) => {
                sign_in::renew(authenticator.session(&sealed)?, self.provider()?, authenticator, client_ip).await?
            }
        };
        // Only a session from a sign-in link has certificates, which name the user and the roles.
        let (name, roles) = session.certificates.clone().map(|link| (link.user, link.roles)).unwrap_or_default();
        let sealed = authenticator.sealer.seal(Purpose::Session, &session)?;
        let is_renewable = !session.refresh_token.is_empty();
        Ok(reply::json(&json!({"sealed": sealed, "name": name, "roles": roles, "renewable": is_renewable})))
    }

    /// Handles a message from the dashboard of another control plane.
    fn answer_peer(&self, path: &str, message: &[u8]) -> Result<Response, HttpError> {
        let sealer = &self.authenticator.sealer;
        let not_from_peer = HttpError::unauthorized("the message does not come from a dashboard of this cluster");
        let answer = if path == peers::LINK {
            // The peer redeems a sign-in link that this dashboard has issued.
            let code: String = sealer.open(Purpose::LinkWanted, message).ok_or(not_from_peer)?;
            sealer.seal(
                Purpose::LinkFound(message),
                &self.links.take(&code).ok_or(HttpError::not_found("no such link"))?,
            )?
        } else {
            // The peer reports sessions that have signed out.
            self.authenticator.signed_out.add(sealer.open(Purpose::Ended, message).ok_or(not_from_peer)?);
            String::new()
        };
        Ok(reply::typed("text/plain", web::body(answer)))
    }

    /// Returns the active session for `sealed`, the encrypted session that a request carries. The connection caches one
    /// active session, which is replaced if it is a different session or has been cancelled.
    async fn active_session(&self, browser: &BrowserConnection, sealed: &str) -> Result<Arc<ActiveSession>, HttpError> {
        // Check on every request: the task that cancels an ended session may not have run yet.
        self.authenticator.session(sealed)?;
        let mut cached = browser.active_session.lock().await;
        let active_session = match cached.clone() {
            Some(session) if session.sealed == sealed && !session.cancellation.is_cancelled() => session,
            _ => {
                let session = Arc::new(self.authenticator.activate(sealed, browser.address).await?);
                *cached = Some(Arc::clone(&session));
                session
            }
        };
        // The client is authenticated now, so the limits on anonymous connections no longer apply.
        browser.pre_auth_limits.lift();
        Ok(active_session)
    }

    /// Passes an authenticated request on to the API server or to a machine.
    async fn proxy(&self, browser: &BrowserConnection, request: Request) -> Result<Response, HttpError> {
        let active_session = self.active_session(browser, sealed_session(&request)).await?;
        // The request counts against the limit of its tenant, which is the user or a namespace's service accounts.
        let permit = self.authenticator.limiter.acquire(tenant(&active_session.session.id))?;
        let uri = request.uri().clone();
        // `target` is the path and query for the API server, and is `None` if the request is not meant for it.
        let target = uri.path_and_query().and_then(|target| target.as_str().strip_prefix("/api/kubernetes"));
        let target = target.filter(|target| target.starts_with('/'));
        if let Some(target) = target
            && request.headers().contains_key(UPGRADE)
        {
            let session_ended = Arc::clone(&active_session).until_ended(permit);
            return active_session.kubernetes.upgrade(request, target, browser.address, session_ended).await;
        }
        let request = request.map(|body| active_session.guard_request(body));
        let response = match (target, uri.path().strip_prefix("/api/machines/")) {
            (Some(target), _) => active_session.kubernetes.forward(request, target, browser.address).await?,
            (_, Some(call)) if request.method() == Method::POST => {
                let reason = "access to machines requires a role in the machine API: sign in with cortenctl dashboard";
                let tls = active_session.machines.clone().ok_or(HttpError::new(StatusCode::FORBIDDEN, reason))?;
                let address = match uri.query() {
                    Some(address) => address.parse(),
                    None => Ok(IpAddr::from(Ipv4Addr::LOCALHOST)),
                };
                let message = reply::read(request.into_body(), CALL_BYTES).await?;
                machines::call(tls, &address.map_err(HttpError::invalid)?.to_string(), call, &message).await?
            }
            _ => return Err(HttpError::not_found("no such path")),
        };
        Ok(active_session.guard_response(permit, response))
    }
}

/// Returns the encrypted session of a request, from its `Authorization` header or its WebSocket subprotocols.
fn sealed_session<B>(request: &http::Request<B>) -> &str {
    let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Session "));
    let mut protocols = kubernetes::protocols(request.headers());
    header.or_else(|| protocols.find_map(|name| name.strip_prefix(kubernetes::SESSION_PROTOCOL))).unwrap_or_default()
}

/// Rejects cross-origin requests. This is defence in depth: another site cannot read a session in the first place.
fn check_origin<B>(request: &http::Request<B>) -> Result<(), HttpError> {
    let header = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = request.uri().authority().map(http::uri::Authority::as_str).or(header(HOST.as_str()));
    // Browsers set the `Origin` and `Sec-Fetch-Site` headers themselves. Each header is checked only if it is present.
    let is_own_origin = |origin: &str| host.is_some() && origin.strip_prefix("https://") == host;
    let origin_passes = header(ORIGIN.as_str()).is_none_or(is_own_origin);
    let fetch_site_passes = header("sec-fetch-site").is_none_or(|site| site == "same-origin");
    if origin_passes && fetch_site_passes {
        Ok(())
    } else {
        Err(HttpError::new(StatusCode::FORBIDDEN, "the request comes from another origin"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_same_origin_requests_are_allowed() {
        // The dashboard is at the host `a` and the port 1.
        for (uri, headers, is_allowed) in [
            ("https://a:1/api", &[("origin", "https://a:1"), ("sec-fetch-site", "same-origin")][..], true),
            ("/api", &[("host", "a:1"), ("origin", "https://a:1")], true),
            ("https://a:1/api", &[], true),
            ("https://a:1/api", &[("origin", "https://a:2")], false),
            ("https://a:1/api", &[("origin", "http://a:1")], false),
            ("/api", &[("origin", "null")], false),
            ("https://a:1/api", &[("sec-fetch-site", "same-site")], false),
        ] {
            let request =
                headers.iter().fold(http::Request::get(uri), |request, (name, value)| request.header(*name, *value));
            assert_eq!(check_origin(&request.body(()).unwrap()).is_ok(), is_allowed, "{uri} {headers:?}");
        }
    }
}
