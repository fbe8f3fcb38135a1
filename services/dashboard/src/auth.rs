//! Authenticates the session of a browser's connection, and keeps checking it.
//!
//! An [`ActiveSession`] holds the user's clients for the API server and the machine API. When the session expires, the
//! user signs out or the credentials are revoked, it cancels all of that user's watches and terminals.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use daemon::web::{self, Body};
use daemon::{Failure, task};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::StatusCode;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Incoming;
use machine_api::v1::RevocationsRequest;
use pki::Roots;
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::kubernetes::Api;
use crate::limiter::{Permit, TenantLimiter};
use crate::machines;
use crate::reply::{HttpError, Response};
use crate::session::{Purpose, Sealer, Session, tenant};
use crate::signed_out::SignedOutSessions;

/// How often the credentials of an active session are checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Turns a sealed (encrypted) session, as the browser sends it, into an [`ActiveSession`].
pub struct Authenticator {
    pub api_server: SocketAddr,
    pub api_server_ca: Roots,
    pub machine_ca: Roots,
    pub sealer: Arc<Sealer>,
    pub signed_out: Arc<SignedOutSessions>,
    pub limiter: Arc<TenantLimiter>,
    /// Notified when machined, the daemon that serves the machine API, has stored a revocation.
    pub revocations: watch::Sender<()>,
}

/// A session that is in use on one connection.
pub struct ActiveSession {
    pub sealed: String,
    pub session: Session,
    pub kubernetes: Arc<Api>,
    /// The TLS settings for the machine API. `None` if the user has signed in with a token, which that API does not
    /// accept.
    pub machines: Option<ClientConfig>,
    /// Cancelled when the session ends, or when its credentials can no longer be verified.
    pub cancellation: CancellationToken,
    /// Counts this connection against the limit of its tenant (the user, or a namespace's service accounts).
    _permit: Permit,
    _cancel_on_drop: DropGuard,
}

impl Authenticator {
    /// Decrypts a session, and fails if it has expired or its user has signed out.
    pub fn session(&self, sealed: &str) -> Result<Session, HttpError> {
        let session: Option<Session> = self.sealer.open(Purpose::Session, sealed.as_bytes());
        let session = session.ok_or(HttpError::unauthorized("you are not signed in"))?;
        if session.expires <= pki::now() {
            return Err(HttpError::unauthorized("your session has expired"));
        }
        if self.signed_out.list.borrow().sessions.contains_key(&session.id) {
            return Err(HttpError::unauthorized("you have signed out"));
        }
        Ok(session)
    }

    /// Returns a client of the API server that authenticates with a bearer token.
    pub fn with_token(&self, token: &str) -> Result<Api, HttpError> {
        Api::new(self.api_server, self.api_server_ca.client(), Some(token))
    }

    /// Verifies a session's credentials, and spawns the task that cancels the session when it ends.
    pub async fn activate(&self, sealed: &str, client_ip: IpAddr) -> Result<ActiveSession, HttpError> {
        let session = self.session(sealed)?;
        let permit = self.limiter.acquire(tenant(&session.id))?;
        // A session has client certificates if it began with a link from `cortenctl dashboard`, and a bearer token
        // otherwise.
        let (kubernetes, machines) = match &session.certificates {
            None => (self.with_token(&session.token)?, None),
            Some(link) => {
                let kubernetes = client_config(&self.api_server_ca, &link.kubernetes_certificate, &link.key)?;
                let machines = client_config(&self.machine_ca, &link.machine_certificate, &link.key)?;
                (Api::new(self.api_server, kubernetes, None)?, Some(machines))
            }
        };
        let kubernetes = Arc::new(kubernetes);
        let revoked = match &machines {
            Some(tls) => follow_revocations(tls.clone(), self.revocations.subscribe()).await?.boxed(),
            None => follow_token(Arc::clone(&kubernetes), &session, client_ip).await?.boxed(),
        };
        let cancellation = CancellationToken::new();
        tokio::spawn(task::isolated(cancel_when_ended(
            session.clone(),
            Arc::clone(&self.signed_out),
            revoked,
            cancellation.clone(),
        )));
        Ok(ActiveSession {
            sealed: sealed.to_owned(),
            session,
            kubernetes,
            machines,
            _permit: permit,
            _cancel_on_drop: cancellation.clone().drop_guard(),
            cancellation,
        })
    }
}

