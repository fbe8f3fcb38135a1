//! The view of the cluster from which everything is decided, and the names under which the gateway appears in it.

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

/// The objects of a cluster, by kind. A kind that is not installed has none.
pub trait Cluster {
    fn list(&self, kind: &str, namespace: Option<&str>) -> Vec<Arc<Value>>;

    fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<Arc<Value>>;

    fn referent(&self, reference: &Reference) -> Option<Arc<Value>>;

    /// Returns the content of a TLS Secret, unless it is missing or unusable.
    fn certificate(&self, key: &Key) -> Option<Arc<Certificate>>;

    /// Tells whether an endpoint may have this address.
    fn may_dial(&self, address: IpAddr) -> bool {
        is_remote(address)
    }
}

/// Excludes the addresses that mean the node itself or its link, such as a cloud's metadata service.
pub fn is_remote(address: IpAddr) -> bool {
    let is_special = match address.to_canonical() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unspecified(),
    };
    !is_special && !address.to_canonical().is_multicast()
}

pub fn key(object: &Value) -> Key {
    (meta::namespace(object).to_owned(), meta::name(object).to_owned())
}

/// Sorts objects in the order in which both APIs settle conflicts: by age, then by name.
pub fn oldest_first(mut objects: Vec<Arc<Value>>) -> Vec<Arc<Value>> {
    objects.sort_by_cached_key(|object| format!("{} {}", meta::creation_timestamp(object), meta::key(object)));
    objects
}

/// Reads a port number, which is never zero.
pub fn port_number(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port > 0)
}
