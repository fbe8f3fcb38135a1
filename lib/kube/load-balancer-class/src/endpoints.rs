//! Tracks which Services have a ready endpoint on this node. With `externalTrafficPolicy: Local`, a node announces
//! the address of a Service only while the node has a ready endpoint of the same IP family as that address.

use std::collections::BTreeMap;

use api_types::{ObjectMeta, Resource, impl_object};
use serde::Deserialize;

use crate::Family;

/// The label by which an EndpointSlice names its Service.
pub const SERVICE_LABEL: &str = "kubernetes.io/service-name";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EndpointSlice {
    pub metadata: ObjectMeta,
    address_type: String,
    endpoints: Vec<Endpoint>,
}

// The last argument says that the resource is namespaced.
impl_object!(EndpointSlice, Resource::new("discovery.k8s.io", "v1", "endpointslices", "EndpointSlice", true));

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Endpoint {
    node_name: String,
    conditions: EndpointConditions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct EndpointConditions {
    /// The API defines that an endpoint without this field is ready.
    ready: Option<bool>,
}

/// One IP family of one Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceFamily {
    pub namespace: String,
    pub name: String,
    pub family: Family,
}

impl ServiceFamily {
    pub fn new(namespace: &str, name: &str, family: Family) -> Self {
        ServiceFamily { namespace: namespace.to_owned(), name: name.to_owned(), family }
    }
}

impl EndpointSlice {
    /// Returns the Service and family of this slice if it has a ready endpoint on the node.
    pub fn served_on(&self, node_name: &str) -> Option<ServiceFamily> {
        let service = self.metadata.label(SERVICE_LABEL)?;
        let family = Family::from_name(&self.address_type)?;
        let mut on_node = self.endpoints.iter().filter(|endpoint| endpoint.node_name == node_name);
        let has_ready_endpoint = on_node.any(|endpoint| endpoint.conditions.ready != Some(false));
        has_ready_endpoint.then(|| ServiceFamily::new(&self.metadata.namespace, service, family))
    }
}

/// An index of the EndpointSlices that have a ready endpoint on this node. Other slices take no memory.
#[derive(Debug, Default)]
pub struct LocalEndpoints {
    /// Maps the namespace and name of a slice to the Service and IP family that the slice serves.
    slices: BTreeMap<(String, String), ServiceFamily>,
    /// The number of entries in `slices` for each Service and IP family.
    counts: BTreeMap<ServiceFamily, usize>,
}

impl LocalEndpoints {
    /// Records the result of [`EndpointSlice::served_on`] for a slice, or `None` if the slice has been deleted.
    /// Returns the Services that have thereby gained their first local endpoint or lost their last.
    pub fn set(&mut self, namespace: &str, slice_name: &str, served: Option<ServiceFamily>) -> Vec<ServiceFamily> {
        let key = (namespace.to_owned(), slice_name.to_owned());
        let mut changed = Vec::new();
        if self.slices.get(&key) == served.as_ref() {
            return changed;
        }
        if let Some(old) = self.slices.remove(&key)
            && let Some(count) = self.counts.get_mut(&old)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&old);
                changed.push(old);
            }
        }
        if let Some(new) = served {
            let count = self.counts.entry(new.clone()).or_default();
            *count += 1;
            if *count == 1 {
                changed.push(new.clone());
            }
            self.slices.insert(key, new);
        }
        changed
    }

    /// Returns true if this node has a ready endpoint of the Service in the family.
    pub fn contains(&self, service: &ServiceFamily) -> bool {
        self.counts.contains_key(service)
    }

    /// Iterates over the namespaces and names of the recorded slices.
    pub fn slice_names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.slices.keys().map(|(namespace, name)| (namespace.as_str(), name.as_str()))
    }
}
