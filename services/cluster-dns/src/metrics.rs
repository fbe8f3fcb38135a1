//! Metrics with the names, labels and buckets of CoreDNS 1.11, so that its dashboards and alerts keep working.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use daemon::metrics::{Family, Histogram, Page};

use crate::wire::{Rcode, Transport, rtype};

const SERVER: (&str, &str) = ("server", "dns://:53");
const ZONE: (&str, &str) = ("zone", ".");
const PROXY: (&str, &str) = ("proxy_name", "forward");
const PROTOCOLS: [&str; 2] = ["udp", "tcp"];
/// The labels of cache entries, by `Reply::is_denial`.
const ENTRY_TYPES: [&str; 2] = ["success", "denial"];
const SIZES: [f64; 14] = [0., 100., 200., 300., 400., 511., 1023., 2047., 4095., 8291., 16e3, 32e3, 48e3, 64e3];

/// The counters of the server and the cache. Counting allocates only for a new series.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Keyed by transport, family and type.
    requests: BTreeMap<(usize, bool, u16), u64>,
    responses: BTreeMap<Rcode, u64>,
    duration: Histogram,
    request_sizes: [Histogram; 2],
    response_sizes: [Histogram; 2],
    pub dnssec_ok: u64,
    pub cache_hits: [u64; 2],
    pub cache_misses: u64,
    pub prefetches: u64,
    pub served_stale: u64,
    pub rejects: u64,
    pub failed_reloads: u64,
}

#[derive(Debug, Default)]
pub struct ForwardMetrics {
    durations: BTreeMap<(SocketAddr, Rcode), Histogram>,
    pub health_failures: BTreeMap<SocketAddr, u64>,
    /// The questions that opened a connection and those that found one, by server and protocol.
    pub connections: BTreeMap<(SocketAddr, &'static str), [u64; 2]>,
    /// The questions that found no healthy server.
    pub broken: u64,
}

fn durations() -> Histogram {
    Histogram::exponential(0.00025, 2.0, 16)
}

/// The types that have a label of their own. A client must not be able to create a series for each number.
const TYPES: [(u16, &str); 17] = [
    (rtype::A, "A"),
    (rtype::AAAA, "AAAA"),
    (rtype::SRV, "SRV"),
    (rtype::PTR, "PTR"),
    (65, "HTTPS"),
    (rtype::TXT, "TXT"),
    (rtype::CNAME, "CNAME"),
    (rtype::MX, "MX"),
    (rtype::NS, "NS"),
    (rtype::SOA, "SOA"),
    (43, "DS"),
    (48, "DNSKEY"),
    (rtype::RRSIG, "RRSIG"),
    (rtype::NSEC, "NSEC"),
    (rtype::IXFR, "IXFR"),
    (rtype::AXFR, "AXFR"),
    (rtype::ANY, "ANY"),
];

fn type_label(rtype: u16) -> Option<&'static str> {
    TYPES.iter().find(|(known, _)| *known == rtype).map(|(_, label)| *label)
}

fn rcode_label(rcode: Rcode) -> String {
    format!("{rcode:?}").to_uppercase()
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics {
            requests: BTreeMap::new(),
            responses: BTreeMap::new(),
            duration: durations(),
            request_sizes: [SIZES; 2].map(Histogram::new),
            response_sizes: [SIZES; 2].map(Histogram::new),
            dnssec_ok: 0,
            cache_hits: [0; 2],
            cache_misses: 0,
            prefetches: 0,
            served_stale: 0,
            rejects: 0,
            failed_reloads: 0,
        }
    }
}

impl Metrics {
    pub fn request(&mut self, transport: Transport, client: IpAddr, rtype: u16, bytes: usize) {
        let rtype = type_label(rtype).map_or(0, |_| rtype);
        *self.requests.entry((transport as usize, client.is_ipv6(), rtype)).or_default() += 1;
        self.request_sizes[transport as usize].observe(bytes as f64);
    }

    pub fn response(&mut self, transport: Transport, rcode: Rcode, bytes: usize, duration: Duration) {
        *self.responses.entry(rcode).or_default() += 1;
        self.response_sizes[transport as usize].observe(bytes as f64);
        self.duration.observe(duration.as_secs_f64());
    }

