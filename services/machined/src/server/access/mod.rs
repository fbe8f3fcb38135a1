//! Authorization of the machine API. Every call passes the [`Guard`], which applies [`table`].

mod table;

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyStream, StreamBody};
use machine_api::v1::machine_service_server::{MachineServiceServer, SERVICE_NAME};
use pki::CertInfo;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::connection::Peer;
use super::{Api, State, require_maintenance};
use table::{RULES, Rule, Stage, Who};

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

    fn admit(&self, request: &http::Request<Body>) -> Result<Call, Status> {
        let path = request.uri().path();
        let rule = rule(path).ok_or_else(|| Status::unimplemented(format!("this machine does not serve {path}")))?;
        let call = Call { api: self.api.clone(), rule, peer: request.extensions().get::<Peer>().cloned() };
        let verdict = call.authorize();
        call.log(&verdict);
        verdict.map(|()| call)
    }
}

impl NamedService for Guard {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for Guard {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self.admit(&request) {
            Ok(call) => self.handlers.call(request.map(|body| call.guard_request(body))),
            Err(refusal) => Box::pin(std::future::ready(Ok(refusal.into_http()))),
        }
    }
}

fn rule(path: &str) -> Option<&'static Rule> {
    let rpc = path.strip_prefix('/')?.strip_prefix(SERVICE_NAME)?.strip_prefix('/')?;
    RULES.iter().find(|rule| rule.rpc == rpc)
}

struct Call {
    api: Arc<Api>,
    rule: &'static Rule,
    peer: Option<Peer>,
}

impl Call {
    fn identity(&self) -> Option<&CertInfo> {
        self.peer.as_ref()?.identity.as_ref()
    }

    fn authorize(&self) -> Result<(), Status> {
        let stage = match self.api.state {
            State::Maintenance { .. } => Stage::Maintenance,
            State::Joining(_) => Stage::Joining,
            State::Running(_) => Stage::Running,
        };
        if !self.rule.when.contains(&stage) {
            return Err(self.api.wrong_state());
        }
        match self.rule.who {
            Who::Anyone => Ok(()),
            Who::Groups(_) if stage == Stage::Maintenance => require_maintenance(&self.api.machine),
            Who::Groups(groups) => require_group(self.identity(), groups),
        }
    }

    /// Logs the calls that the table marks, and the refusals of callers who have a certificate.
    fn log(&self, verdict: &Result<(), Status>) {
        let Some(peer) = &self.peer else { return };
        let (rpc, from) = (self.rule.rpc, peer.address.ip());
        let caller = || match &peer.identity {
            Some(identity) => format!("{:?} ({})", identity.common_name, identity.organizations.join(", ")),
            None => "an anonymous client".to_owned(),
        };
        match verdict {
            Ok(()) if self.rule.is_logged => tracing::info!("{rpc} called by {} from {from}", caller()),
            Err(_) if peer.identity.is_some() => tracing::info!("{rpc} refused to {} from {from}", caller()),
            _ => {}
        }
    }

    /// Authorizes again at each part of the request and at its end, which the client can delay at will.
    fn guard_request(self, body: Body) -> Body {
        let mut frames = BodyStream::new(body);
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            let frame = ready!(frames.poll_next_unpin(context));
            Poll::Ready(self.authorize().map_or_else(|refusal| Some(Err(refusal)), |()| frame))
        })))
    }
}

fn require_group(identity: Option<&CertInfo>, groups: &[&str]) -> Result<(), Status> {
    let Some(identity) = identity else {
        return Err(Status::unauthenticated("a client certificate signed by the machine CA is required"));
    };
    if identity.organizations.iter().any(|group| groups.contains(&group.as_str())) {
        return Ok(());
    }
    Err(Status::permission_denied(format!("{:?} is not in the group {}", identity.common_name, groups.join(" or "))))
}
