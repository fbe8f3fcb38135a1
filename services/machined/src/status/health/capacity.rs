//! The health check `capacity`, which warns before a growing cluster runs out of pod CIDRs, Service addresses, file
//! descriptors or neighbour table entries.
//!
//! The check never fails. A resource that cannot be counted is left out, since other checks report the cause.

use std::time::Duration;

use client::{Client, ListParams, Resource, resource};
use init_api::{Reply, Request, State};
use ipnet::IpNet;
use machine_config::{ExtraArgs, Role};
use procfs::FromRead as _;
use procfs::process::{LimitValue, Limits};

use super::{Status, Verdict, worst};
use crate::config::Running;
use crate::identity::tokens::KUBECONFIG;
use crate::machine::{Machine, Paths};

/// Usage is compared in parts per million (ppm), so that resources with less than 1 % usage can still be ranked.
const PPM_PER_PERCENT: u128 = 10_000;
const WARN_AT_PERCENT: u128 = 80;
/// Shorter than the timeout of a health check, after which the check would count as failed.
const TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESSES: Resource = Resource::new("networking.k8s.io", "v1", "ipaddresses", "IPAddress", false);
const SERVICE_CIDRS: Resource = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);

/// An IP address family.
#[derive(Clone, Copy)]
struct Family {
    name: &'static str,
    /// The length of an address.
    bits: u8,
    /// The controller manager's default for the prefix length of a node's pod CIDR.
    node_mask_size: u8,
    /// The neighbour table's file in /proc/net/stat.
    neighbour_file: &'static str,
}

const FAMILIES: [Family; 2] = [
    Family { name: "IPv4", bits: 32, node_mask_size: 24, neighbour_file: "arp_cache" },
    Family { name: "IPv6", bits: 128, node_mask_size: 64, neighbour_file: "ndisc_cache" },
];

/// The usage of one limited resource, with the advice to give when it runs low.
struct Usage {
    what: String,
    used: u128,
    limit: u128,
    remedy: String,
}

pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    let mut overlaps = Vec::new();
    let (cluster, descriptors) = tokio::join!(
        tokio::time::timeout(TIMEOUT, cluster_usage(machine, running, &mut overlaps)),
        tokio::time::timeout(TIMEOUT, descriptors(machine))
    );
    let mut all = Vec::new();
    if let Ok(Some(usages)) = cluster {
        all.extend(usages);
    }
    if let Ok(Some(usages)) = descriptors {
        all.extend(usages);
    }
    all.extend(FAMILIES.into_iter().filter_map(|family| neighbours(&machine.paths, family)));
    evaluate(all, overlaps)
}

/// Warns about overlapping subnets and about every resource that is nearly used up. Without warnings, the verdict names
/// the resource with the highest usage.
fn evaluate(mut all: Vec<Usage>, overlaps: Vec<String>) -> Option<Verdict> {
    let per_million = |usage: &Usage| (usage.used * 1_000_000).checked_div(usage.limit).unwrap_or_default();
    let text = |Usage { what, used, limit, .. }: &Usage| {
        if used > limit {
            format!("{used} {what} are needed, but there are only {limit}")
        } else {
            format!("{used} of {limit} {what} are used")
        }
    };
    all.sort_by_key(|usage| std::cmp::Reverse(per_million(usage)));
    let scarce = all.iter().filter(|usage| per_million(usage) >= WARN_AT_PERCENT * PPM_PER_PERCENT);
    let warnings = scarce.map(|usage| format!("{}: {}", text(usage), usage.remedy)).chain(overlaps);
    let most_used = all.first()?;
    Some(worst(warnings.map(|warning| (Status::Warning, warning)), text(most_used)))
}