    pub fn write_server(&self, page: &mut Page) {
        let name = page.family(Family::counter(
            "coredns_dns_requests_total",
            "DNS queries, by protocol, address family and record type.",
        ));
        for ((transport, is_ipv6, rtype), count) in &self.requests {
            let family = if *is_ipv6 { "2" } else { "1" };
            let rtype = type_label(*rtype).unwrap_or("other");
            let labels = [("family", family), ("proto", PROTOCOLS[*transport]), SERVER, ("type", rtype), ZONE];
            page.sample(name, &labels, count);
        }
        let name = page.family(Family::counter("coredns_dns_responses_total", "DNS responses, by response code."));
        for (rcode, count) in &self.responses {
            page.sample(name, &[("rcode", &rcode_label(*rcode)), SERVER, ZONE], count);
        }
        let name = page
            .family(Family::histogram("coredns_dns_request_duration_seconds", "Time from a query to its response."));
        page.histogram(name, &[SERVER, ZONE], &self.duration);
        for (family, sizes) in [
            (
                Family::histogram("coredns_dns_request_size_bytes", "Size of DNS queries, by protocol."),
                &self.request_sizes,
            ),
            (
                Family::histogram("coredns_dns_response_size_bytes", "Size of DNS responses, by protocol."),
                &self.response_sizes,
            ),
        ] {
            let name = page.family(family);
            for (protocol, sizes) in PROTOCOLS.into_iter().zip(sizes) {
                page.histogram(name, &[("proto", protocol), SERVER, ZONE], sizes);
            }
        }
        let name =
            page.family(Family::counter("coredns_dns_do_requests_total", "Queries that ask for DNSSEC records."));
        page.sample(name, &[SERVER, ZONE], self.dnssec_ok);
        let family = Family::counter(
            "coredns_forward_max_concurrent_rejects_total",
            "Queries dropped because too many were waiting.",
        );
        page.single(family, self.rejects);
        page.single(
            Family::counter("coredns_reload_failed_total", "Reloads that failed because the ConfigMap was invalid."),
            self.failed_reloads,
        );
    }

    pub fn write_cache(&self, page: &mut Page, entries: [u64; 2], evictions: [u64; 2]) {
        for (family, values) in [
            (Family::gauge("coredns_cache_entries", "Entries in the cache, by type (success or denial)."), entries),
            (Family::counter("coredns_cache_hits_total", "Queries answered from the cache."), self.cache_hits),
            (
                Family::counter("coredns_cache_evictions_total", "Entries evicted because the cache was full."),
                evictions,
            ),
        ] {
            let name = page.family(family);
            for (entry_type, value) in ENTRY_TYPES.into_iter().zip(values) {
                page.sample(name, &[SERVER, ("type", entry_type), ("zones", ".")], value);
            }
        }
        let requests = self.cache_misses + self.cache_hits.iter().sum::<u64>();
        for (family, value) in [
            (Family::counter("coredns_cache_requests_total", "Lookups in the cache."), requests),
            (Family::counter("coredns_cache_misses_total", "Lookups that found no current entry."), self.cache_misses),
            (
                Family::counter("coredns_cache_prefetch_total", "Entries fetched again before they expired."),
                self.prefetches,
            ),
            (
                Family::counter("coredns_cache_served_stale_total", "Queries answered from expired entries."),
                self.served_stale,
            ),
        ] {
            let name = page.family(family);
            page.sample(name, &[SERVER, ("zones", ".")], value);
        }
    }
}

impl ForwardMetrics {
    pub fn observe(&mut self, server: SocketAddr, rcode: Rcode, duration: Duration) {
        self.durations.entry((server, rcode)).or_insert_with(durations).observe(duration.as_secs_f64());
    }

    pub fn write(&self, page: &mut Page) {
        let name = page.family(Family::histogram(
            "coredns_proxy_request_duration_seconds",
            "Time until an upstream server replied, by server and response code.",
        ));
        for ((server, rcode), durations) in &self.durations {
            page.histogram(name, &[PROXY, ("rcode", &rcode_label(*rcode)), ("to", &server.to_string())], durations);
        }
        let name = page.family(Family::counter(
            "coredns_proxy_healthcheck_failures_total",
            "Failed health checks of upstream servers.",
        ));
        for (server, count) in &self.health_failures {
            page.sample(name, &[PROXY, ("to", &server.to_string())], count);
        }
        for (at, family) in [
            (
                0,
                Family::counter(
                    "coredns_proxy_conn_cache_misses_total",
                    "Forwarded queries that opened a new connection.",
                ),
            ),
            (
                1,
                Family::counter(
                    "coredns_proxy_conn_cache_hits_total",
                    "Forwarded queries that reused an open connection.",
                ),
            ),
        ] {
            let name = page.family(family);
            for ((server, protocol), counts) in &self.connections {
                page.sample(name, &[("proto", protocol), PROXY, ("to", &server.to_string())], counts[at]);
            }
        }
        let family = Family::counter(
            "coredns_forward_healthcheck_broken_total",
            "Queries for which no upstream server was healthy.",
        );
        page.single(family, self.broken);
    }
}
