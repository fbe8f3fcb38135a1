//! Conntrack sysctls, and the deletion of stale entries.
//!
//! Conntrack keeps the first translation of a UDP or SCTP flow for as long as packets arrive, so stale entries must be
//! deleted after the rules have changed. That means reading all entries, which must not delay the next change.
//!
//! Corresponds to `CleanStaleEntries` in upstream's `pkg/proxy/conntrack`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use daemon::backoff::Backoff;
use daemon::{Outcome, task};
use ipnet::IpNet;
use netlink::nftables::Family;
use netlink::{Conntrack, Flow, Protocol};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::config::ConntrackConfig;
use crate::endpoints::Endpoints;
use crate::frontends::{Frontend, Route};
use crate::status::Status;

/// Sets the sysctls. Errors are only logged, since some are read-only outside the initial network namespace.
pub fn tune(config: &ConntrackConfig) {
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64);
    let current_max =
        linux::sysctl::get("net.netfilter.nf_conntrack_max").ok().and_then(|current_max| current_max.parse().ok());
    for (name, value) in sysctls(config, cpus, current_max.unwrap_or(0)) {
        if let Err(error) = linux::sysctl::set(&format!("net.netfilter.nf_conntrack_{name}"), &value.to_string()) {
            tracing::info!(%error, "cannot set a conntrack sysctl");
        }
    }
}

/// The most entries that the number of processors alone can ask for.
const AUTOMATIC_MAX: u64 = 1 << 20;

/// Lists the sysctls to set. Unlike upstream, this never lowers the size of the table, which is `current_max` entries.
fn sysctls(config: &ConntrackConfig, cpus: u64, current_max: u64) -> Vec<(&'static str, u64)> {
    let desired = config.max_per_core.saturating_mul(cpus).min(AUTOMATIC_MAX).max(config.min);
    let all = [
        ("max", if config.max_per_core > 0 && desired > current_max { desired } else { 0 }),
        ("tcp_timeout_established", config.tcp_established_timeout.as_secs()),
        ("tcp_timeout_close_wait", config.tcp_close_wait_timeout.as_secs()),
        ("tcp_be_liberal", config.is_tcp_liberal.into()),
        ("udp_timeout", config.udp_timeout.as_secs()),
        ("udp_timeout_stream", config.udp_stream_timeout.as_secs()),
    ];
    all.into_iter().filter(|(_, value)| *value > 0).collect()
}

/// The UDP and SCTP frontends whose flows need a check, with their serving endpoints; `None` if a frontend is gone.
#[derive(Debug, Default)]
pub struct StaleFlows {
    frontends: BTreeMap<(u8, SocketAddr), Option<Endpoints>>,
    /// The ranges for which `frontends` is complete. Any other frontend there was deleted, perhaps while kube-proxy was
    /// down.
    complete: Vec<IpNet>,
    /// The addresses in those ranges whose flows another proxy translates.
    foreign: BTreeSet<IpAddr>,
}

impl StaleFlows {
    /// Declares that all frontends in these ranges have been noted, except those at the `foreign` addresses.
    pub fn mark_complete(&mut self, ranges: &[IpNet], foreign: BTreeSet<IpAddr>) {
        (self.complete, self.foreign) = (ranges.to_vec(), foreign);
    }

    fn merge(&mut self, newer: StaleFlows) {
        self.frontends.extend(newer.frontends);
        self.complete.extend(newer.complete);
        self.foreign.extend(newer.foreign);
    }

    pub fn record_change(&mut self, frontend: Frontend, old: Option<&Route>, new: Option<&Route>) {
        let [old, new] = [old, new].map(|route| route.map(|route| &route.serving_endpoints));
        if frontend.protocol != Protocol::Tcp && old != new {
            self.frontends
                .insert((frontend.protocol.number(), SocketAddr::new(frontend.address, frontend.port)), new.cloned());
        }
    }

    /// Returns true if a flow targets a frontend but is not translated to one of its endpoints. This includes
    /// untranslated flows from before the first endpoint. Flows are kept while a frontend has no endpoints, since the
    /// old one may come back.
    fn is_stale(&self, flow: &Flow) -> bool {
        match self.frontends.get(&(flow.protocol, flow.destination)) {
            Some(Some(endpoints)) => !endpoints.is_empty() && endpoints.binary_search(&flow.reply_source).is_err(),
            Some(None) => true,
            None => {
                let is_translated = flow.protocol != Protocol::Tcp.number() && flow.reply_source != flow.destination;
                let ip = flow.destination.ip();
                is_translated && self.complete.iter().any(|range| range.contains(&ip)) && !self.foreign.contains(&ip)
            }
        }
    }
}

/// The queue of the thread that deletes one family's stale flows.
#[derive(Debug, Default)]
pub struct Cleaner {
    pending: Mutex<StaleFlows>,
    wake: Notify,
}

