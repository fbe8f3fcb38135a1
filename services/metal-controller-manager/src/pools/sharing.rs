//! The addresses in use, and the rules by which Services share one, which are MetalLB's (`checkSharing`). Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use apimachinery::{meta, tree};
use load_balancer_class::is_local;
use serde_json::Value;

use super::annotations::{self, AnnotationKind, KUBE_VIP_ADDRESSES};

/// The reason why a Service cannot share another's address. It reveals neither that Service's name nor its key.
#[derive(Debug, thiserror::Error)]
pub enum Conflict {
    #[error("belongs to another Service; to share it, both need the same metallb.io/allow-shared-ip")]
    Key,
    #[error("belongs to a Service of another namespace, and not both allow sharing with the other's")]
    Namespace,
    #[error("cannot be shared: both Services need externalTrafficPolicy Cluster, or Local and the same pods")]
    Policy,
    #[error("cannot be shared: another Service has its {0} port {1}")]
    Port(String, u64),
}

/// The conditions under which a Service shares its addresses.
#[derive(Clone, Copy)]
pub struct SharingPolicy<'s> {
    service: &'s Value,
    key: Option<&'s str>,
    /// The other namespaces that it shares with, as in [`AnnotationKind::SharingNamespaces`].
    namespaces: &'s str,
}

impl<'s> SharingPolicy<'s> {
    pub fn of(service: &'s Value) -> Self {
        let find = |kind| annotations::find(service, kind).map(|(_, value)| value);
        if let Some(key) = find(AnnotationKind::SharingKey) {
            return SharingPolicy { service, key: Some(key), namespaces: "*" };
        }
        let key =
            find(AnnotationKind::NamespacedSharingKey).or(meta::annotation(service, KUBE_VIP_ADDRESSES).map(|_| ""));
        SharingPolicy { service, key, namespaces: find(AnnotationKind::SharingNamespaces).unwrap_or_default() }
    }

    fn ports(self) -> impl Iterator<Item = (&'s str, u64)> {
        let ports = tree::items(self.service, &["spec", "ports"]).iter();
        ports.map(|port| (port["protocol"].as_str().unwrap_or("TCP"), port["port"].as_u64().unwrap_or_default()))
    }

    fn allows(self, other: SharingPolicy<'_>) -> bool {
        let mut allowed = annotations::elements(self.namespaces).chain([meta::namespace(self.service)]);
        allowed.any(|name| name == "*" || name == meta::namespace(other.service))
    }

    /// Returns whether every node that serves the owner can serve this Service too.
    fn has_compatible_backends(self, owner: SharingPolicy<'_>) -> bool {
        let selector = owner.service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
        match selector.filter(|_| is_local(owner.service)) {
            None => !is_local(self.service),
            Some(selector) => {
                is_local(self.service)
                    && meta::namespace(self.service) == meta::namespace(owner.service)
                    && self.service["spec"]["selector"].as_object() == Some(selector)
            }
        }
    }
}

struct Allocation<'s> {
    /// The policy of the first Service, which the others must be compatible with.
    owner: SharingPolicy<'s>,
    ports: BTreeSet<(&'s str, u64)>,
}

#[derive(Default)]
pub struct Allocations<'s>(BTreeMap<IpAddr, Allocation<'s>>);

impl<'s> Allocations<'s> {
    pub fn add(&mut self, ips: &[IpAddr], sharing: SharingPolicy<'s>) {
        for ip in ips {
            let allocation = self.0.entry(*ip).or_insert(Allocation { owner: sharing, ports: BTreeSet::new() });
            allocation.ports.extend(sharing.ports());
        }
    }

    pub fn is_free(&self, ip: IpAddr) -> bool {
        !self.0.contains_key(&ip)
    }

    /// Iterates over the addresses in use that a Service with a sharing key could join.
    pub fn shareable(&self, sharing: SharingPolicy<'s>) -> impl Iterator<Item = IpAddr> {
        let has_key = sharing.key.is_some_and(|key| !key.is_empty());
        self.0.keys().copied().take_while(move |_| has_key).filter(move |ip| self.check(*ip, sharing).is_ok())
    }

    /// Succeeds if an address is free, or if a Service can join those that have it.
    pub fn check(&self, ip: IpAddr, sharing: SharingPolicy<'s>) -> Result<(), Conflict> {
        let Some(Allocation { owner, ports }) = self.0.get(&ip) else { return Ok(()) };
        if sharing.key.is_none() || sharing.key != owner.key {
            Err(Conflict::Key)
        } else if !sharing.allows(*owner) || !owner.allows(sharing) {
            Err(Conflict::Namespace)
        } else if !sharing.has_compatible_backends(*owner) {
            Err(Conflict::Policy)
        } else if let Some((protocol, number)) = sharing.ports().find(|port| ports.contains(port)) {
            Err(Conflict::Port(protocol.to_owned(), number))
        } else {
            Ok(())
        }
    }
}
