//! Compiles Ingresses and the objects of Gateway API into the routing table, their statuses and the Services that they
//! need. Pure.
//!
//! A fault in one object never affects another: it becomes a condition, or for an Ingress an Event.

mod annotations;
mod backends;
mod certificates;
mod filters;
mod gateways;
mod ingresses;
mod listeners;
mod routes;
mod rules;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::{meta, tree};
use gateway_class::Referent;
use serde_json::Value;

use crate::cluster::{Cluster, GROUP, Key, Reference};
use crate::frontend::{self, Frontend};
use crate::model::{Certificate, Port, Table, Upstream};

#[derive(Debug, Default)]
pub struct Compiled {
    pub table: Arc<Table>,
    pub frontends: Vec<Frontend>,
    /// The names of the Services to leave as they are: those of Gateways that are not served at the moment.
    pub dormant: BTreeSet<String>,
    /// The objects whose status is out of date, each with the fields to replace.
    pub statuses: Vec<(Arc<Value>, Value)>,
    /// The faults of Ingresses, which have no conditions.
    pub warnings: Vec<(Arc<Value>, Problem)>,
    /// The Services that were looked for. Changes of others, or of their endpoints, do not matter.
    pub services: BTreeSet<Key>,
    /// The Secrets and ConfigMaps that were looked for, all of which the gateway may read.
    pub references: BTreeSet<Reference>,
}

/// A fault, with the reason that the specification has for it.
#[derive(Clone, Debug)]
pub struct Problem {
    pub reason: &'static str,
    pub message: String,
}

fn problem(reason: &'static str, message: impl Into<String>) -> Problem {
    Problem { reason, message: message.into() }
}

/// Compiles a cluster. `now` becomes the time of the conditions that change.
pub fn compile(cluster: &dyn Cluster, now: &str) -> Compiled {
    let (table, slices, upstreams, out) = Default::default();
    let mut compiler = Compiler { cluster, now, table, slices, upstreams, out };
    compiler.ingresses();
    compiler.gateway_api();
    Compiled { table: Arc::new(compiler.table), ..compiler.out }
}

struct Compiler<'a> {
    cluster: &'a dyn Cluster,
    now: &'a str,
    table: Table,
    /// The EndpointSlices of the namespaces seen so far, by the name of their Service.
    slices: BTreeMap<String, BTreeMap<String, Vec<Arc<Value>>>>,
    /// By Service, name of the port and use of HTTP/2. Thousands of paths may share a long list of endpoints.
    upstreams: BTreeMap<(Key, String, bool), Arc<Upstream>>,
    out: Compiled,
}

impl Compiler<'_> {
    fn service(&mut self, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.out.services.insert((namespace.to_owned(), name.to_owned()));
        self.cluster.get("Service", namespace, name)
    }

    fn certificate(&mut self, namespace: &str, name: &str) -> Result<Arc<Certificate>, Problem> {
        let key = (namespace.to_owned(), name.to_owned());
        let found = self.cluster.certificate(&key);
        self.out.references.insert((Referent::TlsSecret, key));
        found.ok_or_else(|| {
            let fault = "is missing, is not of type kubernetes.io/tls, or holds no certificate with its key, which must \
                         have no passphrase and be ECDSA, Ed25519 or RSA of at least 2048 bits";
            problem("InvalidCertificateRef", format!("Secret {namespace}/{name} {fault}"))
        })
    }

    /// Returns the namespace of a reference to a core object, provided that `from` may refer to it.
    fn permitted<'r>(&self, from: &'r Value, kind: &str, reference: &'r Value) -> Result<&'r str, Problem> {
        let own = meta::namespace(from);
        let (namespace, name) = (reference["namespace"].as_str().unwrap_or(own), tree::str_at(reference, &["name"]));
        let is_source = |f: &Value| f["group"] == GROUP && f["kind"] == meta::kind(from) && f["namespace"] == own;
        let is_target = |t: &Value| t["group"] == "" && t["kind"] == kind && (t["name"].is_null() || t["name"] == name);
        let grants = |grant: &Arc<Value>| {
            tree::items(grant, &["spec", "from"]).iter().any(is_source)
                && tree::items(grant, &["spec", "to"]).iter().any(is_target)
        };
        if namespace == own || self.cluster.list("ReferenceGrant", Some(namespace)).iter().any(grants) {
            return Ok(namespace);
        }
        Err(problem("RefNotPermitted", format!("no ReferenceGrant permits the reference to {kind} {namespace}/{name}")))
    }

    /// Names an object as the source of rules.
    fn source(&mut self, object: &Value) -> Arc<str> {
        let source: Arc<str> = format!("{}/{}", meta::kind(object), meta::key(object)).into();
        self.table.sources.insert(Arc::clone(&source));
        source
    }

    /// Serves a port, once the leader has given it a port of the nodes.
    fn open(&mut self, service: Option<&Value>, port: Port) {
        if let Some(node_port) = service.and_then(|service| frontend::node_port(service, port.number)) {
            self.table.ports.entry(node_port).or_insert_with(|| Arc::new(port));
        }
    }
}

/// Tells whether a reference is to this group and kind, which are also its defaults.
fn refers_to(reference: &Value, group: &str, kind: &str) -> bool {
    reference["group"].as_str().unwrap_or(group) == group && reference["kind"].as_str().unwrap_or(kind) == kind
}
