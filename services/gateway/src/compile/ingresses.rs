//! Compiles the Ingresses of our class, which all share ports 80 and 443 of one address.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::{meta, tree};
use http::StatusCode;
use serde_json::{Value, json};

use super::{Compiler, annotations, problem};
use crate::cluster::oldest_first;
use crate::frontend::{self, Frontend};
use crate::model::{Filter, Hosts, Listener, PathMatch, Port, Redirect, Route, Rule};

/// The paths and the TLS hosts that count in one Ingress.
const ENTRIES: usize = 1000;
/// A certificate authority asks here over HTTP, also before there is a certificate.
const CHALLENGES: &str = "/.well-known/acme-challenge/";

/// The listeners of ports 80 and 443.
struct Listeners {
    plain: Listener,
    secure: Listener,
}

fn listener() -> Listener {
    let (certificates, routes, fallbacks) = (Hosts::single_label(), Hosts::single_label(), Hosts::single_label());
    Listener { certificates, routes, fallbacks, has_default_certificate: true, ..Listener::default() }
}

fn path_match(entry: &Value, text: &str) -> PathMatch {
    if entry["pathType"] == "Exact" { PathMatch::exact(text) } else { PathMatch::prefix(text) }
}

impl Compiler<'_> {
    pub(super) fn ingresses(&mut self) {
        let service = self.service(frontend::NAMESPACE, frontend::INGRESS);
        let addresses = service.as_deref().map(frontend::addresses).unwrap_or_default();
        let points: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let mut listeners = Listeners { plain: listener(), secure: listener() };
        let classes = self.cluster.list("IngressClass", None);
        // The Service outlasts the last Ingress, since DNS records lead to its address.
        let mut is_needed = service.is_some();
        for ingress in oldest_first(self.cluster.list("Ingress", None)) {
            let shown = tree::items(&ingress, &["status", "loadBalancer", "ingress"]);
            if gateway_class::our_class(&ingress, classes.iter().map(|class| &**class)).is_some() {
                is_needed = true;
                self.ingress(&ingress, &mut listeners);
                if service.is_some() && points.is_empty() {
                    let (namespace, name) = (frontend::NAMESPACE, frontend::INGRESS);
                    let message = format!("Service {namespace}/{name} has no address yet; see its Events");
                    self.out.warnings.push((Arc::clone(&ingress), problem("AddressNotAssigned", message)));
                }
                if shown != points {
                    self.report(&ingress, json!({"loadBalancer": {"ingress": points}}));
                }
            } else if !shown.is_empty() && shown == points {
                self.report(&ingress, json!({"loadBalancer": {"ingress": []}}));
            }
        }
        let name = frontend::INGRESS.to_owned();
        for (number, mut listener) in [(80, listeners.plain), (443, listeners.secure)] {
            listener.routes.values_mut().for_each(|routes| Route::sort(routes));
            let mut port = Port { frontend: name.clone(), number, is_tls: number == 443, ..Port::default() };
            *port.listeners.entry("") = listener;
            self.open(service.as_deref(), port);
        }
        if is_needed {
            self.out.frontends.push(Frontend { name, ports: [80, 443].into(), ..Frontend::default() });
        }
    }

    fn ingress(&mut self, ingress: &Arc<Value>, listeners: &mut Listeners) {
        let count = |list, field: &[&str]| -> usize {
            tree::items(ingress, &["spec", list]).iter().map(|item| tree::items(item, field).len().max(1)).sum()
        };
        if count("rules", &["http", "paths"]).max(count("tls", &["hosts"])) > ENTRIES {
            let message = format!("the Ingress has more than {ENTRIES} paths or TLS hosts; answering 500");
            self.out.warnings.push((Arc::clone(ingress), problem("TooLarge", message)));
            return self.close_ingress(ingress, listeners);
        }
        let problems = annotations::guard(ingress).into_iter().chain(annotations::ignored(ingress));
        self.out.warnings.extend(problems.map(|problem| (Arc::clone(ingress), problem)));
        self.ingress_routes(ingress, listeners);
        self.ingress_certificates(ingress, &mut listeners.secure);
    }

    /// Answers 500 wherever an Ingress would be served, since its requests must not fall to another. This looks up no
    /// Service or Secret, and gives a host one route for each length of prefix, however many paths there are.
    fn close_ingress(&mut self, ingress: &Value, Listeners { plain, secure }: &mut Listeners) {
        let closed = Arc::new(Rule::to(self.source(ingress), None));
        let is_guarded = annotations::guard(ingress).is_some();
        let route = |path| Arc::new(Route::new(path, Arc::clone(&closed)));
        let mut hosts: BTreeMap<&str, Vec<PathMatch>> = BTreeMap::from([("", Vec::new())]);
        for rule in tree::items(ingress, &["spec", "rules"]) {
            let paths = hosts.entry(tree::str_at(rule, &["host"])).or_default();
            for entry in tree::items(rule, &["http", "paths"]) {
                let text = tree::str_at(entry, &["path"]);
                paths.push(path_match(entry, if is_guarded { annotations::guarded_prefix(text) } else { text }));
            }
        }
        let fallback = ingress["spec"].get("defaultBackend").map(|_| route(PathMatch::prefix("/")));
        for (host, paths) in hosts {
            let routes: Vec<Arc<Route>> = PathMatch::merge(paths).into_iter().map(route).collect();
            for listener in [&mut *plain, &mut *secure] {
                listener.routes.entry(host).extend(routes.iter().cloned());
                listener.fallbacks.entry(host).extend(fallback.clone());
            }
        }
    }

    fn ingress_routes(&mut self, ingress: &Arc<Value>, Listeners { plain, secure }: &mut Listeners) {
        let rules = tree::items(ingress, &["spec", "rules"]);
        for rule in rules {
            for entry in tree::items(rule, &["http", "paths"]) {
                let routes = self.ingress_path(ingress, tree::str_at(entry, &["path"]), entry, &entry["backend"]);
                for (listener, route) in [&mut *plain, &mut *secure].into_iter().zip(routes) {
                    listener.routes.entry(tree::str_at(rule, &["host"])).push(route);
                }
            }
        }
        if let Some(backend) = ingress["spec"].get("defaultBackend") {
            let routes = self.ingress_path(ingress, "/", &Value::Null, backend);
            for host in rules.iter().map(|rule| tree::str_at(rule, &["host"])).chain([""]) {
                plain.fallbacks.entry(host).push(Arc::clone(&routes[0]));
                secure.fallbacks.entry(host).push(Arc::clone(&routes[1]));
            }
        }
    }

    /// Returns the routes of a path for HTTP and for HTTPS.
    fn ingress_path(&mut self, ingress: &Arc<Value>, text: &str, entry: &Value, backend: &Value) -> [Arc<Route>; 2] {
        let text = if annotations::guard(ingress).is_some() { annotations::guarded_prefix(text) } else { text };
        let route = |rule| Arc::new(Route::new(path_match(entry, text), rule));
        let secure = route(self.ingress_rule(ingress, backend));
        if !annotations::wants_https(ingress) || text.starts_with(CHALLENGES) {
            return [Arc::clone(&secure), secure];
        }
        let status = StatusCode::PERMANENT_REDIRECT;
        let filters =
            vec![Filter::Redirect(Redirect { status, is_tls: Some(true), host: None, port: None, path: None })];
        [route(Arc::new(Rule { filters, ..Rule::to(self.source(ingress), None) })), secure]
    }

    fn ingress_rule(&mut self, ingress: &Arc<Value>, backend: &Value) -> Arc<Rule> {
        let port = &backend["service"]["port"];
        let port = port.get("name").unwrap_or(&port["number"]);
        let upstream = match backend["service"]["name"].as_str() {
            Some(name) => self.upstream("Ingress", meta::namespace(ingress), name, port),
            None => Err(problem("InvalidKind", "a backend is not a Service")),
        };
        let upstream = upstream.map_err(|problem| self.out.warnings.push((Arc::clone(ingress), problem))).ok();
        let upstream = upstream.filter(|_| annotations::guard(ingress).is_none());
        Arc::new(Rule::to(self.source(ingress), upstream))
    }
}
