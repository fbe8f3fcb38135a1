//! Authorization of the machine API. Every call passes through the [`Guard`], which checks the caller's certificate and
//! the machine's state against the rules in [`table`].
//!
//! A caller is a user (with one of the API's roles), another machine of the cluster, or an unauthenticated client.
//! Connections of unauthenticated clients have pre-auth limits, such as a timeout, that bound the resources they can
//! use.
//!
//! A machine in *maintenance* mode has no configuration yet, and a *locked* machine waits for the key of its encrypted
//! disk. A [`tenure`] records which machine holds a node name, and which earlier certificates for it are revoked.

#[cfg(test)]
mod reference;
mod table;

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use machine_api::v1::machine_service_server::{MachineServiceServer, SERVICE_NAME};
use machine_config::Role;
use pki::CertInfo;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::connection::Peer;
use super::{Api, State, not_locked, require_locked, require_maintenance};
use crate::identity::tenure;
use crate::machine::RevocationSync;
use table::{Callers, RULES, Rule, Stage};

/// The size limit for messages of unauthenticated clients, since the decoder allocates as much as a message announces.
/// A request to join has about 5 KiB.
const MAX_ANONYMOUS_MESSAGE: usize = 32 << 10;

/// The machine API behind its authorization.
#[derive(Clone)]
pub(crate) struct Guard {
    api: Arc<Api>,
    handlers: MachineServiceServer<Api>,
}

impl Guard {
    pub(crate) fn new(api: Api) -> Self {
        let api = Arc::new(api);
        let handlers = MachineServiceServer::from_arc(api.clone()).max_decoding_message_size(machine_api::MAX_MESSAGE);
        Self { api, handlers }
    }

    async fn serve(mut self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let path = request.uri().path();
        let pre_auth_limits = request.extensions().get::<Peer>().map(|peer| peer.pre_auth_limits.clone());
        if let Some(pre_auth_limits) = &pre_auth_limits {
            pre_auth_limits.count_request();
        }
        let rule = rule(path).ok_or_else(|| Status::unimplemented(format!("this machine does not serve {path}")))?;
        let peer = request.extensions().get::<Peer>().cloned();
        let firewall_guard = peer.as_ref().and_then(|peer| open_firewall_to(&self.api, peer));
        let call = Arc::new(Call { api: self.api, rule, peer, _firewall_guard: firewall_guard });
        if call.user().is_some() {
            // The user's credentials may have been revoked while this machine was off, so wait until the machine has
            // fetched the current revocations.
            let mut revocation_sync = call.api.machine.revocation_sync.subscribe();
            let _ = revocation_sync.wait_for(|state| *state != RevocationSync::CatchingUp).await;
        }
        let verdict = call.authorize();
        call.log(&verdict);
        verdict?;
        if let Some(pre_auth_limits) = pre_auth_limits {
            match call.api.state {
                // `is_logged` marks the RPCs that change something. In maintenance mode, such a call makes the caller
                // the machine's owner, so the limits are lifted.
                State::Maintenance { .. } if rule.is_logged => pre_auth_limits.lift(),
                // On a locked machine, the logged RPCs are Unlock and DiskAccept. They need more time, because a
                // passphrase is slow to check, and a failing disk is slow to answer.
                State::Locked(_) if rule.is_logged => pre_auth_limits.extend_timeout(),
                _ => {}
            }
            if pre_auth_limits.is_active() {
                self.handlers = self.handlers.max_decoding_message_size(MAX_ANONYMOUS_MESSAGE);
            }
        }
        // The call proves that the machine is reachable, which cancels an automatic fallback from a new configuration.
        if let Some(Peer { identity: Some(identity), since, .. }) = &call.peer {
            call.api.reached(&identity.common_name, *since).await;
        }
        let Ok(response) = self.handlers.call(request.map(|body| call.clone().guard_request(body))).await;
        // gRPC forbids a body in a response that has its status in the headers, so such a response is not wrapped.
        let is_complete = response.headers().contains_key(Status::GRPC_STATUS);
        Ok(if is_complete { response } else { response.map(|body| call.guard_response(body)) })
    }
}

