//! Merges all Ingresses that name the same host into one [`Host`]. This resolves path conflicts, attaches canaries, and
//! adds the `app-root` redirect and the aliases.
//!
//! An Ingress is *closed* if it answers with status 500 because it cannot be served safely, and *guarded* if it is
//! closed or restricts access. This file corresponds to `createServers` and `getBackendServers` in ingress-nginx.
//!
//! An [`Entry`] is one path or the default backend of an Ingress. The *owner* of a path is its first entry. A
//! [`Finding`] is a problem that is reported for an Ingress. The `ingress` fields are indexes into `Plan::ingresses`.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::{meta, tree};
use gateway_class::claims::toggle_www;
use http::StatusCode;

use super::matching::{Matcher, Precedence};
use super::{Action, Claims, Entry, Host, Location, Plan, is_acme_challenge};
use crate::Finding;
use crate::annotations::routing::{MAX_ALIASES, Redirect};

/// Maps a path and its `pathType` to an entry.
type ByPath<'a> = BTreeMap<(&'a str, Option<&'a str>), Entry<'a>>;

impl<'a> Plan<'a> {
    /// Builds the host `name` from the paths that Ingresses declare for it.
    pub(super) fn host(&mut self, name: &str, Claims { ingresses, entries }: Claims<'a>) -> Host<'a> {
        let (canaries, entries): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| self.ingresses[entry.ingress].annotations.canary.is_some());
        let owners = self.path_owners(name, &entries);
        let canaries = self.canaries(name, canaries, &owners);
        // The host's Ingresses, without canaries.
        let members = || {
            ingresses
                .iter()
                .map(|index| (*index, &self.ingresses[*index]))
                .filter(|(_, ingress)| ingress.annotations.canary.is_none())
        };
        // As in ingress-nginx, one path that uses regular expressions affects how the host's other paths are matched.
        let is_regex_host = entries.iter().any(|entry| self.ingresses[entry.ingress].uses_regex(entry.path));
        // An unsupported annotation of one Ingress may be meant to restrict access to the whole host.
        let restriction = members().find_map(|(_, ingress)| {
            let annotation = ingress.annotations.closes_host.as_ref()?;
            Some(format!("{annotation} of Ingress {}", meta::key(ingress.object)))
        });
        let app_root = members().filter(|(_, ingress)| !ingress.is_closed).find_map(|(index, ingress)| {
            let redirect = ingress.annotations.routing.app_root.clone()?;
            Some(Location {
                ingress: index,
                path: "/",
                matcher: Matcher::Exact("/".to_owned()),
                action: Action::Redirect(redirect),
                precedence: Precedence::First,
            })
        });
        let has_tls = members().any(|(_, ingress)| !tree::items(ingress.object, &["spec", "tls"]).is_empty());
        let mut host = Host { locations: Vec::from_iter(app_root), has_tls, ..Host::default() };
        for entry in entries {
            // Drop an unguarded duplicate of a guarded path. If the duplicate is in an Ingress of another class, it can
            // have a higher precedence, and would bypass the owner's restrictions.
            let owner = owners[&(entry.path, entry.path_type)].ingress;
            if self.ingresses[owner].is_guarded() && !self.ingresses[entry.ingress].is_guarded() {
                continue;
            }
            let canary = canaries.get(&(entry.path, entry.path_type));
            let action = self.action(name, entry, canary, restriction.as_deref());
            // An entry without a path type is a default backend, of which only the first is used.
            if entry.path_type.is_some() {
                host.locations.extend(self.ingresses[entry.ingress].locations(entry, action, is_regex_host));
            } else if host.default_backend.is_none() {
                host.default_backend = Some(entry.location(Matcher::Prefix(String::new()), Precedence::First, action));
            }
        }
        self.order(name, &mut host.locations);
        host
    }

