//! Conntrack sysctls and detection of stale entries. Pure except for [`tune`].
//!
//! Conntrack keeps the first translation of a UDP or SCTP flow for as long as packets arrive, so stale entries must be
//! deleted after the rules have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use netlink::{Flow, Protocol};

use crate::frontends::frontends;
use crate::services::ServicePort;

/// Minimum conntrack table size per machine and per CPU; the larger result applies.
const FLOWS_MIN: usize = 131_072;
const FLOWS_PER_CPU: usize = 32_768;
/// Timeouts of idle TCP connections in seconds. By default Linux forgets a half-closed one after a minute, and its next
/// packet is not translated any more.
const TIMEOUTS: [(&str, &str); 2] = [("established", "86400"), ("close_wait", "3600")];

/// Sets upstream's default sysctls. Errors are only logged, since some are read-only outside the initial network
/// namespace.
pub fn tune() {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let (most, desired) = ("net.netfilter.nf_conntrack_max", FLOWS_MIN.max(FLOWS_PER_CPU * cpus));
    let enough = linux::sysctl::get(most).is_ok_and(|now| now.parse().is_ok_and(|now: usize| now >= desired));
    let more = (!enough).then(|| linux::sysctl::set(most, &desired.to_string()));
    let timeouts = TIMEOUTS.map(|(state, seconds)| {
        linux::sysctl::set(&format!("net.netfilter.nf_conntrack_tcp_timeout_{state}"), seconds)
    });
    for error in more.into_iter().chain(timeouts).filter_map(Result::err) {
        tracing::info!(%error, "cannot set a conntrack sysctl");
    }
}

/// The serving endpoints of each UDP and SCTP frontend, keyed by protocol number and address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Serving(BTreeMap<(u8, SocketAddrV4), Endpoints>);

/// `None` if the frontend is gone.
type Endpoints = Option<BTreeSet<SocketAddrV4>>;

impl Serving {
    /// Collects the serving endpoints, ignoring traffic policies and topology hints, which only affect new flows.
    pub fn new(ports: &[ServicePort], node_address: Option<Ipv4Addr>) -> Self {
        let all = frontends(ports, node_address).into_iter();
        let non_tcp = all.filter(|((_, protocol, _), _)| *protocol != Protocol::Tcp);
        let one = |((address, protocol, port), (index, _)): ((Ipv4Addr, Protocol, u16), (usize, _))| {
            ((protocol.number(), SocketAddrV4::new(address, port)), Some(ports[index].serving_endpoints.clone()))
        };
        Serving(non_tcp.map(one).collect())
    }

    /// Adds tombstones for the frontends that were removed since `before`.
    pub fn after(mut self, before: &Serving) -> Self {
        for frontend in before.0.keys() {
            self.0.entry(*frontend).or_insert(None);
        }
        self
    }

    /// Returns true if a flow targets a frontend but is not translated to one of its endpoints. This includes
    /// untranslated flows from before the first endpoint. Flows are kept while a frontend has no endpoints, since the
    /// old one may come back.
    pub fn is_stale(&self, flow: &Flow) -> bool {
        let (SocketAddr::V4(destination), SocketAddr::V4(reply_source)) = (flow.destination, flow.reply_source) else {
            return false;
        };
        match self.0.get(&(flow.protocol, destination)) {
            Some(Some(endpoints)) => !endpoints.is_empty() && !endpoints.contains(&reply_source),
            Some(None) => true,
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::{endpoints, port};

    fn flow(protocol: u8, destination: &str, reply_source: &str) -> Flow {
        let (destination, reply_source) = (destination.parse().unwrap(), reply_source.parse().unwrap());
        Flow { protocol, destination, reply_source, key: Vec::new() }
    }

    #[test]
    fn flows_to_non_serving_endpoints_are_stale() {
        let dns = ServicePort {
            protocol: Protocol::Udp,
            node_port: Some(30053),
            load_balancer_ips: vec![[192, 0, 2, 8].into()],
            // The second endpoint is terminating.
            serving_endpoints: endpoints(&[2, 3]).into_iter().collect(),
            ..port(&[2])
        };
        let node = Some([192, 0, 2, 1].into());
        let now = Serving::new(std::slice::from_ref(&dns), node);
        let gone = Serving::new(&[], node).after(&now);
        let (udp, tcp) = (17, 6);
        for (protocol, destination, reply_source, expected, name) in [
            (udp, "10.96.0.9:80", "10.244.0.2:8080", false, "cluster IP"),
            (udp, "10.96.0.9:80", "10.244.0.3:8080", false, "an endpoint that terminates and still serves"),
            (udp, "10.96.0.9:80", "10.244.0.4:8080", true, "a pod that is gone"),
            (udp, "10.96.0.9:80", "10.244.0.2:9090", true, "another port of the same pod"),
            (udp, "10.96.0.9:80", "10.96.0.9:80", true, "let through when there was no endpoint"),
            (udp, "192.0.2.7:80", "10.244.0.4:8080", true, "external IP"),
            (udp, "192.0.2.8:80", "10.244.0.4:8080", true, "load balancer"),
            (udp, "192.0.2.1:30053", "192.0.2.1:30053", true, "node port"),
            (udp, "198.51.100.1:30053", "198.51.100.1:30053", false, "somebody else's port of the same number"),
            (tcp, "10.96.0.9:80", "10.244.0.4:8080", false, "TCP"),
        ] {
            let flow = flow(protocol, destination, reply_source);
            assert_eq!(now.is_stale(&flow), expected, "{name}");
        }
        let flow = flow(udp, "10.96.0.9:80", "10.244.0.2:8080");
        assert!(gone.is_stale(&flow), "the Service is gone");
        let waiting = Serving::new(&[ServicePort { serving_endpoints: BTreeSet::new(), ..dns }], node).after(&now);
        assert!(!waiting.is_stale(&flow), "the Service has no endpoint for a while");
    }
}
