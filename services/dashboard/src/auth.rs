//! A session while a browser's connection uses it. It holds that person's connections, and ends all their streams
//! when the session ends.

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

const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What it takes to let somebody in.
pub struct Authenticator {
    pub api_server: SocketAddr,
    pub api_server_ca: Roots,
    pub machine_ca: Roots,
    pub sealer: Arc<Sealer>,
    pub signed_out: Arc<SignedOutSessions>,
    pub limiter: Arc<TenantLimiter>,
    /// Tells when machined has stored a revocation.
    pub revocations: watch::Sender<()>,
}

pub struct ActiveSession {
    pub sealed: String,
    pub session: Session,
    pub kubernetes: Arc<Api>,
    /// `None` without a role of the machine API.
    pub machines: Option<ClientConfig>,
    /// Cancelled when the session ends, or can no longer be vouched for.
    pub cancellation: CancellationToken,
    _held: (Permit, DropGuard),
}

impl Authenticator {
    /// Opens a session that has not ended.
    pub fn session(&self, sealed: &str) -> Result<Session, HttpError> {
        let session: Option<Session> = self.sealer.open(Purpose::Session, sealed.as_bytes());
        match session.ok_or(HttpError::unauthorized("you are not signed in"))? {
            session if session.expires <= pki::now() => Err(HttpError::unauthorized("your session has expired")),
            session if self.signed_out.list.borrow().sessions.contains_key(&session.id) => {
                Err(HttpError::unauthorized("you have signed out"))
            }
            session => Ok(session),
        }
    }

    pub fn with_token(&self, token: &str) -> Result<Api, HttpError> {
        Api::new(self.api_server, self.api_server_ca.client(), Some(token))
    }

    pub async fn admit(&self, sealed: &str, from: IpAddr) -> Result<ActiveSession, HttpError> {
        let session = self.session(sealed)?;
        let permit = self.limiter.take(tenant(&session.id))?;
        let (kubernetes, machines) = match &session.certificates {
            None => (self.with_token(&session.token)?, None),
            Some(own) => {
                let client = |roots: &Roots, certificate: &str| {
                    let (mut tls, identity) =
                        (roots.client(), pki::certified_key(certificate.as_bytes(), own.key.as_bytes()));
                    pki::present(&mut tls, identity.map_err(HttpError::unauthorized)?);
                    Ok::<_, HttpError>(tls)
                };
                let kubernetes = client(&self.api_server_ca, &own.kubernetes_certificate)?;
                (
                    Api::new(self.api_server, kubernetes, None)?,
                    Some(client(&self.machine_ca, &own.machine_certificate)?),
                )
            }
        };
        let kubernetes = Arc::new(kubernetes);
        let revoked = match &machines {
            Some(tls) => follow_revocations(tls.clone(), self.revocations.subscribe()).await?.boxed(),
            None => follow_token(Arc::clone(&kubernetes), &session, from).await?.boxed(),
        };
        let cancellation = CancellationToken::new();
        tokio::spawn(task::isolated(cancel_when_ended(
            session.clone(),
            Arc::clone(&self.signed_out),
            revoked,
            cancellation.clone(),
        )));
        let held = (permit, cancellation.clone().drop_guard());
        Ok(ActiveSession { sealed: sealed.to_owned(), session, kubernetes, machines, cancellation, _held: held })
    }
}

/// Returns a future that completes when the person is revoked, or machined can no longer say that they are not.
async fn follow_revocations(
    tls: ClientConfig,
    mut changes: watch::Receiver<()>,
) -> Result<impl Future<Output = ()>, HttpError> {
    check_not_revoked(&tls).await?;
    Ok(async move {
        loop {
            // The time is for a revocation that a full disk has not taken.
            let _ = tokio::time::timeout(RECHECK_INTERVAL, changes.changed()).await;
            if Box::pin(check_not_revoked(&tls)).await.is_err() {
                return;
            }
        }
    })
}

/// machined refuses this call to somebody who is revoked. Keeping it open would add a quarter to a visitor's memory.
async fn check_not_revoked(tls: &ClientConfig) -> Result<(), HttpError> {
    let client = machine_client::open(&Ipv4Addr::LOCALHOST.to_string(), tls.clone()).await;
    let mut client = client.map_err(|error| machines::unreachable(&error))?;
    client.revocations(RevocationsRequest {}).await.map(drop).map_err(|status| machines::from_status(&status))
}

/// Likewise for a token, of whose end nothing tells. One that can be renewed ends often, and must not close a terminal.
async fn follow_token(
    api: Arc<Api>,
    session: &Session,
    from: IpAddr,
) -> Result<impl Future<Output = ()> + use<>, HttpError> {
    api.user(from).await?;
    let is_renewable = !session.refresh_token.is_empty();
    Ok(async move {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if !is_renewable && api.user(from).await.is_err_and(|refusal| refusal.0 == StatusCode::UNAUTHORIZED) {
                return;
            }
        }
    })
}

async fn cancel_when_ended(
    session: Session,
    signed_out: Arc<SignedOutSessions>,
    revoked: BoxFuture<'static, ()>,
    cancellation: CancellationToken,
) {
    let mut list = signed_out.list.subscribe();
    let left = Duration::from_secs((session.expires - pki::now()).try_into().unwrap_or(0));
    tokio::select! {
        () = cancellation.cancelled() => {}
        () = tokio::time::sleep(left) => {}
        _ = list.wait_for(|list| list.sessions.contains_key(&session.id)) => {}
        () = revoked => {}
    }
    cancellation.cancel();
}

impl ActiveSession {
    /// Completes when the visit is over. Until then, or until it is dropped, it keeps the seat.
    pub async fn until_ended(self: Arc<Self>, _permit: Permit) {
        self.cancellation.cancelled().await;
    }

    /// Fails a request whose rest, or just its end, the client has held back beyond the session.
    pub fn guard_request(&self, body: Incoming) -> Body {
        if hyper::body::Body::is_end_stream(&body) {
            return web::body("");
        }
        let (mut frames, cancellation) = (BodyStream::new(body.map_err(Failure::from)), self.cancellation.clone());
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            let frame = ready!(frames.poll_next_unpin(context));
            Poll::Ready(if cancellation.is_cancelled() { Some(Err("the session has ended".into())) } else { frame })
        })))
    }

    pub fn guard_response(self: Arc<Self>, permit: Permit, response: Response) -> Response {
        response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(self.until_ended(permit)))))
    }
}
