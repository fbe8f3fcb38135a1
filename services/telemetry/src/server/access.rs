//! Authenticates and authorizes requests to the HTTPS port, by asking the API server.
//!
//! The permissions are the same as for the kubelet's port: `nodes/metrics` for metrics pages, and `nodes/proxy` for the
//! queries that the API server makes on behalf of its users. The proxy to VictoriaMetrics has permissions of its own.

use std::time::Duration;

use client::Client;
use client::delegated_auth::{Attributes, CacheTtls, DelegatedAuth, bearer_token};
use daemon::secure_serving::ClientCertificate;
use http::StatusCode;
use http::request::Parts;

use super::{Response, error_response};
use crate::victoria_metrics::PREFIX;
use crate::victoria_metrics::proxy::{self, Purpose};

/// How long decisions are cached. It is the same as in the kubelet's configuration on a machine.
const TTL: Duration = Duration::from_secs(4);

pub struct Access {
    auth: DelegatedAuth,
    node: String,
}

impl Access {
    pub fn new(client: Client, node: String) -> Self {
        let ttls = CacheTtls { authenticated: TTL, authorized: TTL, unauthorized: TTL };
        Access { auth: DelegatedAuth::new(client, ttls), node }
    }

    /// Succeeds if the request is allowed. The error holds the response to send to the client.
    pub async fn check(&self, request: &Parts, certificate: &ClientCertificate) -> Result<(), Box<Response>> {
        let user = self.auth.authenticate(certificate, bearer_token(&request.headers)).await;
        let user = user.ok_or_else(|| error_response(StatusCode::UNAUTHORIZED, "Unauthorized"))?;
        let (attributes, object) = match proxy::purpose(request.uri.path()) {
            // A node writes samples to VictoriaMetrics. Only its certificate is checked, so that samples keep arriving
            // while the API server is down.
            Some(Purpose::Write) if certificate.identity().is_some_and(|identity| is_node(&identity)) => return Ok(()),
            Some(Purpose::Write) => {
                return Err(error_response(StatusCode::FORBIDDEN, "forbidden: only nodes can write"));
            }
            // A user queries VictoriaMetrics.
            Some(Purpose::Read) => (Attributes::NonResource { verb: "get", path: PREFIX }, format!("path {PREFIX:?}")),
            // The request is not for the VictoriaMetrics proxy.
            None => {
                let is_metrics_page = request.uri.path().split('/').nth(1) == Some("metrics");
                let subresource = if is_metrics_page { "metrics" } else { "proxy" };
                (Attributes::Node { verb: "get", name: self.node.clone(), subresource }, format!("nodes/{subresource}"))
            }
        };
        match self.auth.authorize(&user, attributes).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(error_response(
                StatusCode::FORBIDDEN,
                format!("forbidden: User {:?} cannot get {object}", user.name),
            )),
            Err(error) => Err(error_response(StatusCode::INTERNAL_SERVER_ERROR, error)),
        }
    }
}

fn is_node(identity: &pki::PeerIdentity) -> bool {
    identity.common_name.starts_with("system:node:")
        && identity.organizations.iter().any(|group| group == "system:nodes")
}