/// Returns TLS settings that trust `roots` and present a client certificate. The certificate and the key are in PEM.
fn client_config(roots: &Roots, certificate: &str, key: &str) -> Result<ClientConfig, HttpError> {
    let identity = pki::certified_key(certificate.as_bytes(), key.as_bytes()).map_err(HttpError::unauthorized)?;
    let mut tls = roots.client();
    pki::present(&mut tls, identity);
    Ok(tls)
}

/// Checks a user's certificate now. Returns a future that completes when the user is revoked, or when machined cannot
/// be asked.
async fn follow_revocations(
    tls: ClientConfig,
    mut changes: watch::Receiver<()>,
) -> Result<impl Future<Output = ()>, HttpError> {
    check_not_revoked(&tls).await?;
    Ok(async move {
        loop {
            // Check again after the interval even without a notification. Notifications come from changes to a file,
            // which machined cannot write if the disk is full.
            let _ = tokio::time::timeout(RECHECK_INTERVAL, changes.changed()).await;
            if Box::pin(check_not_revoked(&tls)).await.is_err() {
                return;
            }
        }
    })
}

/// Makes a call that machined rejects if the user is revoked. The connection is not kept, since it would add a quarter
/// to the memory of an active session.
async fn check_not_revoked(tls: &ClientConfig) -> Result<(), HttpError> {
    let client = machine_client::open(&Ipv4Addr::LOCALHOST.to_string(), tls.clone()).await;
    let mut client = client.map_err(|error| machines::unreachable(&error))?;
    client.revocations(RevocationsRequest {}).await.map(drop).map_err(|status| machines::from_status(&status))
}

/// Checks a token now. Returns a future that polls the API server, and completes when the server rejects the token. If
/// the session has a refresh token, the future does not poll and never completes. The reason is that a renewable token
/// expires every few minutes, and its expiry must not close the user's terminals.
async fn follow_token(
    api: Arc<Api>,
    session: &Session,
    client_ip: IpAddr,
) -> Result<impl Future<Output = ()> + use<>, HttpError> {
    api.user(client_ip).await?;
    let is_renewable = !session.refresh_token.is_empty();
    Ok(async move {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if !is_renewable && api.user(client_ip).await.is_err_and(|error| error.code == StatusCode::UNAUTHORIZED) {
                return;
            }
        }
    })
}

/// Cancels `cancellation` when the session expires, its user signs out, or `revoked` completes.
async fn cancel_when_ended(
    session: Session,
    signed_out: Arc<SignedOutSessions>,
    revoked: BoxFuture<'static, ()>,
    cancellation: CancellationToken,
) {
    let mut list = signed_out.list.subscribe();
    let remaining = Duration::from_secs((session.expires - pki::now()).try_into().unwrap_or(0));
    tokio::select! {
        () = cancellation.cancelled() => {}
        () = tokio::time::sleep(remaining) => {}
        _ = list.wait_for(|list| list.sessions.contains_key(&session.id)) => {}
        () = revoked => {}
    }
    cancellation.cancel();
}

impl ActiveSession {
    /// Completes when the session ends. The future holds `_permit` until then, or until it is dropped.
    pub async fn until_ended(self: Arc<Self>, _permit: Permit) {
        self.cancellation.cancelled().await;
    }

    /// Wraps a request's body so that it fails once the session has ended. Otherwise a client could start a request,
    /// hold back its last byte, and complete it after being revoked.
    pub fn guard_request(&self, body: Incoming) -> Body {
        if hyper::body::Body::is_end_stream(&body) {
            return web::body("");
        }
        let mut frames = BodyStream::new(body.map_err(Failure::from));
        let cancellation = self.cancellation.clone();
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            let frame = ready!(frames.poll_next_unpin(context));
            Poll::Ready(if cancellation.is_cancelled() { Some(Err("the session has ended".into())) } else { frame })
        })))
    }

    /// Wraps a response's body so that it ends with the session, and holds `permit` until it ends.
    pub fn guard_response(self: Arc<Self>, permit: Permit, response: Response) -> Response {
        response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(self.until_ended(permit)))))
    }
}
