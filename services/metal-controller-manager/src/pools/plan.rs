//! Address allocation. Pure and deterministic: a Service keeps its addresses while they are valid, and the other
//! Services are served oldest first, beginning with those that name an address.

use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::{meta, tree};
use load_balancer_class::{addresses, assigned_since, bgp_message, describe_bgp, is_assigned, is_managed};
use serde_json::Value;

use super::Pool;
use super::annotations::{self, ADDRESSES, AnnotationKind, POOL};
use super::sharing::{Allocations, SharingPolicy};

/// The maximum number of annotations that one Event names.
const MAX_REPORTED_ANNOTATIONS: usize = 8;
/// The maximum number of addresses that one Service can request. All its ports are recorded for each.
const MAX_REQUESTED_ADDRESSES: usize = 64;

/// The status change for one Service.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Assign(Vec<IpAddr>),
    /// The Service is no longer a load balancer of ours.
    Release,
    /// The request cannot be satisfied, for the given reason.
    Reject(String),
    /// The Service has annotations without effect, which the text describes.
    Warn(String),
}

/// Describes those addresses that are announced by BGP. If pools overlap, the first decides, so that all Services that
/// share an address agree.
pub fn routed(ips: &[IpAddr], pools: &[Pool]) -> String {
    let with_communities = |ip: &IpAddr| Some((*ip, pools.iter().find(|pool| pool.contains(*ip))?.bgp.as_deref()?));
    describe_bgp(ips.iter().filter_map(with_communities).collect())
}

/// The address requirements of a Service.
struct Request<'p> {
    /// Explicitly requested addresses, if any.
    requested: Vec<IpAddr>,
    pools: Vec<&'p Pool>,
    /// The entries of `spec.ipFamilies`, with true for IPv4.
    families: Vec<bool>,
    /// True for RequireDualStack. Otherwise families without a free address are skipped.
    requires_all_families: bool,
    sharing: SharingPolicy<'p>,
}

/// Plans all Services at once and returns those that need a write or an event.
pub fn plan(services: &[Arc<Value>], pools: &[Pool]) -> Vec<(Arc<Value>, Action)> {
    let mut services: Vec<&Arc<Value>> = services.iter().collect();
    // If Services can no longer share an address, it stays with the one that has had it longest, however old they are.
    services.sort_by_cached_key(|&service| {
        (!is_assigned(service), assigned_since(service), meta::creation_timestamp(service), meta::key(service))
    });
    let mut taken = Allocations::default();
    let mut actions = Vec::new();
    let mut active = Vec::new();
    for service in services {
        let current = addresses(service);
        if !is_managed(service) {
            // Ignore other classes, but release our addresses if the type has changed.
            if service["spec"]["type"] != "LoadBalancer" && is_assigned(service) {
                actions.push((Arc::clone(service), Action::Release));
            }
            continue;
        }
        let (request, ignored) = parse_request(service, pools);
        if !ignored.is_empty() {
            actions.push((Arc::clone(service), Action::Warn(ignored.join("; "))));
        }
        let kept = request.as_ref().map(|request| request.keep(&current, &taken)).unwrap_or_default();
        taken.add(&kept, SharingPolicy::of(service));
        if meta::deletion_timestamp(service).is_none() {
            active.push((service, request, current, kept));
        }
    }
    active.sort_by_key(|(_, request, ..)| request.as_ref().is_ok_and(|request| request.requested.is_empty()));
    for (service, request, current, kept) in active {
        let action = match request.and_then(|request| request.complete(&kept, &taken)) {
            Ok(ips) if ips == current && is_assigned(service) && bgp_message(service) == routed(&ips, pools) => {
                continue;
            }
            Ok(ips) => {
                taken.add(&ips, SharingPolicy::of(service));
                Action::Assign(ips)
            }
            Err(reason) => Action::Reject(reason),
        };
        actions.push((Arc::clone(service), action));
    }
    actions
}

/// Releases all addresses that this controller has assigned. Those from other controllers stay.
pub fn release_all(services: &[Arc<Value>]) -> Vec<(Arc<Value>, Action)> {
    let ours = services.iter().filter(|service| is_assigned(service));
    ours.map(|service| (Arc::clone(service), Action::Release)).collect()
}

/// Parses the request of a Service, and describes the annotations that are ignored.
fn parse_request<'p>(service: &'p Value, pools: &'p [Pool]) -> (Result<Request<'p>, String>, Vec<String>) {
    let mut ignored: Vec<String> = annotations::ignored(service).take(MAX_REPORTED_ANNOTATIONS).collect();
    let whole = request(service, pools, |_| true);
    // An annotation for another load balancer, left over in a manifest, must not take a Service off the network.
    if let Err(reason) = &whole
        && is_assigned(service)
        && let Ok(own) = request(service, pools, |name| [POOL, ADDRESSES].contains(&name))
    {
        ignored.push(reason.clone());
        return (Ok(own), ignored);
    }
    (whole, ignored)
}

