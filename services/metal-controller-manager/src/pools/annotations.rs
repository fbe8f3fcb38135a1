//! The annotations with which a Service asks for addresses: ours, and those of MetalLB, kube-vip and Cilium. Pure.

use apimachinery::meta;
use serde_json::Value;

use self::AnnotationKind::{Addresses, NamespacedSharingKey, Pool, SharingKey, SharingNamespaces, Status, Unsupported};

pub const POOL: &str = "corten.dev/load-balancer-pool";
pub const ADDRESSES: &str = "corten.dev/load-balancer-ips";
/// Services that name the same address with this annotation share it without a key.
pub const KUBE_VIP_ADDRESSES: &str = "kube-vip.io/loadbalancerIPs";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AnnotationKind {
    /// The name of the pool to take addresses from.
    Pool,
    /// The requested addresses, separated by commas. They override `spec.loadBalancerIP`.
    Addresses,
    /// A key that Services of any namespace must have in common to share an address.
    SharingKey,
    /// The same within one namespace and those of [`AnnotationKind::SharingNamespaces`].
    NamespacedSharingKey,
    /// Namespaces separated by commas, or `*`.
    SharingNamespaces,
    /// A status annotation that the other controller has written.
    Status,
    /// Unsupported, for this reason.
    Unsupported(&'static str),
}

const BY_SUBNET: AnnotationKind = Unsupported("an address is announced on the link whose subnet contains it");
const NO_DHCP: AnnotationKind = Unsupported("addresses come from cluster.loadBalancerPools, not from DHCP");
const UNKNOWN: AnnotationKind = Unsupported("this load balancer has no such setting");

/// The first matching row applies. Among annotations of one kind, the earlier row takes precedence. A trailing `*`
/// matches any suffix.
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

/// Returns the name and the value of the effective annotation of a kind. Empty values are ignored.
pub fn find(service: &Value, kind: AnnotationKind) -> Option<(&'static str, &str)> {
    let mut rows = TABLE.iter().filter(|row| row.1 == kind);
    rows.find_map(|(name, _)| Some((*name, meta::annotation(service, name).filter(|value| !value.is_empty())?)))
}

/// Iterates over the elements of an annotation that is a list.
pub fn elements(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|element| !element.is_empty())
}

/// Describes each annotation of a load balancer that has no effect.
pub fn ignored(service: &Value) -> impl Iterator<Item = String> {
    service["metadata"]["annotations"].as_object().into_iter().flatten().filter_map(|(name, value)| {
        let fits = |pattern: &str| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start));
        match TABLE.iter().find(|row| fits(row.0))?.1 {
            Status => None,
            Unsupported(reason) => Some(format!("{name}: {reason}")),
            kind => {
                let (winner, _) = find(service, kind).filter(|(_, winning)| value != winning && value != "")?;
                Some(format!("{name}: {winner} overrides it"))
            }
        }
    })
}
