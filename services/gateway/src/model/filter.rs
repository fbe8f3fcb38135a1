//! The compiled filters of a route's rule, which modify, redirect or mirror requests and modify responses.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::{PathMatch, Upstream};

#[derive(Debug)]
pub enum Filter {
    RequestHeaders(HeaderEdit),
    ResponseHeaders(HeaderEdit),
    Redirect(Redirect),
    Rewrite {
        host: Option<HeaderValue>,
        path: Option<NewPath>,
    },
    /// Sends a copy of some requests to `upstream`. `share` is their fraction, as numerator and denominator.
    Mirror {
        upstream: Arc<Upstream>,
        share: (u64, u64),
    },
}

#[derive(Debug)]
pub struct HeaderEdit {
    pub set: Vec<(HeaderName, HeaderValue)>,
    pub add: Vec<(HeaderName, HeaderValue)>,
    pub remove: Vec<HeaderName>,
}

impl HeaderEdit {
    pub fn apply(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.set {
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
        for name in &self.remove {
            headers.remove(name);
        }
    }
}

#[derive(Debug)]
pub enum NewPath {
    Whole(String),
    /// Replaces the prefix that the route has matched.
    Prefix(String),
}

impl NewPath {
    /// Rewrites a normalized path that `matched` has accepted.
    pub fn apply(&self, matched: &PathMatch, path: &str) -> String {
        let new = match (self, matched) {
            (NewPath::Prefix(new), PathMatch::Prefix(old)) => {
                [new.trim_end_matches('/'), path.strip_prefix(old.as_str()).unwrap_or_default()].concat()
            }
            (NewPath::Whole(new) | NewPath::Prefix(new), _) => new.clone(),
        };
        if new.is_empty() { "/".to_owned() } else { new }
    }
}

#[derive(Debug)]
pub struct Redirect {
    pub status: StatusCode,
    pub is_tls: Option<bool>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub path: Option<NewPath>,
}

impl Redirect {
    /// Returns the `scheme://host[:port]` of the redirect's location. The arguments describe the request, and supply
    /// the parts that the filter does not set.
    pub fn origin(&self, is_tls: bool, host: &str, port: u16) -> String {
        let (scheme, default_port) = if self.is_tls.unwrap_or(is_tls) { ("https", 443) } else { ("http", 80) };
        let host = self.host.as_deref().unwrap_or(host);
        // Gateway API specifies that a filter with a scheme but no port redirects to that scheme's default port.
        let port = self.port.unwrap_or(if self.is_tls.is_some() { default_port } else { port });
        if port == default_port { format!("{scheme}://{host}") } else { format!("{scheme}://{host}:{port}") }
    }
}
