//! Compiles the Ingresses of our classes, which all share ports 80 and 443 of one address.
//!
//! The crate `ingress-annotations` decides what their paths mean; this module resolves the backends and certificates.
//! An Ingress or a path that cannot be served safely is *closed*: it answers with status 500. An Ingress is *over
//! budget*, and is not served, if it exceeds the limits that [`budget`] sets for its namespace.

use std::sync::Arc;

use apimachinery::{meta, tree};
use gateway_class::Owners;
use ingress_annotations::{Action, Annotations, Host, Location, Plan};
use serde_json::{Value, json};

use super::budget::{self, UnservedHosts};
use super::{Compiler, NO_ADDRESS, problem};
use crate::frontend::{self, Frontend};
use crate::model::{Hosts, Listener, Mode, PathMatch, Policy, Port, Referents, Route, Rule, Upstream};

/// The maximum number of findings (problems) about one Ingress that become Events. The most severe come first.
const MAX_FINDINGS: usize = 20;

/// An Ingress with the things that its paths share.
struct Ingress<'a> {
    object: &'a Arc<Value>,
    annotations: Arc<Annotations>,
    /// The content of the Secrets and ConfigMaps that its annotations name. `None` if the Ingress is closed.
    referents: Option<Arc<Referents>>,
    /// The rule that answers the Ingress's closed paths with status 500. The rule's `source` identifies the Ingress,
    /// and is reused for all other rules of the Ingress.
    closed: Arc<Rule>,
}

/// Creates an empty listener for Ingresses, in which a wildcard host matches exactly one DNS label.
fn listener(owners: &Arc<Owners>) -> Listener {
    Listener {
        owners: Arc::clone(owners),
        certificates: Hosts::single_label(),
        routes: Hosts::single_label(),
        fallbacks: Hosts::single_label(),
        has_default_certificate: true,
        decodes_paths: true,
        ..Listener::default()
    }
}

