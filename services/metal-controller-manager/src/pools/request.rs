//! Reads from a Service's spec and annotations which load balancer addresses it needs, and chooses addresses that
//! satisfy this request. The choice changes no state; the allocator records it.

use std::net::IpAddr;

use load_balancer_class::{Family, Service};

use super::annotations::{self, ADDRESSES, Annotation, AnnotationKind, POOL};
use super::range::Pool;
use super::sharing::Conflict;
use super::usage::Usage;

/// The maximum number of ignored annotations that one Event names.
const MAX_REPORTED_ANNOTATIONS: usize = 8;
/// The maximum number of addresses that one Service can request. The limit bounds memory, because the allocator
/// records all ports of a Service for each of its addresses.
const MAX_REQUESTED_ADDRESSES: usize = 64;

/// The reason why a Service gets no address. The user reads it in an Event.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Rejection {
    #[error("there is no address pool {name:?} (annotation {annotation})")]
    UnknownPool { annotation: &'static str, name: String },
    #[error("no address pools are configured (cluster.loadBalancerPools of the machine configuration)")]
    NoPools,
    #[error("{field}: a Service can have up to {max} addresses", max = MAX_REQUESTED_ADDRESSES)]
    TooManyAddresses { field: &'static str },
    #[error("{field}: {text:?} is not an IP address")]
    InvalidAddress { field: &'static str, text: String },
    #[error("{field}: {text} is in none of the address pools that this Service may use")]
    OutsidePools { field: &'static str, text: String },
    #[error("{field}: the family of {text} is not in spec.ipFamilies")]
    WrongFamily { field: &'static str, text: String },
    #[error("{ip} {conflict}")]
    InUse { ip: IpAddr, conflict: Conflict },
    #[error("the address pools have no free {0} address")]
    FamilyExhausted(Family),
    #[error("the address pools have no free address")]
    AllFamiliesExhausted,
}

/// The address requirements of a Service.
pub struct Request<'p> {
    /// The addresses that the Service requests explicitly, in an annotation or in `spec.loadBalancerIP`.
    pub named: Vec<IpAddr>,
    /// The pools from which the Service may get addresses.
    pub pools: Vec<&'p Pool>,
    /// The entries of `spec.ipFamilies`, in order.
    pub families: Vec<Family>,
    /// Decides what happens if one of `families` has no free address. If true, the Service is rejected. If false, the
    /// Service gets addresses of the remaining family only.
    requires_all_families: bool,
}

/// Parses the request of a Service. Also returns a description of each annotation that is ignored.
pub fn parse<'p>(service: &Service, pools: &'p [Pool]) -> (Result<Request<'p>, Rejection>, Vec<String>) {
    let mut ignored: Vec<String> = annotations::ignored(service).take(MAX_REPORTED_ANNOTATIONS).collect();
    let pool = annotations::find(service, AnnotationKind::Pool);
    let addresses = annotations::find(service, AnnotationKind::Addresses);
    let request = Request::new(service, pools, pool, addresses);
    // Annotations of other load balancers are honoured too, but one that is left over in a manifest must not take a
    // Service off the network. If the request of a Service that already has addresses is rejected, it is therefore
    // parsed again with only Corten's own annotations.
    if let Err(rejection) = &request
        && service.is_assigned()
    {
        let own_pool = pool.filter(|annotation| annotation.name == POOL);
        let own_addresses = addresses.filter(|annotation| annotation.name == ADDRESSES);
        if let Ok(fallback) = Request::new(service, pools, own_pool, own_addresses) {
            ignored.push(rejection.to_string());
            return (Ok(fallback), ignored);
        }
    }
    (request, ignored)
}

impl<'p> Request<'p> {
    fn new(
        service: &Service,
        all_pools: &'p [Pool],
        pool_annotation: Option<Annotation<'_>>,
        addresses_annotation: Option<Annotation<'_>>,
    ) -> Result<Self, Rejection> {
        let mut pools: Vec<&Pool> = all_pools.iter().collect();
        if let Some(annotation) = pool_annotation {
            pools.retain(|pool| pool.name == annotation.value);
            if pools.is_empty() {
                return Err(Rejection::UnknownPool { annotation: annotation.name, name: annotation.value.to_owned() });
            }
        } else if pools.is_empty() {
            return Err(Rejection::NoPools);
        }
        let mut families: Vec<Family> =
            service.spec.ip_families.iter().filter_map(|name| Family::from_name(name)).collect();
        if families.is_empty() {
            families.push(Family::IPv4);
        }
        let requires_all_families = families.len() == 1 || service.spec.ip_family_policy == "RequireDualStack";
        let mut request = Request { named: Vec::new(), pools, families, requires_all_families };

        let (field, list) = match addresses_annotation {
            Some(annotation) => (annotation.name, annotation.value),
            None => ("spec.loadBalancerIP", service.spec.load_balancer_ip.as_str()),
        };
        if annotations::elements(list).count() > MAX_REQUESTED_ADDRESSES {
            return Err(Rejection::TooManyAddresses { field });
        }
        for text in annotations::elements(list).map(str::to_owned) {
            let Ok(ip) = text.parse() else { return Err(Rejection::InvalidAddress { field, text }) };
            if !request.is_in_pools(ip) {
                return Err(Rejection::OutsidePools { field, text });
            }
            if !request.families.contains(&Family::of(ip)) {
                return Err(Rejection::WrongFamily { field, text });
            }
            request.named.push(ip);
        }
        Ok(request)
    }

    /// Returns the `current` addresses of a Service that still satisfy its request. Conflicts with other Services are
    /// not checked. In a family for which the Service names addresses, only the named addresses qualify. In a family
    /// without named addresses, the first current address that is in `pools` qualifies.
    pub fn wanted(&self, current: &[IpAddr]) -> Vec<IpAddr> {
        let mut wanted = Vec::new();
        for &family in &self.families {
            let named = self.named_in(family);
            if !named.is_empty() {
                wanted.extend(named.iter().filter(|ip| current.contains(ip)));
            } else if let Some(&ip) = current.iter().find(|&&ip| Family::of(ip) == family && self.is_in_pools(ip)) {
                wanted.push(ip);
            }
        }
        wanted
    }

    /// Chooses all addresses of the Service, in the order of `spec.ipFamilies`.
    pub fn choose(&self, service: &Service, usage: &Usage) -> Result<Vec<IpAddr>, Rejection> {
        for &ip in &self.named {
            usage.check(ip, service).map_err(|conflict| Rejection::InUse { ip, conflict })?;
        }
        let mut chosen = Vec::new();
        for &family in &self.families {
            let named = self.named_in(family);
            if !named.is_empty() {
                chosen.extend(named);
            } else if let Some(ip) = self.choose_any(family, service, usage) {
                chosen.push(ip);
            } else if self.requires_all_families {
                return Err(Rejection::FamilyExhausted(family));
            }
        }
        if chosen.is_empty() { Err(Rejection::AllFamiliesExhausted) } else { Ok(chosen) }
    }

    /// Prefers an address that the Service already has, then one that it can share, and then the first free one.
    fn choose_any(&self, family: Family, service: &Service, usage: &Usage) -> Option<IpAddr> {
        for ip in service.addresses().into_iter().chain(usage.with_sharing_key_of(service)) {
            if Family::of(ip) == family && self.is_in_pools(ip) && usage.check(ip, service).is_ok() {
                return Some(ip);
            }
        }
        self.pools.iter().find_map(|pool| usage.first_free(pool, family))
    }

    fn named_in(&self, family: Family) -> Vec<IpAddr> {
        self.named.iter().copied().filter(|&ip| Family::of(ip) == family).collect()
    }

    fn is_in_pools(&self, ip: IpAddr) -> bool {
        self.pools.iter().any(|pool| pool.contains(ip))
    }
}
