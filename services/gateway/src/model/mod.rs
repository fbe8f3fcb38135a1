//! The routing model into which both APIs are compiled, and the search in it. Pure.
//!
//! A port has listeners by host name, a listener has routes by host name, and a route leads to a rule.

mod certificate;
mod filter;
mod hosts;
mod htpasswd;
pub mod path;
mod path_match;
mod policy;
mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderName, Method};
use percent_encoding::percent_decode_str;
use regex::bytes::Regex;

pub use certificate::Certificate;
pub use filter::{Filter, HeaderEdit, NewPath, Redirect};
pub use hosts::{Hosts, covers};
pub use htpasswd::{PasswordHash, Users};
pub use path_match::PathMatch;
pub use policy::{AuthServer, Policy, Referents};
pub use transport::{BackendTls, Transport};

/// Everything that a node serves.
#[derive(Debug, Default)]
pub struct Table {
    /// By the port that the node opens.
    pub ports: BTreeMap<u16, Arc<Port>>,
    /// The [`Rule::source`] of all rules.
    pub sources: BTreeSet<Arc<str>>,
}

#[derive(Debug, Default)]
pub struct Port {
    /// The name of the Service that leads here.
    pub frontend: String,
    /// The port that clients dial.
    pub number: u16,
    pub is_tls: bool,
    pub listeners: Hosts<Listener>,
}

#[derive(Debug, Default)]
pub struct Listener {
    pub mode: Mode,
    pub certificates: Hosts<Vec<Arc<Certificate>>>,
    /// All that Ingresses list for a host, even without a rule for it. They serve hosts that have no other.
    pub spare_certificates: Hosts<Vec<Arc<Certificate>>>,
    /// True if a host without any certificate gets a self-signed one.
    pub has_default_certificate: bool,
    /// True if routes see a path with all escapes decoded, as in nginx.
    pub decodes_paths: bool,
    /// Each list is in the order of precedence.
    pub routes: Hosts<Vec<Arc<Route>>>,
    /// The default backends of Ingresses.
    pub fallbacks: Hosts<Vec<Arc<Route>>>,
}

/// The treatment of a listener's connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Http,
    /// TLS ends here, and its content goes to a backend as it is.
    Terminate,
    /// TLS ends at the backend.
    Passthrough,
}

impl Listener {
    /// Finds the route of a request. `host` is in lower case.
    pub fn route(&self, host: &str, request: &Parts) -> Option<&Route> {
        if !self.decodes_paths {
            return self.first_match(host, &path::normalize(request.uri.path()), request);
        }
        let decoded = path::decode(request.uri.path());
        let decoded = String::from_utf8_lossy(&decoded);
        let route = self.first_match(host, &decoded, request)?;
        // The backend must not take the path for one that another Ingress restricts.
        match path::other_reading(&decoded).and_then(|path| self.first_match(host, &path, request)) {
            Some(other) if other.rule.is_restricted() && other.rule.source != route.rule.source => {
                (!route.rule.is_restricted()).then_some(other)
            }
            _ => Some(route),
        }
    }

    fn first_match(&self, host: &str, path: &str, request: &Parts) -> Option<&Route> {
        let mut candidates = self.routes.matching(host).chain(self.fallbacks.matching(host)).flatten();
        candidates.find(|route| route.matches(path, request)).map(AsRef::as_ref)
    }
}

#[derive(Debug)]
pub struct Route {
    pub path: PathMatch,
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, Text)>,
    pub query: Vec<(String, Text)>,
    /// The precedence that the path gives; the larger wins.
    pub rank: (u8, usize),
    pub rule: Arc<Rule>,
}