fn request<'p>(service: &'p Value, pools: &'p [Pool], is_considered: fn(&str) -> bool) -> Result<Request<'p>, String> {
    let find = |kind| annotations::find(service, kind).filter(|(name, _)| is_considered(name));
    let named = find(AnnotationKind::Pool);
    let pools: Vec<&Pool> = pools.iter().filter(|pool| named.is_none_or(|(_, name)| pool.name == name)).collect();
    if pools.is_empty() {
        return Err(match named {
            Some((field, name)) => format!("there is no address pool {name:?} (annotation {field})"),
            None => {
                "no address pools are configured (cluster.loadBalancerPools of the machine configuration)".to_owned()
            }
        });
    }
    let (field, text) = find(AnnotationKind::Addresses)
        .unwrap_or(("spec.loadBalancerIP", tree::str_at(service, &["spec", "loadBalancerIP"])));
    let listed = tree::items(service, &["spec", "ipFamilies"]);
    let families: Vec<bool> = listed.iter().map(|family| family == "IPv4").collect();
    let families = if families.is_empty() { vec![true] } else { families };
    if annotations::elements(text).count() > MAX_REQUESTED_ADDRESSES {
        return Err(format!("{field}: a Service can have up to {MAX_REQUESTED_ADDRESSES} addresses"));
    }
    let mut requested: Vec<IpAddr> = Vec::new();
    for ip in annotations::elements(text) {
        let parsed: IpAddr = ip.parse().map_err(|_| format!("{field}: {ip:?} is not an IP address"))?;
        if !pools.iter().any(|pool| pool.contains(parsed)) {
            return Err(format!("{field}: {ip} is in none of the address pools it may be taken from"));
        }
        if !families.contains(&parsed.is_ipv4()) {
            return Err(format!("{field}: the family of {ip} is not in spec.ipFamilies"));
        }
        requested.push(parsed);
    }
    Ok(Request {
        requested,
        pools,
        families,
        requires_all_families: service["spec"]["ipFamilyPolicy"] == "RequireDualStack",
        sharing: SharingPolicy::of(service),
    })
}

impl<'p> Request<'p> {
    fn is_in_pools(&self, ip: IpAddr) -> bool {
        self.pools.iter().any(|pool| pool.contains(ip))
    }

    /// Selects the addresses of `current` that the Service may keep: those that it asks for, else one of each family.
    fn keep(&self, current: &[IpAddr], taken: &Allocations<'p>) -> Vec<IpAddr> {
        let is_usable = |ip: &IpAddr| taken.check(*ip, self.sharing).is_ok() && self.is_in_pools(*ip);
        let open = self.families.iter().filter(|v4| of_family(&self.requested, **v4).next().is_none());
        let chosen = open.filter_map(|v4| of_family(current, *v4).find(is_usable));
        self.requested.iter().copied().filter(|ip| current.contains(ip) && is_usable(ip)).chain(chosen).collect()
    }

    /// Adds to the kept addresses what is missing, and sorts them as `spec.ipFamilies`.
    fn complete(&self, kept: &[IpAddr], taken: &Allocations<'p>) -> Result<Vec<IpAddr>, String> {
        for ip in self.requested.iter().filter(|ip| !kept.contains(ip)) {
            taken.check(*ip, self.sharing).map_err(|conflict| format!("{ip} {conflict}"))?;
        }
        let mut chosen = Vec::new();
        for &v4 in &self.families {
            let mut ips: Vec<IpAddr> = of_family(&self.requested, v4).collect();
            if ips.is_empty() {
                let free = self.pools.iter().flat_map(|pool| pool.addresses(v4)).filter(|ip| taken.is_free(*ip));
                let shared = taken.shareable(self.sharing).filter(|ip| ip.is_ipv4() == v4 && self.is_in_pools(*ip));
                ips.extend(of_family(kept, v4).chain(shared).chain(free).next());
            }
            if ips.is_empty() && (self.requires_all_families || self.families.len() == 1) {
                return Err(format!("the address pools have no free {} address", if v4 { "IPv4" } else { "IPv6" }));
            }
            chosen.extend(ips);
        }
        if chosen.is_empty() { Err("the address pools have no free address".to_owned()) } else { Ok(chosen) }
    }
}

fn of_family(ips: &[IpAddr], v4: bool) -> impl Iterator<Item = IpAddr> {
    ips.iter().copied().filter(move |ip| ip.is_ipv4() == v4)
}
