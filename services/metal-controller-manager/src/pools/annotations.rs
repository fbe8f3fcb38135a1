//! The annotations with which a Service requests load balancer addresses.
//!
//! The annotations of MetalLB, kube-vip and Cilium are understood as well as Corten's own, so that existing manifests
//! keep working. An annotation that has no effect in Corten is reported to the user.

use load_balancer_class::Service;

use self::AnnotationKind::{Addresses, NamespacedSharingKey, Pool, SharingKey, SharingNamespaces, Status, Unsupported};

pub const POOL: &str = "corten.dev/load-balancer-pool";
pub const ADDRESSES: &str = "corten.dev/load-balancer-ips";
/// Services that request the same address with this annotation share the address, even without a sharing key.
pub const KUBE_VIP_ADDRESSES: &str = "kube-vip.io/loadbalancerIPs";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AnnotationKind {
    /// The name of the pool to take addresses from.
    Pool,
    /// The requested addresses, separated by commas. They override `spec.loadBalancerIP`.
    Addresses,
    /// A key that Services of any namespace must have in common to share an address.
    SharingKey,
    /// A sharing key that is valid only in the Service's namespace and in [`AnnotationKind::SharingNamespaces`].
    NamespacedSharingKey,
    /// The other namespaces with which the Service shares addresses, separated by commas, or `*` for all.
    SharingNamespaces,
    /// A status annotation that the other load balancer has written. It is ignored without a warning.
    Status,
    /// An annotation that is not supported, with the reason.
    Unsupported(&'static str),
}

const BY_SUBNET: AnnotationKind = Unsupported("an address is announced on the link whose subnet contains it");
const NO_DHCP: AnnotationKind = Unsupported("addresses come from cluster.loadBalancerPools, not from DHCP");
const UNKNOWN: AnnotationKind = Unsupported("this load balancer has no such setting");

/// Maps annotation names to their kinds. A trailing `*` matches any suffix, and the first matching row applies. If a
/// Service has several annotations of one kind, the annotation in the earliest row takes precedence.
const TABLE: &[(&str, AnnotationKind)] = &[
    (POOL, Pool),
    (ADDRESSES, Addresses),
    ("corten.dev/load-balancer-*", UNKNOWN),
    ("metallb.io/address-pool", Pool),
    ("metallb.io/loadBalancerIPs", Addresses),
    ("metallb.io/allow-shared-ip", SharingKey),
    ("metallb.io/ip-allocated-from-pool", Status),
    ("metallb.io/*", UNKNOWN),
    ("metallb.universe.tf/address-pool", Pool),
    ("metallb.universe.tf/loadBalancerIPs", Addresses),
    ("metallb.universe.tf/allow-shared-ip", SharingKey),
    ("metallb.universe.tf/ip-allocated-from-pool", Status),
    ("metallb.universe.tf/*", UNKNOWN),
    (KUBE_VIP_ADDRESSES, Addresses),
    ("kube-vip.io/vipHost", Status),
    ("kube-vip.io/active-endpoint*", Status),
    ("kube-vip.io/ignore", Unsupported("set spec.loadBalancerClass to leave the Service to another controller")),
    ("kube-vip.io/egress*", Unsupported("connections of pods leave with their node's address")),
    ("kube-vip.io/serviceInterface", BY_SUBNET),
    ("kube-vip.io/serviceVLAN", BY_SUBNET),
    ("kube-vip.io/hwaddr", NO_DHCP),
    ("kube-vip.io/requestedIP", NO_DHCP),
    ("kube-vip.io/loadbalancerHostname", NO_DHCP),
    ("kube-vip.io/*", UNKNOWN),
    ("lbipam.cilium.io/ips", Addresses),
    ("lbipam.cilium.io/sharing-key", NamespacedSharingKey),
    ("lbipam.cilium.io/sharing-cross-namespace", SharingNamespaces),
    ("lbipam.cilium.io/*", UNKNOWN),
    ("io.cilium/lb-ipam-ips", Addresses),
    ("io.cilium/lb-ipam-sharing-key", NamespacedSharingKey),
    ("io.cilium/lb-ipam-sharing-cross-namespace", SharingNamespaces),
    ("io.cilium/lb-ipam-*", UNKNOWN),
];

/// An annotation that a Service has.
#[derive(Clone, Copy)]
pub struct Annotation<'s> {
    pub name: &'static str,
    pub value: &'s str,
}

/// Returns the Service's annotation of this kind, or the first in [`TABLE`] if it has several. Empty values are
/// skipped.
pub fn find(service: &Service, kind: AnnotationKind) -> Option<Annotation<'_>> {
    for &(name, row_kind) in TABLE {
        if row_kind == kind
            && let Some(value) = service.metadata.annotation(name)
            && !value.is_empty()
        {
            return Some(Annotation { name, value });
        }
    }
    None
}

/// Iterates over the elements of a comma-separated list.
pub fn elements(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|element| !element.is_empty())
}

/// Describes each load balancer annotation of a Service that has no effect.
pub fn ignored(service: &Service) -> impl Iterator<Item = String> {
    service.metadata.annotations.iter().filter_map(|(name, value)| describe_if_ignored(service, name, value))
}

/// Explains why one annotation has no effect. Returns `None` if the annotation needs no warning.
fn describe_if_ignored(service: &Service, name: &str, value: &str) -> Option<String> {
    match kind_of(name)? {
        Status => None,
        Unsupported(reason) => Some(format!("{name}: {reason}")),
        kind => {
            let effective = find(service, kind)?;
            let is_overridden = !value.is_empty() && value != effective.value;
            if is_overridden { Some(format!("{name}: {} overrides it", effective.name)) } else { None }
        }
    }
}

fn kind_of(name: &str) -> Option<AnnotationKind> {
    let matches = |pattern: &str| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    };
    TABLE.iter().find(|(pattern, _)| matches(pattern)).map(|(_, kind)| *kind)
}
