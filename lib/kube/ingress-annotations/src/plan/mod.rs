//! Builds the [`Plan`]: for each host name, the ordered list of *locations* (nginx's term for a path matcher with an
//! action) that the gateway serves.
//!
//! All Ingresses are planned together, because several annotations also affect the other Ingresses of a host. An
//! Ingress that cannot be served safely is *closed*: its paths answer with status 500. A *finding* reports a problem
//! that makes the gateway serve an Ingress differently from how it is written.

mod hosts;
mod matching;
mod passthrough;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::{meta, tree};
use gateway_class::{Owners, claims};
use serde_json::Value;

pub use self::matching::Matcher;
use self::matching::Precedence;
use crate::annotations::Annotations;
use crate::annotations::routing::Redirect;
use crate::pattern::Patterns;
use crate::{Effect, Finding, NGINX_CLASS};

/// The reason of a finding about a host that belongs to another namespace.
pub const HOST_CLAIMED: &str = "HostAlreadyClaimed";
/// The maximum number of paths, and of TLS hosts, in one Ingress.
const MAX_ENTRIES: usize = 1000;
/// The path of ACME's HTTP-01 challenges (RFC 8555, 8.3), which are requested without TLS or credentials.
const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge";

/// Returns true if a path of an Ingress can match nothing but ACME challenges.
fn is_acme_challenge(path: &str) -> bool {
    // A regular expression with an alternation could match unrelated paths, and so exempt them from authentication.
    path.starts_with(ACME_CHALLENGE_PATH) && !path.contains('|')
}

#[derive(Debug)]
pub struct Plan<'a> {
    /// The Ingresses in the order given. Everything else refers to an Ingress by its index here.
    pub ingresses: Vec<Ingress<'a>>,
    /// The hosts by name or wildcard. The empty name stands for any host.
    pub hosts: BTreeMap<String, Host<'a>>,
    /// The namespace to which each host name belongs.
    owners: &'a Owners,
    /// The work, in regex search steps, that [`Plan::order`] has done for each namespace. That function limits it.
    steps: BTreeMap<&'a str, usize>,
}

#[derive(Debug)]
pub struct Ingress<'a> {
    pub object: &'a Value,
    pub annotations: Arc<Annotations>,
    pub findings: BTreeSet<Finding>,
    /// True if all paths of the Ingress answer with status 500.
    pub is_closed: bool,
    /// True if the Ingress is closed because of its size, so that no further work should be done for it.
    pub is_too_large: bool,
    /// The number of regular expressions that were compiled for the Ingress.
    pattern_count: usize,
    patterns: &'a Patterns,
}

#[derive(Debug, Default)]
pub struct Host<'a> {
    /// The first location that matches handles a request.
    pub locations: Vec<Location<'a>>,
    pub default_backend: Option<Location<'a>>,
    /// Additional names of this host (`server-alias`). No alias is also a key of `Plan::hosts`.
    pub aliases: Vec<String>,
    /// This host's name with `www.` added or removed, if requests for that name are redirected here.
    pub redirected_from: Option<String>,
    /// True if one of the host's Ingresses has a `tls` section.
    pub has_tls: bool,
    /// The index of the Ingress, and the `IngressBackend`, that receive the host's TLS connections undecrypted.
    pub passthrough: Option<(usize, &'a Value)>,
}

#[derive(Debug)]
pub struct Location<'a> {
    pub ingress: usize,
    /// The path as the Ingress spells it; empty for a default backend.
    pub path: &'a str,
    pub matcher: Matcher,
    pub action: Action<'a>,
    precedence: Precedence,
}

impl Location<'_> {
    /// Returns whether the location serves ACME challenges, which are exempt from authentication and HTTPS redirects.
    pub fn is_acme_challenge(&self) -> bool {
        is_acme_challenge(self.path)
    }

    /// Returns the `Path` of an affinity cookie. For a pattern, that is the directory that contains all its matches.
    pub fn cookie_path(&self) -> &str {
        if self.path.starts_with('/') && !self.path.contains(crate::pattern::METACHARACTERS) {
            return self.path;
        }
        let start = crate::pattern::literal_prefix(self.path);
        start.rfind('/').map_or("/", |end| &start[..=end])
    }
}

#[derive(Clone, Debug)]
pub enum Action<'a> {
    /// Forwards to an `IngressBackend`. Some requests go to `canary`: the index of a canary Ingress, and its backend.
    Forward {
        backend: &'a Value,
        canary: Option<(usize, &'a Value)>,
    },
    Redirect(Redirect),
    /// Answers with status 500.
    Close,
}

/// A path or the default backend of an Ingress.
#[derive(Clone, Copy)]
struct Entry<'a> {
    ingress: usize,
    path: &'a str,
    /// `None` for a default backend.
    path_type: Option<&'a str>,
    backend: &'a Value,
}

/// The Ingresses that name one host, with the paths and default backends that they declare for that host.
#[derive(Default)]
struct Claims<'a> {
    /// The indexes of the Ingresses that name the host, including those whose rule has no paths.
    ingresses: BTreeSet<usize>,
    entries: Vec<Entry<'a>>,
}