/// Counts pod CIDRs and Service addresses, on a control-plane machine only. Adds a warning to `overlaps` for each
/// ServiceCIDR that overlaps a pod subnet.
async fn cluster_usage(machine: &Machine, running: &Running, overlaps: &mut Vec<String>) -> Option<Vec<Usage>> {
    let Role::ControlPlane(control_plane) = &running.config.role else { return None };
    let api = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG)).ok()?;
    let nodes = count(&api, resource::NODES).await?;
    let subnets = &running.config.cluster.pod_subnets;
    // Each node takes one pod CIDR of each family.
    let mut all = Vec::from(FAMILIES.map(|family| Usage {
        what: format!("{} pod CIDRs", family.name),
        used: nodes,
        limit: blocks(subnets, family, node_mask_size(&control_plane.controller_manager_args, family)),
        remedy: "append a subnet to cluster.network.podSubnets on every machine".to_owned(),
    }));
    let ranges = service_ranges(&api).await.unwrap_or_default();
    for range in &ranges {
        if let Some(subnet) = subnets.iter().find(|subnet| subnet.contains(range) || range.contains(*subnet)) {
            let remedy = "remove the one that was added last";
            overlaps.push(format!("the ServiceCIDR {range} overlaps the pod subnet {subnet}: {remedy}"));
        }
    }
    all.extend(service_addresses(&api, &IpNet::aggregate(&ranges)).await.unwrap_or_default());
    // Drop the IP family that the cluster does not use.
    all.retain(|usage| usage.limit > 0);
    Some(all)
}

async fn service_ranges(api: &Client) -> Option<Vec<IpNet>> {
    let cidrs = api.list(SERVICE_CIDRS, None, &ListParams::default()).await.ok()?.items;
    let ranges = cidrs.iter().filter_map(|object| object["spec"]["cidrs"].as_array()).flatten();
    Some(ranges.filter_map(|range| range.as_str()?.parse().ok()).collect())
}

async fn service_addresses(api: &Client, ranges: &[IpNet]) -> Option<Vec<Usage>> {
    let total = count(api, ADDRESSES).await?;
    let mut all = Vec::new();
    for family in FAMILIES {
        // A block with the full prefix length is a single address.
        let limit = blocks(ranges, family, family.bits);
        let is_dual_stack = ranges.iter().any(|range| range.max_prefix_len() != family.bits);
        let used = if !is_dual_stack {
            total
        } else {
            // The API server gives no count for a label selector, so counting one family needs a full list. That
            // request is skipped if the addresses of both families together stay below this family's warning threshold.
            if limit == 0 || total * 100 / WARN_AT_PERCENT < limit {
                continue;
            }
            let label_selector = format!("ipaddress.kubernetes.io/ip-family={}", family.name);
            let params = ListParams { label_selector, ..ListParams::default() };
            api.list(ADDRESSES, None, &params).await.ok()?.items.len() as u128
        };
        all.push(Usage {
            what: format!("{} Service addresses", family.name),
            used,
            limit,
            remedy: "create another ServiceCIDR with kubectl".to_owned(),
        });
    }
    Some(all)
}

/// Counts the objects of a resource cheaply, by listing one object and adding `remainingItemCount`.
async fn count(api: &Client, resource: Resource<'_>) -> Option<u128> {
    let page = api.get_raw(&format!("{}?limit=1", resource.path(None, None, None))).await.ok()?;
    let remaining = page["metadata"]["remainingItemCount"].as_u64().unwrap_or_default();
    Some(page["items"].as_array()?.len() as u128 + u128::from(remaining))
}

fn node_mask_size(flags: &ExtraArgs, family: Family) -> u8 {
    let names = [format!("node-cidr-mask-size-{}", family.name.to_lowercase()), "node-cidr-mask-size".to_owned()];
    names.iter().find_map(|name| flags.get(name)?.last()?.parse().ok()).unwrap_or(family.node_mask_size)
}

/// Counts how many blocks of size `prefix_len` fit into those `networks` that are of this family.
fn blocks(networks: &[IpNet], family: Family, prefix_len: u8) -> u128 {
    let of_family = networks.iter().filter(|network| network.max_prefix_len() == family.bits);
    // The exponent is capped at 64, so that a huge IPv6 range cannot overflow the arithmetic.
    of_family.map(|network| 1 << prefix_len.saturating_sub(network.prefix_len()).min(64)).sum()
}

