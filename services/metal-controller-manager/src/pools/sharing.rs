//! The rules by which several Services share one load balancer address. They are those of MetalLB's `checkSharing`.
//!
//! The Services need the same sharing key, must allow each other's namespace, must be servable by the same nodes, and
//! must use different ports. If they no longer meet these conditions, [`Seniority`] decides who keeps the address.

use jiff::Timestamp;
use load_balancer_class::{Service, ServicePort};

use super::annotations::{self, AnnotationKind, KUBE_VIP_ADDRESSES};

/// The reason why a Service cannot share another's address. It reveals neither that Service's name nor its key.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Conflict {
    #[error("belongs to another Service; to share it, both need the same metallb.io/allow-shared-ip")]
    Key,
    #[error("belongs to a Service of another namespace; to share it, each Service must allow the other's namespace")]
    Namespace,
    #[error("cannot be shared: both Services need externalTrafficPolicy Cluster, or Local and the same pods")]
    Policy,
    #[error("cannot be shared: another Service has its {} port {}", .0.protocol, .0.port)]
    Port(ServicePort),
}

/// Returns `namespace/name`, by which the allocator and its work queue identify a Service.
pub fn key_of(service: &Service) -> String {
    format!("{}/{}", service.metadata.namespace, service.metadata.name)
}

/// Orders Services by their right to an address; the least value has the best right. The Service that has had its
/// addresses longest comes first, even if another was created earlier. The fields are compared from top to bottom.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seniority {
    /// `false` sorts first, so a Service that has addresses from this allocator precedes one that has none.
    is_unassigned: bool,
    assigned_since: Option<String>,
    created: Option<Timestamp>,
    /// See [`key_of`].
    pub key: String,
}

impl Seniority {
    pub fn of(service: &Service) -> Self {
        Seniority {
            is_unassigned: !service.is_assigned(),
            assigned_since: service.assigned_since().map(str::to_owned),
            created: service.metadata.creation_timestamp,
            key: key_of(service),
        }
    }
}

/// Returns the sharing key with which a Service can share an address without requesting that address explicitly.
pub fn sharing_key(service: &Service) -> Option<&str> {
    SharingPolicy::of(service).key.filter(|key| !key.is_empty())
}

/// Checks all conditions under which `service` may share an address of `owner`, except for the ports.
pub fn check_policies(service: &Service, owner: &Service) -> Result<(), Conflict> {
    let policy = SharingPolicy::of(service);
    let owner_policy = SharingPolicy::of(owner);
    if policy.key.is_none() || policy.key != owner_policy.key {
        Err(Conflict::Key)
    } else if !policy.allows(owner_policy.namespace) || !owner_policy.allows(policy.namespace) {
        Err(Conflict::Namespace)
    } else if !has_compatible_backends(service, owner) {
        Err(Conflict::Policy)
    } else {
        Ok(())
    }
}

/// Checks that none of the ports of `service` is taken.
pub fn check_ports(service: &Service, is_taken: impl Fn(&ServicePort) -> bool) -> Result<(), Conflict> {
    match service.spec.ports.iter().find(|port| is_taken(port)) {
        Some(port) => Err(Conflict::Port(port.clone())),
        None => Ok(()),
    }
}

/// Returns true if every node that serves `owner` can serve `service` too.
fn has_compatible_backends(service: &Service, owner: &Service) -> bool {
    if owner.is_local() && !owner.spec.selector.is_empty() {
        // With `externalTrafficPolicy: Local`, only the nodes that run a Service's pods serve it. The two Services must
        // therefore select the same pods.
        service.is_local()
            && service.metadata.namespace == owner.metadata.namespace
            && service.spec.selector == owner.spec.selector
    } else {
        // Any node may serve the owner, because its policy is `Cluster` or because it has no selector that identifies
        // its pods. Every node must therefore be able to serve `service`, which requires the policy `Cluster`.
        !service.is_local()
    }
}

/// What the annotations of a Service say about sharing.
struct SharingPolicy<'s> {
    /// `None` if the Service does not share. The key is empty for kube-vip's annotation, which needs no key.
    key: Option<&'s str>,
    namespace: &'s str,
    /// The other namespaces with which the Service shares, as in [`AnnotationKind::SharingNamespaces`].
    other_namespaces: &'s str,
}

impl<'s> SharingPolicy<'s> {
    fn of(service: &'s Service) -> Self {
        let find = |kind| annotations::find(service, kind).map(|annotation| annotation.value);
        let namespace = service.metadata.namespace.as_str();
        if let Some(key) = find(AnnotationKind::SharingKey) {
            // Unlike a namespaced key, this key allows sharing with any namespace.
            return SharingPolicy { key: Some(key), namespace, other_namespaces: "*" };
        }
        let mut key = find(AnnotationKind::NamespacedSharingKey);
        if key.is_none() && service.metadata.annotation(KUBE_VIP_ADDRESSES).is_some() {
            key = Some("");
        }
        SharingPolicy { key, namespace, other_namespaces: find(AnnotationKind::SharingNamespaces).unwrap_or_default() }
    }

    fn allows(&self, namespace: &str) -> bool {
        namespace == self.namespace
            || annotations::elements(self.other_namespaces).any(|allowed| allowed == "*" || allowed == namespace)
    }
}
