//! Allocation of Service cluster IPs and node ports.
//!
//! IPs come from the ServiceCIDR objects, and from `--service-cluster-ip-range` unless its ServiceCIDR is terminating.
//!
//! Concurrent requests, on one server or several, must never get the same IP or port. An allocation is therefore an
//! atomic write, stored as upstream does: creating an IPAddress object, or a compare-and-swap on the bitmap at
//! ranges/servicenodeports. It precedes the write of the Service. If that fails and the allocation leaks, a later
//! request takes it over or [`repair`] removes it at the next start.

pub mod addresses;
pub mod ports;
pub mod range;

use std::net::IpAddr;

use parking_lot::Mutex;
use serde_json::Value;

use crate::config::Config;
use crate::storage::Storage;
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::service::{self, family_of, is_headless, needs_cluster_ip};
use api_resources::strategy::tree::{at, int_at, items, set, str_at};
use range::Range;

/// Invalid Service range flags.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// More than one range of one family, or none at all.
    #[error("--service-cluster-ip-range needs one range, or one of each family")]
    Families,
}

/// The configured ranges and this process's recent port allocations.
pub struct Allocators {
    ranges: Vec<Range>,
    ports: (u16, u16),
    /// Recently allocated ports, whose Services may not be stored yet.
    pending: Mutex<Vec<(u16, std::time::Instant)>>,
}

/// The parts of a request and of the server that allocation needs.
pub struct Context<'a> {
    pub storage: &'a Storage,
    pub allocators: &'a Allocators,
    /// Time of the request in RFC 3339.
    pub now: &'a str,
    pub dry_run: bool,
}

impl Allocators {
    pub fn new(config: &Config) -> Result<Self, Error> {
        let nets = &config.service_cluster_ip_range;
        let twice = nets.len() == 2 && nets[0].addr().is_ipv4() == nets[1].addr().is_ipv4();
        if nets.is_empty() || nets.len() > 2 || twice {
            return Err(Error::Families);
        }
        let ranges = nets.iter().map(|n| Range::new(*n)).collect();
        Ok(Self { ranges, ports: config.service_node_port_range, pending: Mutex::new(Vec::new()) })
    }

    /// The cluster's families, the preferred one first.
    pub fn families(&self) -> Vec<&'static str> {
        self.ranges.iter().map(|r| family_of(r.first())).collect()
    }

    /// Returns the first address, which belongs to the kubernetes Service.
    pub fn kubernetes_address(&self) -> Option<IpAddr> {
        self.ranges.first().map(Range::first)
    }

    /// Returns the tenth address of each range, which belongs to cluster DNS, as far as the ranges are large enough.
    pub fn dns_addresses(&self) -> Vec<IpAddr> {
        self.ranges.iter().map_while(|range| range.nth(10)).collect()
    }
}

/// Returns the ranges open for allocation, those of the flags first. Terminating ServiceCIDRs are excluded so that they
/// can drain.
fn open_ranges(flags: &[Range], objects: &[Value]) -> Vec<Range> {
    let mut named: Vec<(Range, bool)> = Vec::new();
    for object in objects {
        let nets = items(object, &["spec", "cidrs"]).iter().filter_map(|c| c.as_str()?.parse().ok());
        named.extend(nets.map(|net| (Range::new(net), is_open(object))));
    }
    let of_flags = flags.iter().filter(|r| named.iter().all(|(range, _)| range != *r)).cloned();
    let mut open: Vec<Range> = of_flags.collect();
    for (range, _) in named.into_iter().filter(|(_, open)| *open) {
        if !open.contains(&range) {
            open.push(range);
        }
    }
    open.sort_by_key(|range| !flags.contains(range));
    open
}

/// A ServiceCIDR without a Ready condition counts as ready.
fn is_open(object: &Value) -> bool {
    let ready = items(object, &["status", "conditions"]).iter().find(|c| c["type"] == "Ready");
    at(object, &["metadata", "deletionTimestamp"]).is_none() && ready.is_none_or(|c| c["status"] == "True")
}

fn invalid(svc: &Value, errors: &[FieldError]) -> ApiError {
    ApiError::invalid("", "Service", str_at(svc, &["metadata", "name"]), errors)
}

/// Allocates the IPs and ports that a Service's type requires. `old` is the stored Service on updates.
pub async fn assign(cx: &Context<'_>, svc: &mut Value, old: Option<&Value>) -> Result<(), ApiError> {
    let allocators = cx.allocators;
    let errors = service::init_ip_families(svc, &allocators.families());
    if !errors.is_empty() {
        return Err(invalid(svc, &errors));
    }
    if needs_cluster_ip(svc) && !is_headless(svc) {
        assign_addresses(cx, svc, old).await?;
    }
    if let Err(error) = ports::assign(cx, svc, old).await {
        let held = old.map(|o| items(o, &["spec", "clusterIPs"]).to_vec()).unwrap_or_default();
        addresses::release(
            cx,
            svc,
            addresses_of(svc).into_iter().filter(|ip| !held.iter().any(|h| h == ip.as_str())).collect(),
        );
        return Err(error);
    }
    Ok(())
}