impl Route {
    pub fn new(path: PathMatch, rule: Arc<Rule>) -> Route {
        let rank = match &path {
            PathMatch::Whole(Text::Exact(_)) => (3, 0),
            PathMatch::Whole(Text::Pattern(_)) => (2, 0),
            PathMatch::Prefix(prefix) => (1, prefix.len()),
            // The others come from Ingresses, whose routes are made in order.
            _ => (0, 0),
        };
        Route { path, method: None, headers: Vec::new(), query: Vec::new(), rank, rule }
    }

    /// Sorts routes by precedence. Equal ones keep their order.
    pub fn sort(routes: &mut [Arc<Route>]) {
        routes.sort_by_key(|r| std::cmp::Reverse((r.rank, r.method.is_some(), r.headers.len(), r.query.len())));
    }

    fn matches(&self, path: &str, request: &Parts) -> bool {
        let has_header = |(name, text): &(HeaderName, Text)| {
            request.headers.get_all(name).iter().any(|value| text.matches(value.as_bytes()))
        };
        let has_parameter = |(name, text): &(String, Text)| {
            parameter(request.uri.query().unwrap_or_default(), name).is_some_and(|value| text.matches(&value))
        };
        self.path.matches(path)
            && self.method.as_ref().is_none_or(|method| *method == request.method)
            && self.headers.iter().all(has_header)
            && self.query.iter().all(has_parameter)
    }
}

/// Returns the first value of a query parameter, decoded.
fn parameter(query: &str, name: &str) -> Option<Vec<u8>> {
    let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let (_, value) = pairs.find(|(key, _)| percent_decode_str(key).eq(name.bytes()))?;
    Some(percent_decode_str(&value.replace('+', " ")).collect())
}

#[derive(Debug)]
pub enum Text {
    Exact(String),
    /// Anchored at both ends.
    Pattern(Regex),
}

impl Text {
    fn matches(&self, value: &[u8]) -> bool {
        match self {
            Text::Exact(text) => text.as_bytes() == value,
            Text::Pattern(pattern) => pattern.is_match(value),
        }
    }
}

/// The treatment of the requests that match. Without a backend or a redirect, they get status 500.
#[derive(Debug)]
pub struct Rule {
    /// The object that it comes from, as `Kind/namespace/name`.
    pub source: Arc<str>,
    pub filters: Vec<Filter>,
    pub backends: Vec<Backend>,
    /// The time for the whole exchange. Zero asks for no limit at all.
    pub timeout: Option<Duration>,
    pub transport: Transport,
    pub policy: Option<Box<Policy>>,
}

impl Rule {
    /// Makes a rule that only forwards.
    pub fn to(source: Arc<str>, upstream: Option<Arc<Upstream>>) -> Rule {
        let backends = vec![Backend { weight: 1, filters: Vec::new(), upstream }];
        Rule { source, filters: Vec::new(), backends, timeout: None, transport: Transport::default(), policy: None }
    }

    /// Tells whether the rule of an Ingress keeps some clients out, or all.
    fn is_restricted(&self) -> bool {
        match &self.policy {
            Some(policy) => policy.annotations.access.is_restricted(),
            None => self.backends.iter().all(|backend| backend.upstream.is_none()),
        }
    }

    /// Chooses a backend by weight. `draw` returns a random number below its argument.
    pub fn backend(&self, draw: fn(u64) -> u64) -> Option<&Backend> {
        if self.backends.len() < 2 {
            return self.backends.first();
        }
        let lot = draw(self.backends.iter().map(|backend| backend.weight).sum());
        let mut sum = 0;
        self.backends.iter().find(|backend| {
            sum += backend.weight;
            lot < sum
        })
    }
}

#[derive(Debug)]
pub struct Backend {
    /// Always more than zero.
    pub weight: u64,
    pub filters: Vec<Filter>,
    /// `None` for an invalid reference, whose share of the requests fails.
    pub upstream: Option<Arc<Upstream>>,
}

/// A port of a Service.
#[derive(Debug)]
pub struct Upstream {
    pub endpoints: Vec<SocketAddr>,
    pub is_http2: bool,
}
