//! The node's knowledge of policies, pods and namespaces, and which of it changed since the last compilation. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use client::follow::Delta;

use super::attachments::{Attachment, PodName};
use super::objects::{NamespaceObject, Pod, PodObject, Policy, PolicyObject};
use super::selector::Labels;

/// Objects by namespace and name. A namespace without any has no entry.
pub type Namespaced<T> = BTreeMap<Box<str>, BTreeMap<Box<str>, T>>;

/// The resource version of each policy in a namespace, by name.
pub type Versions = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub struct Cluster {
    pub node: String,
    /// The addresses of cluster DNS, which every node serves itself.
    pub dns: Vec<IpAddr>,
    pub policies: Namespaced<Policy>,
    pub pods: Namespaced<Pod>,
    pub namespaces: BTreeMap<Box<str>, Labels>,
    /// The addresses of this node's pods.
    pub attachments: BTreeMap<IpAddr, Attachment>,
    pub changes: Changes,
}

/// The changes since the last compilation, as far as they decide which sets must be computed again.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub policies: bool,
    pub namespaces: bool,
    /// The namespaces in which a pod or an attachment changed.
    pub pods: BTreeSet<Box<str>>,
}

impl Cluster {
    pub fn new(node: String, dns: Vec<IpAddr>) -> Self {
        Cluster { node, dns, ..Cluster::default() }
    }

    pub fn update_policy(&mut self, delta: Delta<PolicyObject>) {
        match delta {
            Delta::Applied(object) => {
                let namespace = object.metadata.namespace.clone();
                let name = object.metadata.name.clone();
                put(&mut self.policies, &namespace, name, Some(Policy::of(object)));
            }
            Delta::Deleted(id) => put(&mut self.policies, &id.namespace, id.name, None),
            Delta::Synced => {}
        }
        self.changes.policies = true;
    }

    pub fn update_pod(&mut self, delta: Delta<PodObject>) {
        let (namespace, name, pod) = match delta {
            Delta::Applied(object) => {
                (object.metadata.namespace.clone(), object.metadata.name.clone(), Pod::of(object, &self.node))
            }
            Delta::Deleted(id) => (id.namespace, id.name, None),
            Delta::Synced => return,
        };
        if self.pods.get(&namespace).and_then(|pods| pods.get(&name)) != pod.as_ref() {
            put(&mut self.pods, &namespace, name, pod);
            self.changes.pods.insert(namespace);
        }
    }

    pub fn update_namespace(&mut self, delta: Delta<NamespaceObject>) {
        match delta {
            Delta::Applied(object) => drop(self.namespaces.insert(object.metadata.name, object.metadata.labels)),
            Delta::Deleted(id) => drop(self.namespaces.remove(&id.name)),
            Delta::Synced => return,
        }
        self.changes.namespaces = true;
    }

    pub fn set_attachments(&mut self, new: BTreeMap<IpAddr, Attachment>) {
        for (one, other) in [(&self.attachments, &new), (&new, &self.attachments)] {
            let differing = one.iter().filter(|(address, attachment)| other.get(address) != Some(attachment));
            self.changes.pods.extend(differing.map(|(_, attachment)| attachment.pod.namespace.clone()));
        }
        self.attachments = new;
    }

    /// Drops what only policies need, once the last of them is gone.
    pub fn forget_peers(&mut self) {
        self.pods.clear();
        self.namespaces.clear();
        self.changes.namespaces = true;
    }

    /// Looks up a pod. Another one of the same name does not count, unless it is the mirror of a static pod.
    pub fn pod(&self, name: &PodName) -> Option<&Pod> {
        // A static pod's UID is a hash of its manifest, not a UUID, and its mirror has another.
        let is_static = name.uid.len() == 32 && !name.uid.contains('-');
        self.pods.get(&name.namespace)?.get(&name.name).filter(|pod| is_static || pod.uid == name.uid)
    }

    pub fn policies_in(&self, namespace: &str) -> impl Iterator<Item = (&str, &Policy)> + use<'_> {
        self.policies.get(namespace).into_iter().flatten().map(|(name, policy)| (&**name, policy))
    }

    /// Returns whether a namespace has exactly these policies.
    pub fn has_policies(&self, namespace: &str, listed: &Versions) -> bool {
        let known = self.policies_in(namespace).map(|(name, policy)| (name, &*policy.version));
        known.eq(listed.iter().map(|(name, version)| (name.as_str(), version.as_str())))
    }
}

fn put<T>(objects: &mut Namespaced<T>, namespace: &str, name: Box<str>, object: Option<T>) {
    let named = objects.entry(namespace.into()).or_default();
    match object {
        Some(object) => named.insert(name, object),
        None => named.remove(&name),
    };
    if named.is_empty() {
        objects.remove(namespace);
    }
}
