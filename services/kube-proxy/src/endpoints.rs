//! Selects the endpoints of a service port by their conditions, their nodes and topology hints. Pure.
//!
//! Mirrors `CategorizeEndpoints` in upstream's `pkg/proxy/topology.go`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use netlink::Protocol;

use crate::cluster::Entry;
use crate::network::Network;
use crate::objects::{Endpoint, Port};

/// Sorted, so that the rules are deterministic.
pub type Endpoints = Arc<[SocketAddr]>;

/// The endpoints of one port of a Service, in one family.
#[derive(Debug)]
pub struct Selection {
    /// For policy Cluster. Empty only if the Service is down.
    pub cluster: Endpoints,
    /// For policy Local: only those on this node.
    pub local: Endpoints,
    /// Those whose flows are kept, regardless of policies and hints. Empty for TCP, whose flows are never deleted.
    pub serving: Endpoints,
}

/// An endpoint with the port that its slice gives it.
type Candidate<'a> = (&'a Endpoint, u16);

pub fn select(entry: &Entry, port: &Port, network: &Network) -> Selection {
    let mut all: Vec<Candidate<'_>> = Vec::new();
    for slice in entry.slices() {
        let named = slice.ports.binary_search_by(|own| own.name.cmp(&port.name)).map(|index| &slice.ports[index]);
        if let Some(target) = named.ok().filter(|own| own.protocol == port.protocol) {
            let of_family = slice.endpoints.iter().filter(|endpoint| network.has(endpoint.address));
            all.extend(of_family.map(|endpoint| (endpoint, target.number)));
        }
    }
    let is_for_zone = |endpoint: &Endpoint| {
        (!endpoint.for_zones.is_empty()).then(|| endpoint.for_zones.iter().any(|zone| **zone == *network.zone))
    };
    let near = hinted(&all, |endpoint| endpoint.is_for_node).or_else(|| hinted(&all, is_for_zone));
    Selection {
        cluster: near.unwrap_or_else(|| usable(&all, |_| true)),
        local: usable(&all, |endpoint| endpoint.is_local),
        // With publishNotReadyAddresses, an endpoint can be ready without being serving.
        serving: addresses_where(&all, |endpoint| {
            port.protocol != Protocol::Tcp && (endpoint.is_ready || endpoint.is_serving)
        }),
    }
}

/// Filters by one kind of topology hint (KEP-2433), provided that all ready endpoints have it and one matches.
fn hinted(all: &[Candidate<'_>], hint: impl Fn(&Endpoint) -> Option<bool>) -> Option<Endpoints> {
    let is_complete = all.iter().all(|(endpoint, _)| !endpoint.is_ready || hint(endpoint).is_some());
    let near = is_complete.then(|| addresses_where(all, |endpoint| endpoint.is_ready && hint(endpoint) == Some(true)));
    near.filter(|near| !near.is_empty())
}

/// Selects the ready endpoints among the eligible, falling back to serving terminating ones (KEP-1669).
fn usable(all: &[Candidate<'_>], is_eligible: impl Fn(&Endpoint) -> bool) -> Endpoints {
    let ready = addresses_where(all, |endpoint| is_eligible(endpoint) && endpoint.is_ready);
    if ready.is_empty() {
        addresses_where(all, |endpoint| is_eligible(endpoint) && endpoint.is_serving && endpoint.is_terminating)
    } else {
        ready
    }
}

fn addresses_where(all: &[Candidate<'_>], is_wanted: impl Fn(&Endpoint) -> bool) -> Endpoints {
    let wanted = all.iter().filter(|(endpoint, _)| is_wanted(endpoint));
    let sorted: BTreeSet<_> = wanted.map(|(endpoint, port)| SocketAddr::new(endpoint.address, *port)).collect();
    // The default allocates nothing.
    if sorted.is_empty() { Endpoints::default() } else { sorted.into_iter().collect() }
}
