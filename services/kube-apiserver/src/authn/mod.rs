//! Authentication. Tries front proxy headers, then the client certificate, then a bearer token (service account,
//! bootstrap or OpenID Connect). A request with none of these is anonymous.

pub mod bearer;
pub mod bootstrap_token;
pub mod external;
pub mod file;
pub mod front_proxy;
pub mod oidc;
pub mod x509;

pub use external::ExternalAuthenticators;

use crate::config::{Config, FrontProxy};
use crate::node_certificate::NodeCertificate;
use crate::storage::Storage;
use crate::tokens::Tokens;
use crate::user::UserInfo;
use bearer::TokenError;
use daemon::secure_serving::ClientCertificate;
use daemon::socket::PreAuthLimits;
use http::HeaderMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// The parts of the server that credentials are checked against.
pub struct Authenticator<'a> {
    pub config: &'a Config,
    pub storage: &'a Storage,
    pub tokens: &'a Tokens,
    pub external: &'a ExternalAuthenticators,
}

/// The client of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    pub address: SocketAddr,
    pub pre_auth_limits: PreAuthLimits,
    /// User of the client certificate, if the client CA verifies it.
    pub user: Option<Arc<UserInfo>>,
    /// When that certificate expires, in Unix seconds.
    pub expires_at: Option<i64>,
    /// That certificate, if the user belongs to a node.
    pub node: Option<Arc<NodeCertificate>>,
    /// True if the client is trusted to pass users in request headers.
    pub is_front_proxy: bool,
    /// The client CA's objection to the certificate. Such a client may use a token, but is never anonymous.
    pub refusal: Option<Arc<pki::VerifyError>>,
}

impl Peer {
    /// Identifies a client by the verdicts of the client CA and of the front proxy's CA.
    pub fn new(
        address: SocketAddr,
        pre_auth_limits: PreAuthLimits,
        client: &ClientCertificate,
        proxy: &ClientCertificate,
        config: &FrontProxy,
    ) -> Self {
        let proxy = proxy.verified().and_then(|der| pki::peer_identity(der).ok());
        Self {
            address,
            pre_auth_limits,
            user: client.verified().and_then(x509::user).map(Arc::new),
            expires_at: client.verified().and_then(|der| pki::CertInfo::from_der(der).ok()).map(|info| info.not_after),
            node: None,
            is_front_proxy: proxy.is_some_and(|proxy| front_proxy::is_allowed(config, &proxy.common_name)),
            refusal: client.verify_error().cloned().map(Arc::new),
        }
    }
}

/// The authenticated caller of a request.
pub struct Caller {
    pub user: UserInfo,
    /// The bearer token, if that was the credential. It may become invalid during a long-running request.
    pub token: Option<String>,
}

impl From<UserInfo> for Caller {
    fn from(user: UserInfo) -> Self {
        Self { user, token: None }
    }
}

/// Authenticates a request. Returns `Ok(None)` if it carries no credentials.
pub async fn authenticate(
    authn: &Authenticator<'_>,
    peer: &Peer,
    headers: &HeaderMap,
) -> Result<Option<Caller>, TokenError> {
    if peer.is_front_proxy
        && let Some(user) = front_proxy::user(headers, &authn.config.front_proxy)
    {
        return Ok(Some(user.into()));
    }
    if let Some(user) = &peer.user {
        return Ok(Some(user.as_ref().clone().into()));
    }
    let Some(token) = bearer::from_headers(headers) else {
        return peer.refusal.as_ref().map_or(Ok(None), |reason| Err(reason.to_string().into()));
    };
    let (user, _) = bearer::verify(authn, &token, authn.config.audiences()).await?;
    peer.pre_auth_limits.lift();
    Ok(Some(Caller { user, token: Some(token) }))
}
