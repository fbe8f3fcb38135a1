//! The part of a rule that comes from an Ingress's annotations, with all references resolved.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use ingress_annotations::{Annotations, Redirect, Template};

use super::{Transport, Upstream, Users};

/// The policy for one path of an Ingress.
#[derive(Debug)]
pub struct Policy {
    pub annotations: Arc<Annotations>,
    pub referents: Arc<Referents>,
    pub auth_server: Option<AuthServer>,
    pub redirect: Option<Redirect>,
    pub redirects_to_https: bool,
    /// False for ACME challenge paths, which skip authentication.
    pub authenticates: bool,
    /// True if `rewrite-target` applies to this path.
    pub rewrites: bool,
    /// The default path of an affinity cookie.
    pub cookie_path: String,
    /// The annotations and the backend of this path's canary Ingress, if there is one and it has endpoints.
    pub canary: Option<(Arc<Annotations>, Arc<Upstream>)>,
}

/// The content of the Secrets and ConfigMaps that annotations name.
#[derive(Debug, Default)]
pub struct Referents {
    pub users: Arc<Users>,
    pub custom_headers: HeaderMap,
    pub auth_headers: Vec<(HeaderName, Template)>,
    pub transport: Transport,
}

/// The server that `auth-url` names.
#[derive(Debug)]
pub struct AuthServer {
    pub host: HeaderValue,
    /// `None` if the host is an external name, which is resolved through DNS when a request needs it.
    pub upstream: Option<Arc<Upstream>>,
    pub transport: Transport,
}