async fn assign_addresses(cx: &Context<'_>, svc: &mut Value, old: Option<&Value>) -> Result<(), ApiError> {
    let families: Vec<String> =
        items(svc, &["spec", "ipFamilies"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let held: Vec<Value> = old.map(|o| items(o, &["spec", "clusterIPs"]).to_vec()).unwrap_or_default();
    let requested: Vec<Value> = items(svc, &["spec", "clusterIPs"]).to_vec();
    let cidrs = cx.storage.require("networking.k8s.io", "servicecidrs")?;
    // A consistent read takes longer than the allocation, so upstream never makes one. A chosen address gets one here,
    // since its range may have been created a moment ago.
    let is_chosen = requested.iter().any(|ip| *ip != "" && !held.contains(ip));
    let objects = match is_chosen || !cx.storage.cache(cidrs).is_ready() {
        true => cx.storage.list(cidrs, None).await?.0,
        false => cx.storage.cached(cidrs),
    };
    let objects: Vec<Value> = objects.iter().map(|o| o.object()).collect();
    let open = open_ranges(&cx.allocators.ranges, &objects);
    let mut given: Vec<Value> = Vec::new();
    for (i, family) in families.iter().enumerate() {
        let ranges: Vec<Range> = open.iter().filter(|r| family_of(r.first()) == family).cloned().collect();
        let requested_ip = requested.get(i).filter(|w| **w != "");
        let result = match requested_ip {
            Some(ip) if held.contains(ip) => Ok(ip.clone()),
            Some(ip) => addresses::claim(cx, svc, &ranges, ip.as_str().unwrap_or_default()).await,
            None => addresses::any(cx, svc, &ranges).await,
        };
        match result {
            Ok(ip) => given.push(ip),
            Err(error) => {
                let fresh: Vec<String> =
                    given.iter().filter(|ip| !held.contains(ip)).filter_map(Value::as_str).map(str::to_owned).collect();
                addresses::release(cx, svc, fresh);
                return Err(error);
            }
        }
    }
    if let Some(first) = given.first().cloned() {
        set(&mut svc["spec"], "clusterIP", first);
        set(&mut svc["spec"], "clusterIPs", given);
    }
    Ok(())
}

/// Releases the IPs and ports of a Service whose creation failed, in the background.
pub fn release(cx: &Context<'_>, svc: &Value) {
    if cx.dry_run {
        return;
    }
    addresses::release(cx, svc, addresses_of(svc));
    ports::release(cx, node_ports(svc));
}

/// Releases the IPs and ports of a Service that was deleted at `revision`.
///
/// Like upstream's `afterDelete` hook, this finishes before the response is sent, so that the client can give them to
/// another Service at once. The work continues if the request is cancelled.
pub async fn release_deleted(cx: &Context<'_>, svc: &Value, revision: i64) {
    let tasks = [addresses::release_before(cx, svc, addresses_of(svc), revision), ports::release(cx, node_ports(svc))];
    for task in tasks.into_iter().flatten() {
        // The task logs its own errors, and the Service is deleted either way.
        let _ = task.await;
    }
}

/// Releases the IPs and ports that an update removed.
pub fn release_dropped(cx: &Context<'_>, new: &Value, old: &Value) {
    let addresses = addresses_of(new);
    let ports = node_ports(new);
    let dropped = addresses_of(old).into_iter().filter(|ip| !addresses.contains(ip)).collect();
    addresses::release(cx, old, dropped);
    ports::release(cx, node_ports(old).into_iter().filter(|p| !ports.contains(p)).collect());
}

/// Lets the retry of an update that lost a race claim the same ports. Releasing them in the background could undo
/// that claim.
pub fn abandon_ports(allocators: &Allocators, unwritten: &Value, old: &Value) {
    let ports = node_ports(unwritten);
    let held = node_ports(old);
    allocators.pending.lock().retain(|(port, _)| !ports.contains(port) || held.contains(port));
}

fn addresses_of(svc: &Value) -> Vec<String> {
    items(svc, &["spec", "clusterIPs"])
        .iter()
        .filter_map(Value::as_str)
        .filter(|ip| *ip != "None")
        .map(str::to_owned)
        .collect()
}

/// Every node port of a Service.
fn node_ports(svc: &Value) -> Vec<u16> {
    let ports = items(svc, &["spec", "ports"]).iter().filter_map(|p| int_at(p, &["nodePort"]));
    ports
        .chain(int_at(svc, &["spec", "healthCheckNodePort"]))
        .filter_map(|n| u16::try_from(n).ok())
        .filter(|n| *n != 0)
        .collect()
}

/// Reconciles the allocations with the existing Services at startup.
pub async fn repair(cx: &Context<'_>) -> Result<(), ApiError> {
    let (services, _) = cx.storage.list(cx.storage.require("", "services")?, None).await?;
    let services: Vec<Value> = services.iter().map(|s| s.object()).collect();
    addresses::repair(cx, &services).await?;
    ports::repair(cx, &services).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn terminating_cidrs_are_not_allocated_from() {
        let range = |net: &str| Range::new(net.parse().expect("a network"));
        let flags = [range("10.96.0.0/16"), range("fd00::/112")];
        let object = |net: &str, ready: &str| json!({"metadata": {}, "spec": {"cidrs": [net]}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        let mut leaving = object("10.96.0.0/16", "True");
        leaving["metadata"]["deletionTimestamp"] = json!("2026-01-02T03:04:05Z");
        let more = object("10.97.0.0/24", "True");
        let unjudged = json!({"metadata": {}, "spec": {"cidrs": ["10.98.0.0/24"]}});
        for (objects, want) in [
            (vec![], vec!["10.96.0.0/16", "fd00::/112"]),
            (vec![more.clone(), object("10.96.0.0/16", "True")], vec!["fd00::/112", "10.96.0.0/16", "10.97.0.0/24"]),
            (vec![leaving.clone(), more.clone(), more], vec!["fd00::/112", "10.97.0.0/24"]),
            (vec![leaving, object("10.96.0.0/16", "True")], vec!["fd00::/112", "10.96.0.0/16"]),
            (vec![object("10.97.0.0/24", "False"), unjudged], vec!["10.96.0.0/16", "fd00::/112", "10.98.0.0/24"]),
        ] {
            let want: Vec<Range> = want.into_iter().map(range).collect();
            assert_eq!(open_ranges(&flags, &objects), want);
        }
    }
}
