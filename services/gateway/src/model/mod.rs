//! The routing table into which Ingresses and Gateway API objects are compiled, and the lookup of a request in it.
//!
//! A port has listeners by host name, a listener has routes by host name, and a route leads to a rule. The route says
//! which requests match, and the rule says what to do with them.

mod certificate;
mod filter;
mod hosts;
mod htpasswd;
pub mod path;
mod path_match;
mod policy;
mod transport;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gateway_class::Owners;
use http::header::GetAll;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method};
use ingress_annotations::{Overloaded, Pattern};
use percent_encoding::percent_decode_str;

pub use certificate::Certificate;
pub use filter::{Filter, HeaderEdit, NewPath, Redirect};
pub use hosts::{Hosts, covers};
pub use htpasswd::{PasswordHash, Users};
pub use path_match::PathMatch;
pub use policy::{AuthServer, Policy, Referents};
pub use transport::{BackendTls, Credentials, Transport};

/// Everything that a node serves.
#[derive(Debug, Default)]
pub struct Table {
    /// The ports of the frontend Services, keyed by the node port on which the gateway listens for each.
    pub ports: BTreeMap<u16, Arc<Port>>,
    /// The [`Rule::source`] of all rules.
    pub sources: BTreeSet<Arc<str>>,
}

#[derive(Debug, Default)]
pub struct Port {
    /// The name of the Service through which clients reach this port.
    pub frontend: String,
    /// The Service's port, to which clients connect.
    pub number: u16,
    pub is_tls: bool,
    pub listeners: Hosts<Listener>,
}

#[derive(Debug, Default)]
pub struct Listener {
    pub mode: Mode,
    pub certificates: Hosts<Vec<Arc<Certificate>>>,
    /// All certificates that Ingresses list for a host, even without a rule for it. They are used if `certificates` has
    /// none for the host.
    pub fallback_certificates: Hosts<Vec<Arc<Certificate>>>,
    /// True if a host without any certificate gets a self-signed one.
    pub has_default_certificate: bool,
    /// True if routes see a path with all escapes decoded, as in nginx.
    pub decodes_paths: bool,
    /// Each list is in the order of precedence.
    pub routes: Hosts<Vec<Arc<Route>>>,
    /// The default backends of Ingresses.
    pub fallbacks: Hosts<Vec<Arc<Route>>>,
    /// Records which namespaces own which hosts. A wildcard or a rule without a host must not match a host that
    /// belongs to another namespace.
    pub owners: Arc<Owners>,
}

/// The treatment of a listener's connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Http,
    /// TLS is terminated here, and the decrypted bytes are forwarded to a backend unchanged.
    Terminate,
    /// TLS ends at the backend.
    Passthrough,
}

impl Listener {
    /// Finds the route of a request. `host` is in lower case.
    ///
    /// # Errors
    /// A regular expression was skipped because of overload, so it is unknown which route matches.
    pub fn route(&self, host: &str, request: &Parts) -> Result<Option<&Arc<Route>>, Overloaded> {
        if !self.decodes_paths {
            return self.first_match(host, &path::normalize(request.uri.path()), request);
        }
        let decoded = path::decode(request.uri.path());
        let decoded = String::from_utf8_lossy(&decoded);
        let Some(route) = self.first_match(host, &decoded, request)? else { return Ok(None) };
        // Some backends drop `;parameters` from a path or treat `\` as `/`, which could bypass access control. So look
        // up a second route for the path as those backends would see it. If the second route is restricted and belongs
        // to another Ingress, it handles the request instead of the first route. If the first route is restricted as
        // well, the request gets no route.
        let Some(path) = path::alternate_interpretation(&decoded) else { return Ok(Some(route)) };
        Ok(match self.first_match(host, &path, request)? {
            Some(other) if other.rule.is_restricted() && other.rule.source != route.rule.source => {
                if route.rule.is_restricted() { None } else { Some(other) }
            }
            _ => Some(route),
        })
    }

    fn first_match(&self, host: &str, path: &str, request: &Parts) -> Result<Option<&Arc<Route>>, Overloaded> {
        let query = OnceCell::new();
        for route in self.routes.matching(host).chain(self.fallbacks.matching(host)).flatten() {
            let is_admitted = || self.owners.admits(host, route.rule.namespace());
            match route.matches(path, request, &query) {
                Ok(true) if is_admitted() => return Ok(Some(route)),
                // A route whose regular expression was skipped because of overload might have matched. Fail, so that a
                // later route does not get the request by mistake.
                Err(overloaded) if is_admitted() => return Err(overloaded),
                _ => {}
            }
        }
        Ok(None)
    }
}

