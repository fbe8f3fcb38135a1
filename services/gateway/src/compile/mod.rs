//! Compiles Ingresses and the objects of Gateway API into the routing table, their statuses, and the LoadBalancer
//! Services (*frontends*) that they need. Nothing here does I/O.
//!
//! An error in one object never affects another: it becomes a condition, or for an Ingress an Event.
//!
//! Each namespace has a *budget*, which limits the memory that its objects and their references may use in the gateway.

mod annotations;
mod backends;
mod budget;
mod certificates;
mod filters;
mod gateways;
mod grants;
mod ingresses;
mod listeners;
mod routes;
mod rules;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::meta;
use gateway_class::Referent;
use gateway_class::budget::{Budgets, Meter};
use ingress_annotations::{Memo, Patterns};
use serde_json::Value;

use crate::cluster::{Cluster, Key, Reference};
use crate::frontend::{self, Frontend};
use crate::model::{Certificate, Credentials, Port, Table, Upstream, Users};

/// The reason for which an Ingress or a Gateway waits for the load balancer.
pub const NO_ADDRESS: &str = "AddressNotAssigned";

#[derive(Debug, Default)]
pub struct Compiled {
    pub table: Arc<Table>,
    pub frontends: Vec<Frontend>,
    /// The names of the frontends whose Gateways are not served at the moment. These Services are left unchanged.
    pub dormant: BTreeSet<String>,
    /// The objects whose status is out of date, each with the fields to replace.
    pub statuses: Vec<(Arc<Value>, Value)>,
    /// The problems to report as Events, each with its object. Events are used for Ingresses, which have no
    /// conditions, and for objects that are over budget.
    pub warnings: Vec<(Arc<Value>, Problem)>,
    /// The Services that were looked for. Changes to other Services or their endpoints need no new compilation.
    pub services: BTreeSet<Key>,
    /// The Secrets and ConfigMaps that were looked for, all of which the gateway may read.
    pub references: BTreeSet<Reference>,
    pub budgets: Budgets,
}

/// The cache key of a parsed Secret: its namespace and name, its resourceVersion, and one option of the parser. For
/// `users`, the option says whether the Secret holds the users as a map. For `credentials`, it says whether the CA is
/// needed.
type SecretCacheKey = (Key, String, bool);

/// Caches of expensive results that are reused by the next compilation. They never change the table's content.
#[derive(Default)]
pub struct Memos {
    patterns: Patterns,
    users: Memo<SecretCacheKey, Option<Arc<Users>>>,
    credentials: Memo<SecretCacheKey, Option<Arc<Credentials>>>,
}

/// An error in an object, with the `reason` for its condition or Event.
#[derive(Clone, Debug)]
pub struct Problem {
    pub reason: &'static str,
    pub message: String,
}

fn problem(reason: &'static str, message: impl Into<String>) -> Problem {
    Problem { reason, message: message.into() }
}

/// Compiles a cluster. `now` becomes the time of the conditions that change. With `host_ownership`, each host name of
/// Ingresses belongs to the namespace that has claimed it first.
pub fn compile(cluster: &dyn Cluster, host_ownership: bool, now: &str, memos: &mut Memos) -> Compiled {
    let budgets = Budgets::new(cluster.list("Namespace", None).iter().map(|namespace| &**namespace));
    memos.patterns.renew(&budgets);
    let mut compiler = Compiler {
        cluster,
        host_ownership,
        now,
        patterns: &memos.patterns,
        users: &mut memos.users,
        credentials: &mut memos.credentials,
        meter: Meter::new(&budgets),
        table: Table::default(),
        services: BTreeMap::new(),
        slices: BTreeMap::new(),
        upstreams: BTreeMap::new(),
        grants: BTreeMap::new(),
        warned: BTreeMap::new(),
        out: Compiled { budgets, ..Compiled::default() },
    };
    compiler.ingresses();
    compiler.gateway_api();
    // Evict the cached Secrets that this compilation has not used.
    compiler.users.end_round();
    compiler.credentials.end_round();
    Compiled { table: Arc::new(compiler.table), ..compiler.out }
}