impl Cleaner {
    /// Queues a check. The new rules must be in effect, or the old ones would recreate the deleted entries.
    pub fn check(&self, stale_flows: StaleFlows) {
        if !stale_flows.frontends.is_empty() || !stale_flows.complete.is_empty() {
            self.pending.lock().merge(stale_flows);
            self.wake.notify_one();
        }
    }

    /// Processes the queue on its own thread, since dumping a full conntrack table would block the watches.
    pub fn start(self: Arc<Self>, family: Family, status: Arc<Status>) -> std::io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let thread = std::thread::Builder::new().name("conntrack".to_owned());
        thread.spawn(move || runtime.block_on(task::local::lasting("conntrack", self.run(family, &status)))).map(drop)
    }

    async fn run(&self, family: Family, status: &Status) -> Outcome {
        let mut conntrack = Conntrack::new()?;
        let mut retry = Backoff::default();
        let mut is_done = true;
        loop {
            tokio::select! {
                () = self.wake.notified() => {}
                () = retry.wait_after(is_done) => {}
            }
            let start = Instant::now();
            let stale_flows = std::mem::take(&mut *self.pending.lock());
            // A frontend that has changed again meanwhile is left to the next round.
            let is_current =
                |flow: &Flow| !self.pending.lock().frontends.contains_key(&(flow.protocol, flow.destination));
            let deleted = conntrack.delete_flows(|flow| stale_flows.is_stale(flow) && is_current(flow));
            is_done = deleted.is_ok();
            match deleted {
                Ok(deleted) => status.record(family, |metrics| metrics.flows_deleted(deleted, start.elapsed())),
                Err(error) => {
                    tracing::warn!(%error, "failed to delete stale conntrack entries");
                    let mut pending = self.pending.lock();
                    let newer = std::mem::replace(&mut *pending, stale_flows);
                    pending.merge(newer);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_to_endpoints_that_do_not_serve_are_stale() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let frontends = BTreeMap::from([
            ((17, address("10.96.0.9:53")), Some(["10.244.0.2:53", "10.244.0.3:53"].map(address).into())),
            ((132, address("[fd00::1]:30053")), Some([address("[fd01::2]:53")].into())),
            ((17, address("10.96.0.10:53")), Some(Endpoints::default())),
            ((17, address("10.96.0.11:53")), None),
        ]);
        let foreign = BTreeSet::from([IpAddr::from([10, 96, 1, 2])]);
        let mut stale_flows = StaleFlows::default();
        stale_flows.merge(StaleFlows { frontends, complete: vec!["10.96.1.0/24".parse().unwrap()], foreign });
        for (protocol, destination, reply_source, expected, name) in [
            (17, "10.96.0.9:53", "10.244.0.3:53", false, "an endpoint that serves"),
            (17, "10.96.0.9:53", "10.244.0.4:53", true, "a pod that is gone"),
            (17, "10.96.0.9:53", "10.244.0.2:54", true, "another port of the same pod"),
            (17, "10.96.0.9:53", "10.96.0.9:53", true, "let through when there was no Service"),
            (132, "10.96.0.9:53", "10.244.0.4:53", false, "another protocol"),
            (132, "[fd00::1]:30053", "[fd01::3]:53", true, "SCTP to a node port"),
            (132, "[fd00::2]:30053", "[fd00::2]:30053", false, "somebody else's port of the same number"),
            (17, "10.96.0.10:53", "10.244.0.4:53", false, "the Service has no endpoint for a while"),
            (17, "10.96.0.11:53", "10.244.0.2:53", true, "the Service is gone"),
            (17, "10.96.1.1:53", "10.244.0.2:53", true, "the Service went while kube-proxy was down"),
            (17, "10.96.1.2:53", "10.244.0.2:53", false, "the Service is another proxy's"),
            (6, "10.96.1.1:53", "10.244.0.2:53", false, "a connection ends by itself"),
            (17, "10.96.1.10:53", "10.96.1.10:53", false, "cluster DNS needs no translation"),
        ] {
            let destination = address(destination);
            let reply_source = address(reply_source);
            let flow = Flow { protocol, destination, reply_source, key: Vec::new() };
            assert_eq!(stale_flows.is_stale(&flow), expected, "{name}");
        }
    }

    #[test]
    fn the_table_only_grows() {
        let timeouts = [("tcp_timeout_established", 86_400), ("tcp_timeout_close_wait", 3600)];
        let config = ConntrackConfig::default();
        assert_eq!(sysctls(&config, 2, 262_144), timeouts);
        assert_eq!(sysctls(&config, 2, 65_536)[0], ("max", 131_072));
        assert_eq!(sysctls(&config, 16, 262_144)[0], ("max", 524_288));
        assert_eq!(sysctls(&config, 256, 262_144)[0], ("max", 1_048_576));
        assert_eq!(sysctls(&ConntrackConfig { max_per_core: 0, ..config }, 2, 1), timeouts);
    }
}