impl NamedService for Guard {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for Guard {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.clone().serve(request).map(|served| Ok(served.unwrap_or_else(Status::into_http))))
    }
}

fn rule(path: &str) -> Option<&'static Rule> {
    let rpc = path.strip_prefix('/')?.strip_prefix(SERVICE_NAME)?.strip_prefix('/')?;
    RULES.iter().find(|rule| rule.rpc == rpc)
}

/// If the caller is a machine of the cluster, opens the firewall to it until the returned guard is dropped. A worker
/// never opens its firewall this way, since it cannot know whether the caller's certificate is revoked.
fn open_firewall_to(api: &Api, peer: &Peer) -> Option<Arc<()>> {
    let identity = peer.identity.as_ref().filter(|identity| is_in(identity, &[machine_api::MACHINE]))?;
    let is_revoked = tenure::is_revoked(&api.machine.tenures.borrow(), identity);
    if !is_control_plane(api) || is_revoked {
        return None;
    }
    Some(api.machine.callers.add(peer.address.ip()))
}

/// Returns true if this machine has joined its cluster and belongs to the control plane.
fn is_control_plane(api: &Api) -> bool {
    api.running().is_ok_and(|running| running.config.role != Role::Worker)
}

/// One RPC in progress, with all that is needed to authorize it again while it streams.
struct Call {
    api: Arc<Api>,
    rule: &'static Rule,
    peer: Option<Peer>,
    /// Keeps the firewall open to the caller while the call lasts. See [`open_firewall_to`].
    _firewall_guard: Option<Arc<()>>,
}

impl Call {
    fn identity(&self) -> Option<&CertInfo> {
        self.peer.as_ref()?.identity.as_ref()
    }

    /// Returns the caller's name if the caller is a user and the RPC requires authentication. The role is checked
    /// because a machine may have the same name as a revoked user.
    fn user(&self) -> Option<&str> {
        if self.rule.who == Callers::Anyone {
            return None;
        }
        let user = self.identity().filter(|identity| is_in(identity, machine_api::ROLES))?;
        Some(user.common_name.as_str())
    }

    /// Returns the caller's certificate if the caller is a machine and the RPC requires authentication.
    fn machine(&self) -> Option<&CertInfo> {
        if self.rule.who == Callers::Anyone {
            return None;
        }
        self.identity().filter(|identity| is_in(identity, &[machine_api::MACHINE]))
    }

    /// Rejects calls from other machines if this machine is a worker, because workers do not learn which machines are
    /// revoked. The exception is an RPC whose handler asks the control plane.
    fn require_revocation_data(&self) -> Result<(), Status> {
        if self.machine().is_some() && !self.rule.verifies_machines && !is_control_plane(&self.api) {
            return Err(Status::permission_denied("only control-plane machines serve other machines"));
        }
        Ok(())
    }

    fn require_unrevoked(&self) -> Result<(), Status> {
        if self.machine().is_some_and(|machine| tenure::is_revoked(&self.api.machine.tenures.borrow(), machine)) {
            return Err(Status::unauthenticated("the certificates of this machine are revoked"));
        }
        match self.user().filter(|name| self.api.machine.revoked.borrow().contains(*name)) {
            Some(name) => Err(Status::unauthenticated(format!("the credentials of {name:?} are revoked"))),
            None => Ok(()),
        }
    }

    /// Rejects users while this machine's list of revoked users is stale. Administrators are exempt, because they may
    /// have to repair the control plane.
    fn require_caught_up(&self) -> Result<(), Status> {
        let is_admin = self.identity().is_some_and(|identity| is_in(identity, &[machine_api::ADMIN]));
        if self.user().is_some() && !is_admin && self.api.machine.revocation_sync.borrow().is_stale() {
            return Err(Status::unavailable(
                "this machine admits only administrators until it has learned the revocations from the control plane",
            ));
        }
        Ok(())
    }