impl Compiler<'_> {
    /// Compiles all Ingresses, and records their status and the *frontend*: the LoadBalancer Service that they share.
    pub(super) fn ingresses(&mut self) {
        let service = self.service(frontend::NAMESPACE, frontend::INGRESS);
        let addresses = service.as_deref().map(frontend::addresses).unwrap_or_default();
        let wanted_addresses: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let classes = self.cluster.list("IngressClass", None);
        let mut ours = Vec::new();
        for ingress in self.within_budget("Ingress") {
            let current_addresses = tree::items(&ingress, &["status", "loadBalancer", "ingress"]);
            if let Some(class) = gateway_class::our_class(&ingress, classes.iter().map(|class| &**class)) {
                if service.is_some() && wanted_addresses.is_empty() {
                    let namespace = frontend::NAMESPACE;
                    let name = frontend::INGRESS;
                    let message = format!("Service {namespace}/{name} has no address yet; see its Events");
                    self.warn(&ingress, problem(NO_ADDRESS, message));
                }
                if current_addresses != wanted_addresses {
                    self.report(&ingress, json!({"loadBalancer": {"ingress": wanted_addresses}}));
                }
                ours.push((ingress, class));
            } else if !current_addresses.is_empty() && current_addresses == wanted_addresses {
                // The Ingress has moved to another class, but its status still shows our address.
                self.report(&ingress, json!({"loadBalancer": {"ingress": []}}));
            }
        }
        let name = frontend::INGRESS.to_owned();
        for (number, listeners) in [80, 443].into_iter().zip(self.ingress_listeners(&ours)) {
            let port = Port { frontend: name.clone(), number, is_tls: number == 443, listeners };
            self.open(service.as_deref(), port);
        }
        // Keep the Service even after the last Ingress is deleted, since DNS records point to the Service's address.
        if service.is_some() || !ours.is_empty() {
            self.out.frontends.push(Frontend { name, ports: [80, 443].into(), ..Frontend::default() });
        }
    }

    /// Determines which namespace owns each host name. Without `--host-ownership`, any namespace may use any host.
    fn owners(&self, ours: &[(Arc<Value>, &str)]) -> Owners {
        if !self.host_ownership {
            return Owners::default();
        }
        let namespaces = self.cluster.list("Namespace", None);
        Owners::new(ours.iter().map(|(object, _)| &**object), namespaces.iter().map(|object| &**object))
    }

    /// Builds the listeners for HTTP and for HTTPS, in that order. `ours` has each Ingress with the name of its class.
    fn ingress_listeners(&mut self, ours: &[(Arc<Value>, &str)]) -> [Hosts<Listener>; 2] {
        let owners = Arc::new(self.owners(ours));
        let plan = Plan::new(ours.iter().map(|(object, class)| (&**object, *class)), &owners, self.patterns);
        let mut unserved = UnservedHosts::default();
        for (object, _) in ours {
            unserved.add(object);
        }
        // This is the HTTPS listener for all hosts that do not use TLS passthrough.
        let mut secure = listener(&owners);
        let mut ingresses = Vec::new();
        for ((object, _), planned) in ours.iter().zip(plan.ingresses) {
            // Requests for an unserved Ingress must not reach another Ingress, which may lack its access restrictions.
            let gets_unserved_requests = unserved.fall_through_to(object);
            if let Some(problem) = budget::over_budget_problem(object) {
                self.warn(object, problem);
            } else if gets_unserved_requests {
                let message = "it would get the requests of an Ingress that is over budget; answering 500";
                self.warn(object, problem(gateway_class::budget::REASON, message));
            }
            for finding in planned.findings.into_iter().take(MAX_FINDINGS) {
                self.warn(object, problem(finding.reason, finding.message));
            }
            if !planned.is_too_large {
                self.ingress_certificates(object, &mut secure);
            }
            let is_closed = planned.is_closed || gets_unserved_requests;
            let referents = if is_closed { None } else { self.referents(object, &planned.annotations) };
            let closed = Arc::new(Rule::to(self.source(object), None));
            ingresses.push(Ingress { object, annotations: planned.annotations, referents, closed });
        }
        let mut http_listeners: Hosts<Listener> = Hosts::default();
        let mut https_listeners: Hosts<Listener> = Hosts::default();
        for (name, host) in &plan.hosts {
            if let Some((index, backend)) = host.passthrough {
                *https_listeners.entry(name) = self.passthrough(&ingresses[index], backend);
            }
            let routes = self.host_routes(&ingresses, (name, host), &host.locations);
            let fallbacks = self.host_routes(&ingresses, (name, host), host.default_backend.as_slice());
            for name in host.aliases.iter().chain([name]) {
                secure.routes.entry(name).clone_from(&routes);
                secure.fallbacks.entry(name).clone_from(&fallbacks);
            }
            // The host's certificate is also used for its aliases and for the names that redirect to it, unless those
            // names have certificates of their own.
            let certificate = secure.certificates.matching(name).flatten().next().cloned();
            for other in host.aliases.iter().chain(&host.redirected_from) {
                secure.fallback_certificates.entry(other).extend(certificate.clone());
            }
        }
        // The empty name matches any host. HTTP has the same routes as HTTPS.
        *http_listeners.entry("") =
            Listener { routes: secure.routes.clone(), fallbacks: secure.fallbacks.clone(), ..listener(&owners) };
        *https_listeners.entry("") = secure;
        [http_listeners, https_listeners]
    }

    /// Builds a listener that forwards TLS connections to `backend` without terminating them (`ssl-passthrough`).
    fn passthrough(&mut self, ingress: &Ingress<'_>, backend: &Value) -> Listener {
        // The backend is resolved even for a closed Ingress, since that records the backend's problems as warnings.
        let resolved = self.ingress_backend(ingress, backend);
        let is_closed = ingress.referents.is_none();
        let upstream = if is_closed { None } else { resolved };
        let rule = Arc::new(Rule::to(Arc::clone(&ingress.closed.source), upstream));
        let mut listener = Listener { mode: Mode::Passthrough, ..Listener::default() };
        listener.routes.entry("").push(Arc::new(Route::new(PathMatch::prefix("/"), rule)));
        listener
    }

    /// Builds the routes for some of a host's `locations` (paths). `host` is the host's name and its planned settings.
    fn host_routes(
        &mut self,
        ingresses: &[Ingress<'_>],
        host: (&str, &Host<'_>),
        locations: &[Location<'_>],
    ) -> Vec<Arc<Route>> {
        let mut routes = Vec::new();
        // A closed Ingress may have any number of paths, so its consecutive locations are grouped and merged into a few
        // routes. For an Ingress that is not closed, each group has exactly one location.
        let is_closed = |index: usize| ingresses[index].referents.is_none();
        for group in locations.chunk_by(|a, b| a.ingress == b.ingress && is_closed(a.ingress)) {
            let rule = match self.ingress_rule(ingresses, host, &group[0]) {
                Some(rule) => Arc::new(rule),
                None => Arc::clone(&ingresses[group[0].ingress].closed),
            };
            let paths = PathMatch::merge(group.iter().map(|location| PathMatch::from(&location.matcher)).collect());
            routes.extend(paths.into_iter().map(|path| Arc::new(Route::new(path, Arc::clone(&rule)))));
        }
        routes
    }

    /// Returns `None` for a location that is closed.
    fn ingress_rule(
        &mut self,
        ingresses: &[Ingress<'_>],
        (name, host): (&str, &Host<'_>),
        location: &Location<'_>,
    ) -> Option<Rule> {
        let ingress = &ingresses[location.ingress];
        let referents = ingress.referents.as_ref()?;
        let routing = &ingress.annotations.routing;
        let wants_https = routing.force_ssl_redirect || (routing.ssl_redirect && host.has_tls);
        // ACME challenges are exempt from the HTTPS redirect and from authentication, so that a CA can fetch them.
        let mut policy = Policy {
            annotations: Arc::clone(&ingress.annotations),
            referents: Arc::clone(referents),
            auth_server: None,
            redirect: None,
            redirects_to_https: wants_https && !location.is_acme_challenge(),
            authenticates: !location.is_acme_challenge(),
            rewrites: !location.path.is_empty() && routing.rewrites(location.path),
            cookie_path: location.cookie_path().to_owned(),
            canary: None,
        };
        let mut upstream = None;
        match &location.action {
            Action::Close => return None,
            Action::Redirect(redirect) => policy.redirect = Some(redirect.clone()),
            Action::Forward { backend, canary } => {
                upstream = self.ingress_backend(ingress, backend);
                if let Some((index, canary_backend)) = *canary
                    && let Some(canary_upstream) = self.ingress_backend(&ingresses[index], canary_backend)
                    && !canary_upstream.endpoints.is_empty()
                {
                    policy.canary = Some((Arc::clone(&ingresses[index].annotations), canary_upstream));
                }
                if let Some(auth) = &ingress.annotations.access.external {
                    match self.auth_server(ingress.object, auth, name) {
                        Ok(server) => policy.auth_server = Some(server),
                        Err(problem) => self.warn(ingress.object, problem),
                    }
                }
            }
        }
        // If no annotation affects the requests, omit the policy, so that they take the proxy's faster path.
        let policy =
            if ingress.annotations.is_plain && policy.canary.is_none() { None } else { Some(Box::new(policy)) };
        let source = Arc::clone(&ingress.closed.source);
        Some(Rule { policy, transport: referents.transport.clone(), ..Rule::to(source, upstream) })
    }

    /// Resolves a backend to its endpoints. On failure, records a warning for the Ingress and returns `None`.
    fn ingress_backend(&mut self, ingress: &Ingress<'_>, backend: &Value) -> Option<Arc<Upstream>> {
        let namespace = meta::namespace(ingress.object);
        let port = &backend["service"]["port"];
        let mut upstream = match backend["service"]["name"].as_str() {
            Some(name) => self.upstream(ingress.object, namespace, name, port.get("name").unwrap_or(&port["number"])),
            None => Err(problem("InvalidKind", "a backend is not a Service")),
        };
        // A backend without endpoints is replaced by the first port of the Service in the `default-backend` annotation.
        if let Some(name) = &ingress.annotations.routing.default_backend
            && upstream.as_ref().is_ok_and(|upstream| upstream.endpoints.is_empty())
        {
            upstream = self.backend_service(ingress.object, namespace, name).and_then(|service| {
                self.upstream(ingress.object, namespace, name, &service.unwrap_or_default()["spec"]["ports"][0]["port"])
            });
        }
        match upstream {
            Ok(upstream) => Some(upstream),
            Err(problem) => {
                self.warn(ingress.object, problem);
                None
            }
        }
    }
}
