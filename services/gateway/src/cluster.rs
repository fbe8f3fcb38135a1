//! The [`Cluster`] trait, through which the gateway's compiler reads Kubernetes objects, and helpers for those objects.
//! The informers in `caches` implement it, and tests use a fake.

use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::meta;
pub use gateway_class::{CLASS, CONTROLLER, GROUP};
use serde_json::Value;

use crate::model::Certificate;

/// The label by which an EndpointSlice names its Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The namespace and the name of an object.
pub type Key = (String, String);
/// A Secret or a ConfigMap, which is watched by name.
pub type Reference = (gateway_class::Referent, Key);

/// The objects of a cluster, by kind. A kind whose CRD is not installed has no objects.
pub trait Cluster {
    /// Decodes the objects one by one, in any order.
    fn iter(&self, kind: &str, namespace: Option<&str>) -> Box<dyn Iterator<Item = Arc<Value>>>;

    fn list(&self, kind: &str, namespace: Option<&str>) -> Vec<Arc<Value>> {
        self.iter(kind, namespace).collect()
    }

    fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<Arc<Value>>;

    /// Returns a Secret or a ConfigMap that an Ingress or a Gateway refers to.
    fn referent(&self, reference: &Reference) -> Option<Arc<Value>>;

    /// Returns true if the gateway refuses to load this Secret or ConfigMap, because the namespace refers to too many
    /// or too large ones.
    fn is_over_budget(&self, _: &Reference) -> bool {
        false
    }

    /// Returns the content of a TLS Secret, unless it is missing or unusable.
    fn certificate(&self, key: &Key) -> Option<Arc<Certificate>>;

    /// True if the gateway may connect to a backend at this address.
    fn may_dial(&self, address: IpAddr) -> bool {
        is_remote(address)
    }
}

/// Returns false for addresses of the node itself or of its link, such as a cloud's metadata service.
pub fn is_remote(address: IpAddr) -> bool {
    let is_special = match address.to_canonical() {
        // 0.0.0.0/8 means "this host" or "this network".
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified(),
    };
    !is_special && !address.to_canonical().is_multicast()
}

pub fn key(object: &Value) -> Key {
    (meta::namespace(object).to_owned(), meta::name(object).to_owned())
}

/// Sorts objects in the order in which Ingress and Gateway API settle conflicts: by age, then by name.
pub fn oldest_first(mut objects: Vec<Arc<Value>>) -> Vec<Arc<Value>> {
    objects.sort_by_cached_key(|object| age_key(object));
    objects
}

/// Returns the key by which [`oldest_first`] sorts.
pub fn age_key(object: &Value) -> String {
    format!("{} {}", meta::creation_timestamp(object), meta::key(object))
}

/// Copies the named fields of a JSON object, and skips any that are missing.
pub fn select(map: &Value, fields: &[&str]) -> Value {
    let mut selected = serde_json::Map::new();
    for field in fields {
        if let Some(value) = map.get(field) {
            selected.insert((*field).to_owned(), value.clone());
        }
    }
    Value::Object(selected)
}

/// Reduces an object to the fields that identify it and its version.
pub fn identity(object: &Value) -> Value {
    const METADATA: [&str; 6] = ["namespace", "name", "uid", "resourceVersion", "generation", "creationTimestamp"];
    let mut identity = select(object, &["apiVersion", "kind"]);
    identity["metadata"] = select(&object["metadata"], &METADATA);
    identity
}

/// Reads a port number, which is never zero.
pub fn port_number(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port > 0)
}