#[derive(Debug)]
pub struct Route {
    pub path: PathMatch,
    pub method: Option<Method>,
    pub headers: Vec<(HeaderName, Text)>,
    pub query: Vec<(String, Text)>,
    /// The precedence by path; the larger value wins. The first number is 3 for an exact path, 2 for a regular
    /// expression and 1 for a prefix. The second number breaks ties; for a prefix it is the length.
    pub rank: (u8, usize),
    pub rule: Arc<Rule>,
}

impl Route {
    pub fn new(path: PathMatch, rule: Arc<Rule>) -> Route {
        let rank = match &path {
            PathMatch::Whole(Text::Exact(_)) => (3, 0),
            PathMatch::Whole(Text::Pattern(_)) => (2, 0),
            PathMatch::Prefix(prefix) => (1, prefix.len()),
            // The other kinds come from Ingresses, whose routes are created in order of precedence and need no rank.
            _ => (0, 0),
        };
        Route { path, method: None, headers: Vec::new(), query: Vec::new(), rank, rule }
    }

    /// Sorts routes by precedence, the highest first. The rank of the path decides first, then whether a method is
    /// required, then the number of headers, and then the number of query parameters. Equal routes keep their order.
    pub fn sort(routes: &mut [Arc<Route>]) {
        routes.sort_by_key(|r| std::cmp::Reverse((r.rank, r.method.is_some(), r.headers.len(), r.query.len())));
    }

    fn matches(&self, path: &str, request: &Parts, query: &OnceCell<Parameters>) -> Result<bool, Overloaded> {
        if !self.path.matches(path)? || self.method.as_ref().is_some_and(|method| *method != request.method) {
            return Ok(false);
        }
        for (name, text) in &self.headers {
            if !text.matches_any(request.headers.get_all(name))? {
                return Ok(false);
            }
        }
        for (name, text) in &self.query {
            let query = query.get_or_init(|| parse_query(request.uri.query().unwrap_or_default()));
            let Some(value) = query.get(name.as_bytes()) else { return Ok(false) };
            if !text.matches(value)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The first value of each parameter of a query, decoded.
type Parameters = BTreeMap<Vec<u8>, Vec<u8>>;

fn parse_query(query: &str) -> Parameters {
    let mut parameters = Parameters::new();
    for (name, value) in query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, ""))) {
        let decode = || percent_decode_str(&value.replace('+', " ")).collect();
        parameters.entry(percent_decode_str(name).collect()).or_insert_with(decode);
    }
    parameters
}

/// A test of a whole path, header value or query parameter.
#[derive(Debug)]
pub enum Text {
    Exact(String),
    /// Anchored at both ends.
    Pattern(Arc<Pattern>),
}

impl Text {
    fn matches_any(&self, values: GetAll<'_, HeaderValue>) -> Result<bool, Overloaded> {
        for value in values {
            if self.matches(value.as_bytes())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn matches(&self, value: &[u8]) -> Result<bool, Overloaded> {
        match self {
            Text::Exact(text) => Ok(text.as_bytes() == value),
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
    /// The timeout for the whole request and response. Zero disables it.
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

    pub fn namespace(&self) -> &str {
        self.source.split('/').nth(1).unwrap_or_default()
    }

    /// Returns true if the rule's policy restricts access. A rule without a policy counts as restricted if it has no
    /// valid backend, because that is how all requests for an Ingress that cannot be served safely are rejected.
    fn is_restricted(&self) -> bool {
        match &self.policy {
            Some(policy) => policy.annotations.access.is_restricted(),
            None => self.backends.iter().all(|backend| backend.upstream.is_none()),
        }
    }

    /// Chooses a backend by weight. `random_below` returns a random number below its argument.
    pub fn backend(&self, random_below: fn(u64) -> u64) -> Option<&Backend> {
        if self.backends.len() < 2 {
            return self.backends.first();
        }
        let random = random_below(self.backends.iter().map(|backend| backend.weight).sum());
        let mut sum = 0;
        for backend in &self.backends {
            sum += backend.weight;
            if random < sum {
                return Some(backend);
            }
        }
        None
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