async fn descriptors(machine: &Machine) -> Option<Vec<Usage>> {
    let Ok(Reply::Services(services)) = machine.init.call(Request::ServiceList).await else { return None };
    let usage = |service: &init_api::Service| {
        let State::Running { pid, .. } = service.state else { return None };
        let process = machine.paths.at(format!("/proc/{pid}"));
        let limits = Limits::from_file(process.join("limits")).ok()?;
        let LimitValue::Value(limit) = limits.max_open_files.soft_limit else { return None };
        Some(Usage {
            what: format!("file descriptors of {}", service.name),
            // Since Linux 6.2, the size of this directory is the number of open descriptors.
            used: std::fs::metadata(process.join("fd")).ok()?.len().into(),
            limit: limit.into(),
            remedy: descriptor_remedy(&service.name),
        })
    };
    Some(services.iter().filter_map(usage).collect())
}

/// Returns the advice for a service that is running out of file descriptors. The limit cannot be set directly: PID 1
/// derives it from the load that the service is sized for.
fn descriptor_remedy(service: &str) -> String {
    match service {
        "kube-apiserver" => "add control planes, or give this one more memory".to_owned(),
        "gateway" => "raise machine.sizing.gateway.connections, or spread its clients over more machines".to_owned(),
        _ => format!("look for its clients with `cortenctl netstat`, or run `cortenctl services restart {service}`"),
    }
}

fn neighbours(paths: &Paths, family: Family) -> Option<Usage> {
    let read = |path: String| std::fs::read_to_string(paths.at(path)).ok();
    let statistics = read(format!("/proc/net/stat/{}", family.neighbour_file))?;
    let sysctl = format!("net.{}.neigh.default.gc_thresh3", family.name.to_lowercase());
    let limit = read(format!("/proc/sys/{}", sysctl.replace('.', "/")))?;
    Some(Usage {
        what: format!("{} neighbor table entries", family.name),
        // The first column below the header line is the number of entries, in hexadecimal.
        used: u128::from_str_radix(statistics.lines().nth(1)?.split_whitespace().next()?, 16).ok()?,
        limit: limit.trim().parse().ok()?,
        remedy: format!("raise {sysctl} in machine.sysctls"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_cidrs_are_counted_over_all_subnets_of_a_family() {
        let subnets = ["10.244.0.0/16", "fd00::/56", "10.8.0.0/22"].map(|subnet| subnet.parse().unwrap());
        // Each row has a flag that is set to 25, and the expected counts for IPv4 and IPv6. The unrelated flag `v`
        // leaves the default size /24, of which the IPv4 subnets hold 256 + 4. They hold twice as many /25 blocks. The
        // IPv6 subnet holds 256 blocks of the default size /64.
        for (flag, expected) in [("v", [260, 256]), ("node-cidr-mask-size-ipv4", [520, 256])] {
            let flags = ExtraArgs::from([(flag.to_owned(), vec!["25".to_owned()])]);
            assert_eq!(FAMILIES.map(|family| blocks(&subnets, family, node_mask_size(&flags, family))), expected);
        }
    }

    #[test]
    fn a_neighbour_table_warns_from_four_fifths() {
        let root = tempfile::tempdir().unwrap();
        let paths = Machine::new(root.path().to_owned()).paths;
        let write = |path: &str, text: &str| {
            std::fs::create_dir_all(paths.at(path).parent().unwrap()).unwrap();
            std::fs::write(paths.at(path), text).unwrap();
        };
        write("/proc/sys/net/ipv4/neigh/default/gc_thresh3", "100\n");
        // The entries are in hexadecimal: 0x4f is 79, and 0x50 is 80.
        for (entries, status, reason) in [
            ("0000004f", Status::Ok, "79 of 100 IPv4 neighbor table entries are used"),
            (
                "00000050",
                Status::Warning,
                "80 of 100 IPv4 neighbor table entries are used: raise net.ipv4.neigh.default.gc_thresh3 in \
                 machine.sysctls",
            ),
        ] {
            write("/proc/net/stat/arp_cache", &format!("entries  allocs\n{entries} 00000007\n"));
            let usage = neighbours(&paths, FAMILIES[0]).into_iter().collect();
            assert_eq!(evaluate(usage, Vec::new()), Some((status, reason.to_owned())));
        }
    }
}