    fn authorize(&self) -> Result<(), Status> {
        let stage = match self.api.state {
            State::Locked(_) => Stage::Locked,
            State::Maintenance { .. } => Stage::Maintenance,
            State::Joining(_) => Stage::Joining,
            State::Running(_) => Stage::Running,
        };
        if !self.rule.when.contains(&stage) {
            // An RPC that only a locked machine serves gets a more specific error.
            let needs_lock = self.rule.when == [Stage::Locked];
            return Err(if needs_lock { not_locked() } else { self.api.wrong_state() });
        }
        match self.rule.who {
            Callers::Anyone => Ok(()),
            // A machine that is locked or in maintenance mode cannot authenticate anyone. Only check that the machine
            // has not left that state in the meantime.
            Callers::Groups(_) if stage == Stage::Locked => require_locked(&self.api.machine),
            Callers::Groups(_) if stage == Stage::Maintenance => require_maintenance(&self.api.machine),
            Callers::Groups(groups) => {
                self.require_unrevoked()?;
                require_group(self.identity(), groups)?;
                self.require_revocation_data()?;
                self.require_caught_up()
            }
        }
    }

    /// Logs the calls that the table marks as logged, and the denied calls of clients that have a certificate.
    fn log(&self, verdict: &Result<(), Status>) {
        let Some(peer) = &self.peer else { return };
        let rpc = self.rule.rpc;
        let from = peer.address.ip();
        let caller = || match &peer.identity {
            Some(identity) => format!("{:?} ({})", identity.common_name, identity.organizations.join(", ")),
            None => "an anonymous client".to_owned(),
        };
        match verdict {
            Ok(()) if self.rule.is_logged => tracing::info!("{rpc} called by {} from {from}", caller()),
            Err(_) if peer.identity.is_some() => tracing::info!("{rpc} was denied to {} from {from}", caller()),
            _ => {}
        }
    }

    /// Repeats the authorization for each frame of the request body and at its end, because a client could otherwise
    /// delay the body until after it has lost access.
    fn guard_request(self: Arc<Self>, body: Body) -> Body {
        let mut frames = BodyStream::new(body);
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            let frame = ready!(frames.poll_next_unpin(context));
            Poll::Ready(match self.authorize() {
                Ok(()) => frame,
                Err(status) => Some(Err(status)),
            })
        })))
    }

    /// Ends a response with an error as soon as the caller is revoked.
    fn guard_response(self: Arc<Self>, body: Body) -> Body {
        if self.user().is_none() && self.machine().is_none() {
            return body;
        }
        let mut revoked_users = self.api.machine.revoked.subscribe();
        let mut machines = self.api.machine.tenures.subscribe();
        let call = self.clone();
        let revoked = async move {
            while call.require_unrevoked().is_ok() {
                tokio::select! { _ = revoked_users.changed() => {}, _ = machines.changed() => {} }
            }
        };
        let error_trailers = async move {
            // Error trailers are added only if the caller has been revoked.
            let Err(status) = self.require_unrevoked() else { return None };
            let mut trailers = http::HeaderMap::new();
            Some(status.add_header(&mut trailers).map(|()| trailers))
        };
        Body::new(StreamBody::new(BodyStream::new(body).take_until(revoked)).with_trailers(error_trailers))
    }
}

/// Returns the certificate of a handler's caller.
pub(super) fn caller<T>(request: &tonic::Request<T>) -> Result<&CertInfo, Status> {
    request.extensions().get::<Peer>().and_then(|peer| peer.identity.as_ref()).ok_or_else(anonymous)
}

pub(super) fn is_admin<T>(request: &tonic::Request<T>) -> bool {
    caller(request).is_ok_and(|identity| is_in(identity, &[machine_api::ADMIN]))
}

fn is_in(identity: &CertInfo, groups: &[&str]) -> bool {
    identity.organizations.iter().any(|group| groups.contains(&group.as_str()))
}

fn anonymous() -> Status {
    Status::unauthenticated("a client certificate signed by the machine CA is required")
}

fn require_group(identity: Option<&CertInfo>, groups: &[&str]) -> Result<(), Status> {
    let identity = identity.ok_or_else(anonymous)?;
    if is_in(identity, groups) {
        return Ok(());
    }
    Err(Status::permission_denied(format!("{:?} is not in the group {}", identity.common_name, groups.join(" or "))))
}