struct Compiler<'a> {
    cluster: &'a dyn Cluster,
    host_ownership: bool,
    now: &'a str,
    patterns: &'a Patterns,
    users: &'a mut Memo<SecretCacheKey, Option<Arc<Users>>>,
    credentials: &'a mut Memo<SecretCacheKey, Option<Arc<Credentials>>>,
    /// Counts the cost of each namespace's references (to Services, Secrets and so on) against its budget.
    meter: Meter,
    table: Table,
    /// The backend Services that have been looked up, so that each is decoded and charged only once.
    services: BTreeMap<Key, Arc<Value>>,
    /// Maps a namespace and the name of a Service to that Service's EndpointSlices. A namespace is added on first use.
    slices: BTreeMap<String, BTreeMap<String, Vec<backends::Slice>>>,
    /// The resolved backends, by Service, port name and use of HTTP/2. They are shared, since thousands of paths may
    /// have the same long list of endpoints.
    upstreams: BTreeMap<(Key, String, bool), Arc<Upstream>>,
    grants: grants::Grants,
    /// The objects that have warnings, by kind and key. Each value has two parts: a copy of the object with only the
    /// fields that identify it, and the messages recorded so far. The messages are kept to detect repeated warnings.
    warned: BTreeMap<(String, Key), (Arc<Value>, Vec<String>)>,
    out: Compiled,
}

impl Compiler<'_> {
    /// Looks up a Service, and records that its changes require a new compilation.
    fn service(&mut self, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.out.services.insert((namespace.to_owned(), name.to_owned()));
        self.cluster.get("Service", namespace, name)
    }

    fn certificate(&mut self, namespace: &str, name: &str) -> Result<Arc<Certificate>, Problem> {
        let key = (namespace.to_owned(), name.to_owned());
        let found = self.cluster.certificate(&key);
        self.refer((Referent::TlsSecret, key))?;
        found.ok_or_else(|| {
            let fault = "is missing, is not of type kubernetes.io/tls, or holds no certificate with its key, which must \
                         have no passphrase and be ECDSA, Ed25519 or RSA of at least 2048 bits";
            problem("InvalidCertificateRef", format!("Secret {namespace}/{name} {fault}"))
        })
    }

    /// Asks for a Secret or a ConfigMap to be watched. Fails if that reference is over budget.
    fn refer(&mut self, reference: Reference) -> Result<(), Problem> {
        let is_over_budget = self.cluster.is_over_budget(&reference);
        self.out.references.insert(reference);
        if is_over_budget { Err(budget::exceeded("Secrets and ConfigMaps")) } else { Ok(()) }
    }

    /// Returns `Kind/namespace/name`, which identifies an object in its rules and in metrics, and adds it to the table.
    fn source(&mut self, object: &Value) -> Arc<str> {
        let source: Arc<str> = format!("{}/{}", meta::kind(object), meta::key(object)).into();
        self.table.sources.insert(Arc::clone(&source));
        source
    }

    /// Adds a port to the routing table under the node port to which the frontend `service` forwards it. Does nothing
    /// if the elected leader has not yet created that Service or assigned the node port.
    fn open(&mut self, service: Option<&Value>, port: Port) {
        if let Some(node_port) = service.and_then(|service| frontend::node_port(service, port.number)) {
            self.table.ports.entry(node_port).or_insert_with(|| Arc::new(port));
        }
    }
}

/// True if a reference is to this group and kind. A missing `group` or `kind` field counts as a match.
fn refers_to(reference: &Value, group: &str, kind: &str) -> bool {
    reference["group"].as_str().unwrap_or(group) == group && reference["kind"].as_str().unwrap_or(kind) == kind
}
