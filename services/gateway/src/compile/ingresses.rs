//! Compiles the Ingresses of our class, which all share ports 80 and 443 of one address.

use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use super::{Compiler, problem};
use crate::cluster::{CLASS, oldest_first};
use crate::frontend::{self, Frontend};
use crate::model::{Hosts, Listener, PathMatch, Port, Route, Rule};

fn is_ours(ingress: &Value) -> bool {
    let class = meta::annotation(ingress, "kubernetes.io/ingress.class");
    ingress["spec"]["ingressClassName"].as_str().or(class) == Some(CLASS)
}

impl Compiler<'_> {
    pub(super) fn ingresses(&mut self) {
        let service = self.service(frontend::NAMESPACE, frontend::INGRESS);
        let addresses = service.as_deref().map(frontend::addresses).unwrap_or_default();
        let points: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let (mut routes, mut fallbacks) = (Hosts::single_label(), Hosts::single_label());
        let mut secure = Listener { certificates: Hosts::single_label(), ..Listener::default() };
        // The Service outlasts the last Ingress, since DNS records lead to its address.
        let mut is_needed = service.is_some();
        for ingress in oldest_first(self.cluster.list("Ingress", None)) {
            let shown = tree::items(&ingress, &["status", "loadBalancer", "ingress"]);
            if is_ours(&ingress) {
                is_needed = true;
                self.ingress_routes(&ingress, &mut routes, &mut fallbacks);
                self.ingress_certificates(&ingress, &mut secure);
                if shown != points {
                    self.report(&ingress, json!({"loadBalancer": {"ingress": points}}));
                }
            } else if !shown.is_empty() && shown == points {
                self.report(&ingress, json!({"loadBalancer": {"ingress": []}}));
            }
        }
        routes.values_mut().for_each(|routes| Route::sort(routes));
        let plain = Listener { routes: routes.clone(), fallbacks: fallbacks.clone(), ..Listener::default() };
        let name = frontend::INGRESS.to_owned();
        for (number, listener) in [(80, plain), (443, Listener { routes, fallbacks, ..secure })] {
            let mut port = Port { frontend: name.clone(), number, is_tls: number == 443, ..Port::default() };
            *port.listeners.entry("") = listener;
            self.open(service.as_deref(), port);
        }
        if is_needed {
            self.out.frontends.push(Frontend { name, ports: [80, 443].into(), ..Frontend::default() });
        }
    }

    fn ingress_routes(
        &mut self,
        ingress: &Arc<Value>,
        routes: &mut Hosts<Vec<Arc<Route>>>,
        fallbacks: &mut Hosts<Vec<Arc<Route>>>,
    ) {
        let rules = tree::items(ingress, &["spec", "rules"]);
        for rule in rules {
            for entry in tree::items(rule, &["http", "paths"]) {
                let text = tree::str_at(entry, &["path"]);
                let path = if entry["pathType"] == "Exact" { PathMatch::exact(text) } else { PathMatch::prefix(text) };
                let route = Route::new(path, self.ingress_rule(ingress, &entry["backend"]));
                routes.entry(tree::str_at(rule, &["host"])).push(Arc::new(route));
            }
        }
        if let Some(backend) = ingress["spec"].get("defaultBackend") {
            let route = Arc::new(Route::new(PathMatch::prefix("/"), self.ingress_rule(ingress, backend)));
            for host in rules.iter().map(|rule| tree::str_at(rule, &["host"])).chain([""]) {
                fallbacks.entry(host).push(Arc::clone(&route));
            }
        }
    }

    fn ingress_rule(&mut self, ingress: &Arc<Value>, backend: &Value) -> Arc<Rule> {
        let port = &backend["service"]["port"];
        let port = port.get("name").unwrap_or(&port["number"]);
        let upstream = match backend["service"]["name"].as_str() {
            Some(name) => self.upstream("Ingress", meta::namespace(ingress), name, port),
            None => Err(problem("InvalidKind", "a backend is not a Service")),
        };
        let upstream = upstream.map_err(|problem| self.out.warnings.push((Arc::clone(ingress), problem))).ok();
        Arc::new(Rule::to(self.source(ingress), upstream))
    }

    fn ingress_certificates(&mut self, ingress: &Arc<Value>, listener: &mut Listener) {
        for entry in tree::items(ingress, &["spec", "tls"]) {
            let Some(name) = entry["secretName"].as_str().filter(|name| !name.is_empty()) else { continue };
            match self.certificate(meta::namespace(ingress), name) {
                Ok(certificate) => {
                    let hosts: Vec<&str> = tree::items(entry, &["hosts"]).iter().filter_map(Value::as_str).collect();
                    for host in if hosts.is_empty() { vec![""] } else { hosts } {
                        let listed = listener.certificates.entry(host);
                        // A younger Ingress cannot replace the certificate of a host.
                        if listed.is_empty() || host.is_empty() {
                            listed.push(Arc::clone(&certificate));
                        }
                    }
                }
                Err(problem) => self.out.warnings.push((Arc::clone(ingress), problem)),
            }
        }
    }
}