    /// Chooses the action for an entry. `restriction` names an unsupported annotation for the whole host.
    fn action(
        &mut self,
        host: &str,
        entry: Entry<'a>,
        canary: Option<&Entry<'a>>,
        restriction: Option<&str>,
    ) -> Action<'a> {
        let ingress = &mut self.ingresses[entry.ingress];
        let annotations = &ingress.annotations;
        if ingress.is_closed {
            return Action::Close;
        }
        // The host-wide restriction applies only to Ingresses of the class nginx, and never to ACME challenges.
        let is_subject_to_restriction = annotations.has_nginx_class && !is_acme_challenge(entry.path);
        // `auth.host` is `None` if the `auth-url` takes its host from the request.
        let auth_uses_host = annotations.access.external.as_ref().is_some_and(|auth| auth.host.is_none());
        let fault = if is_subject_to_restriction && let Some(restriction) = restriction {
            format!("{restriction} is not supported and may restrict the whole host {host:?}")
        } else if auth_uses_host && (host.is_empty() || host.starts_with('*')) {
            // The client could choose the authentication server with its Host header.
            "auth-url can use $host only in a rule for one host name".to_owned()
        } else if let Some(redirect) = &annotations.routing.redirect {
            return Action::Redirect(redirect.clone());
        } else {
            let canary = canary.map(|canary| (canary.ingress, canary.backend));
            return Action::Forward { backend: entry.backend, canary };
        };
        ingress.findings.insert(Finding::closed("UnsupportedAnnotation", &fault));
        Action::Close
    }

    /// Returns the owner of each path, which is its first entry, and reports later entries as conflicts.
    fn path_owners(&mut self, host: &str, entries: &[Entry<'a>]) -> ByPath<'a> {
        let mut owners = ByPath::new();
        for entry in entries {
            let owner = owners.entry((entry.path, entry.path_type)).or_insert(*entry).ingress;
            if owner != entry.ingress && entry.path_type.is_some() {
                let owner = meta::key(self.ingresses[owner].object);
                let fault = format!("the path {host}{} belongs to Ingress {owner}", entry.path);
                self.ingresses[entry.ingress].findings.insert(Finding::ignored("PathConflict", &fault));
            }
        }
        owners
    }

    /// Finds the canary of each path (`mergeAlternativeBackends`), and reports the canaries that get no requests.
    fn canaries(&mut self, host: &str, mut entries: Vec<Entry<'a>>, owners: &ByPath<'a>) -> ByPath<'a> {
        entries.retain(|entry| {
            let is_restricted = |entry: &Entry<'_>| self.ingresses[entry.ingress].annotations.access.is_restricted();
            let main = owners.get(&(entry.path, entry.path_type));
            let fault = if self.ingresses[entry.ingress].is_closed {
                "is closed, so the main Ingress keeps its requests"
            } else if main.is_none() {
                "has no main Ingress with the same host, path and pathType"
            } else if is_restricted(entry) && !main.is_some_and(is_restricted) {
                "is restricted, unlike its main Ingress"
            } else {
                return true;
            };
            let fault = format!("the canary for {host}{} {fault}", entry.path);
            self.ingresses[entry.ingress].findings.insert(Finding::ignored("UnusedCanary", &fault));
            false
        });
        // If a path has several canaries, the first one wins.
        self.path_owners(host, &entries)
    }

    /// Adds aliases and the hosts that only redirect from or to `www` (`BuildRedirects`). A name that a rule already
    /// uses as its host is never replaced.
    pub(super) fn add_aliases(&mut self) {
        let mut taken: BTreeSet<String> = self.hosts.keys().cloned().collect();
        for (index, ingress) in self.ingresses.iter_mut().enumerate() {
            let routing = &ingress.annotations.routing;
            if ingress.is_too_large || ingress.annotations.canary.is_some() {
                continue;
            }
            let namespace = meta::namespace(ingress.object);
            // `self.owners` decides which namespaces may use a host name.
            let is_admitted = |name: &str| self.owners.admits(name, namespace);
            // Aliases apply only to the host of the Ingress's first rule.
            let first_host = ingress.hosts().next().filter(|name| is_admitted(name));
            for alias in routing.aliases.iter().filter(|alias| is_admitted(alias)) {
                let Some(host) = first_host.and_then(|name| self.hosts.get_mut(name)) else { break };
                if host.aliases.len() == MAX_ALIASES && !taken.contains(alias) {
                    let fault = format!("some aliases are beyond the limit of {MAX_ALIASES} for a host");
                    ingress.findings.insert(Finding::ignored("TooLarge", &fault));
                } else if taken.insert(alias.clone()) {
                    host.aliases.push(alias.clone());
                } else if !host.aliases.contains(alias) {
                    ingress.findings.insert(Finding::ignored("HostConflict", &format!("the alias {alias} is in use")));
                }
            }
            if !routing.from_to_www_redirect {
                continue;
            }
            for name in ingress.hosts().filter(|name| is_admitted(name)) {
                let Some(other) = toggle_www(name).filter(|other| is_admitted(other)) else { continue };
                let redirect = Redirect::new(StatusCode::PERMANENT_REDIRECT, &format!("$scheme://{name}$request_uri"));
                if let Some(redirect) = redirect
                    && taken.insert(other.clone())
                {
                    let action = Action::Redirect(redirect);
                    let matcher = Matcher::Prefix(String::new());
                    let location =
                        Location { ingress: index, path: "/", matcher, action, precedence: Precedence::First };
                    self.hosts.entry(name.to_owned()).or_default().redirected_from = Some(other.clone());
                    self.hosts.insert(other, Host { locations: vec![location], ..Host::default() });
                }
            }
        }
    }
}