impl<'a> Plan<'a> {
    /// Plans Ingresses, each given with the name of its class. In a conflict, the earlier one wins.
    pub fn new(
        ingresses: impl IntoIterator<Item = (&'a Value, &'a str)>,
        owners: &'a Owners,
        patterns: &'a Patterns,
    ) -> Plan<'a> {
        let ingresses = ingresses.into_iter().map(|(object, class)| Ingress::new(object, class, patterns)).collect();
        let mut plan = Plan { ingresses, hosts: BTreeMap::new(), owners, steps: BTreeMap::new() };
        for ingress in &mut plan.ingresses {
            ingress.report_lost_hosts(owners);
        }
        for (name, claims) in plan.claims() {
            let mut host = plan.host(name, claims);
            host.passthrough = plan.passthrough(name, &host);
            plan.hosts.insert(name.to_owned(), host);
        }
        plan.add_aliases();
        plan
    }

    /// Groups the paths and default backends by host, leaving out hosts that belong to another namespace.
    fn claims(&self) -> BTreeMap<&'a str, Claims<'a>> {
        let mut hosts: BTreeMap<&str, Claims<'_>> = BTreeMap::new();
        for (ingress, source) in self.ingresses.iter().enumerate() {
            let is_admitted = |host: &&str| self.owners.admits(host, meta::namespace(source.object));
            let rules = tree::items(source.object, &["spec", "rules"]).iter().zip(source.hosts());
            for (rule, host) in rules.filter(|(_, host)| is_admitted(host)) {
                let entries = tree::items(rule, &["http", "paths"]).iter().map(|item| Entry {
                    ingress,
                    path: item["path"].as_str().filter(|path| !path.is_empty()).unwrap_or("/"),
                    path_type: Some(tree::str_at(item, &["pathType"])),
                    backend: &item["backend"],
                });
                let claims = hosts.entry(host).or_default();
                claims.ingresses.insert(ingress);
                claims.entries.extend(entries);
            }
            if let Some(backend) = source.object["spec"].get("defaultBackend") {
                let mut names: BTreeSet<&str> = source.hosts().filter(is_admitted).collect();
                // The default backend also serves the catch-all host, whose name is empty. As in ingress-nginx, an
                // Ingress of the class nginx serves the catch-all host only if the Ingress has no rules.
                if !source.annotations.has_nginx_class || source.hosts().next().is_none() {
                    names.insert("");
                }
                for host in names {
                    let claims = hosts.entry(host).or_default();
                    claims.ingresses.insert(ingress);
                    claims.entries.push(Entry { ingress, path: "", path_type: None, backend });
                }
            }
        }
        hosts
    }
}

impl<'a> Ingress<'a> {
    fn new(object: &'a Value, class: &str, patterns: &'a Patterns) -> Ingress<'a> {
        let (annotations, mut findings) = Annotations::read(object, class == NGINX_CLASS, patterns);
        // Counts the entries at `field` in all items of `spec.LIST`. An item without entries counts as one.
        let count = |list, field: &[&str]| -> usize {
            tree::items(object, &["spec", list]).iter().map(|item| tree::items(item, field).len().max(1)).sum()
        };
        let is_too_large = count("rules", &["http", "paths"]).max(count("tls", &["hosts"])) > MAX_ENTRIES;
        if is_too_large {
            let fault = format!("the Ingress has more than {MAX_ENTRIES} paths or TLS hosts");
            findings.insert(Finding::closed("TooLarge", &fault));
        }
        if annotations.transport.ssl_passthrough && annotations.access.is_restricted() {
            findings.insert(Finding::closed("UnsupportedAnnotation", "ssl-passthrough would bypass its restrictions"));
        }
        let is_closed = findings.iter().any(|finding| finding.effect == Effect::Closed);
        Ingress {
            object,
            annotations: Arc::new(annotations),
            findings,
            is_closed,
            is_too_large,
            pattern_count: 0,
            patterns,
        }
    }

    /// Adds a finding for each host of the Ingress that belongs to another namespace.
    fn report_lost_hosts(&mut self, owners: &Owners) {
        let tls_hosts = tree::items(self.object, &["spec", "tls"]).iter().flat_map(|tls| tree::items(tls, &["hosts"]));
        // A wildcard under `tls` is never reported as a conflict, because its certificate can serve the matching host
        // names that this namespace owns.
        let tls_hosts = tls_hosts.filter_map(Value::as_str).filter(|host| !host.starts_with('*')).take(MAX_ENTRIES);
        for host in claims::names(self.object).iter().map(String::as_str).chain(tls_hosts) {
            if let Some(fault) = owners.ownership_conflict(host, meta::namespace(self.object)) {
                self.findings.insert(Finding::ignored(HOST_CLAIMED, &fault));
            }
        }
    }

    fn hosts(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        tree::items(self.object, &["spec", "rules"]).iter().map(|rule| tree::str_at(rule, &["host"]))
    }
}
