//! Checks the cluster's pod and Service subnets against the network of the site, and chooses free ones.
//!
//! A node sends traffic for these subnets to pods and Services, so it cannot reach anything else that has an address in
//! them. A [`SiteNetwork`] is something outside the cluster that a machine needs to reach: one of its own subnets, the
//! destination of a route, or a server. It is either in the configuration, or [`Observed`] on the machine.

mod site;
#[cfg(test)]
mod tests;

use std::fmt;

use ipnet::IpNet;
use serde_json::{Map, Value, json};

use crate::config::{Cluster, Config};
use crate::read::{PODS, SERVICES};
use site::Kind;
pub use site::{Observed, SiteNetwork, site_networks};

/// Replacements for the IPv4 defaults are taken from these networks, in this order. A site that uses the defaults
/// probably uses more of 10.0.0.0/8, and Docker takes its networks from the lower half of 172.16.0.0/12.
const IPV4_POOLS: [&str; 4] = ["172.24.0.0/13", "10.192.0.0/10", "100.64.0.0/10", "198.18.0.0/15"];
/// Unique local addresses, for a site without IPv4 that also uses the preferred IPv6 subnets.
const IPV6_POOL: &str = "fdc0:7e00::/40";

/// One of the cluster's two lists of subnets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubnetList {
    Pods,
    Services,
}

impl SubnetList {
    pub const ALL: [Self; 2] = [Self::Pods, Self::Services];

    /// Returns the name of the field in `cluster.network`.
    #[must_use]
    pub fn field(self) -> &'static str {
        match self {
            Self::Pods => "podSubnets",
            Self::Services => "serviceSubnets",
        }
    }

    #[must_use]
    pub fn of(self, cluster: &Cluster) -> &[IpNet] {
        match self {
            Self::Pods => &cluster.pod_subnets,
            Self::Services => &cluster.service_subnets,
        }
    }

    /// Reads the first subnet from a configuration that is not validated, since it may be from another release.
    #[must_use]
    pub fn first_in(self, tree: &Value) -> Option<IpNet> {
        let default = if self == Self::Pods { PODS } else { SERVICES };
        tree["cluster"]["network"][self.field()][0].as_str().unwrap_or(default).parse().ok()
    }

    /// Lists the subnets that may replace the default, the preferred one first.
    fn candidates(self, is_ipv6: bool) -> Vec<IpNet> {
        // Each candidate is at the start of its own block, so that one network of the site rules out few candidates.
        let (pools, block_length, length) = match (is_ipv6, self) {
            (false, _) => (IPV4_POOLS.as_slice(), 16, 16),
            (true, Self::Pods) => (["fd00:10:244::/48", IPV6_POOL].as_slice(), 48, 56),
            (true, Self::Services) => (["fd00:10:96::/48", IPV6_POOL].as_slice(), 48, 112),
        };
        let blocks = pools.iter().filter_map(|pool| pool.parse::<IpNet>().ok()?.subnets(block_length).ok()).flatten();
        blocks.filter_map(|block| IpNet::new(block.addr(), length).ok()).collect()
    }
}

impl fmt::Display for SubnetList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster.network.{}", self.field())
    }
}

/// A subnet of the cluster that hides a part of the site's network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlap {
    pub list: SubnetList,
    pub subnet: IpNet,
    pub site: SiteNetwork,
}

impl Overlap {
    /// Returns true if the subnet contains an address of the machine itself, in which case its node cannot work.
    #[must_use]
    pub fn covers_the_machine(&self) -> bool {
        self.site.kind == Kind::Subnet && self.subnet.contains(&self.site.network.addr())
    }

    /// Returns true if the address may be the cluster IP of a Service. In a running cluster, that is no mistake.
    #[must_use]
    pub fn may_be_a_service(&self) -> bool {
        self.list == SubnetList::Services && self.site.kind == Kind::Destination
    }
}

impl fmt::Display for Overlap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} overlaps {}", self.list, self.subnet, self.site)
    }
}

/// Lists the overlaps between the cluster's subnets and everything that a machine with this configuration must reach.
#[must_use]
pub fn overlaps(config: &Config, observed: &Observed) -> Vec<Overlap> {
    // If the built-in pod network does not route between the nodes, the administrator's routes may do that.
    let has_own_pod_routes = config.cluster.cni.as_ref().is_none_or(|cni| cni.encapsulation.as_deref() == Some("none"));
    let site = site_networks(config, &observed.kept_by(config));
    let mut found = Vec::new();
    for list in SubnetList::ALL {
        let is_pod_route = |it: &SiteNetwork| has_own_pod_routes && list == SubnetList::Pods && it.kind == Kind::Route;
        for &subnet in list.of(&config.cluster) {
            let hidden = site.iter().filter(|it| it.is_hidden_by(subnet) && !is_pod_route(it));
            found.extend(hidden.map(|it| Overlap { list, subnet, site: it.clone() }));
        }
    }
    found
}

fn intersect(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// A subnet that replaces a default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub list: SubnetList,
    pub subnet: IpNet,
    reason: String,
}

impl Choice {
    /// Returns the merge patch that puts the choices into a configuration.
    #[must_use]
    pub fn patch(choices: &[Self]) -> String {
        let field = |choice: &Self| (choice.list.field().to_owned(), json!([choice.subnet.to_string()]));
        json!({"cluster": {"network": choices.iter().map(field).collect::<Map<_, _>>()}}).to_string()
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let users = if self.list == SubnetList::Pods { "pods" } else { "Services" };
        write!(f, "use {} for {users}, because {}", self.subnet, self.reason)
    }
}

/// The site uses all networks from which a subnet could be chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoFreeSubnet(SubnetList);

impl fmt::Display for NoFreeSubnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: your network already uses the default subnet and all the usual alternatives; set this field to a free \
             subnet",
            self.0
        )
    }
}

impl std::error::Error for NoFreeSubnet {}

/// Chooses subnets for a new cluster. `unset` names the lists that the user has left at their defaults, and `site` has
/// the networks of all machines. A default that is free is kept, so the result is usually empty. If `is_ipv6_only` and
/// both lists are unset, the cluster gets IPv6 subnets. The same arguments always give the same result.
///
/// # Errors
/// A default is in use at the site, and so are all candidates.
pub fn choose(
    cluster: &Cluster,
    unset: &[SubnetList],
    site: &[SiteNetwork],
    is_ipv6_only: bool,
) -> Result<Vec<Choice>, NoFreeSubnet> {
    // Both lists must have the same families.
    let is_ipv6 = is_ipv6_only && SubnetList::ALL.iter().all(|list| unset.contains(list));
    let mut taken = [cluster.pod_subnets.as_slice(), &cluster.service_subnets].concat();
    let mut choices = Vec::new();
    for &list in unset {
        let is_hidden = |it: &&SiteNetwork| list.of(cluster).iter().any(|default| it.is_hidden_by(*default));
        let reason = match site.iter().find(is_hidden) {
            _ if is_ipv6 => "the machines have no IPv4 address".to_owned(),
            Some(hidden) => format!("the default subnet would hide {hidden}"),
            None => continue,
        };
        let mut free = list.candidates(is_ipv6);
        free.retain(|&subnet| {
            !site.iter().any(|it| it.is_hidden_by(subnet)) && !taken.iter().any(|other| intersect(subnet, *other))
        });
        // A summary route is no conflict, but it suggests that the site uses parts of its destination.
        let unrouted = free.iter().find(|&&subnet| !site.iter().any(|it| intersect(subnet, it.network)));
        let subnet = *unrouted.or(free.first()).ok_or(NoFreeSubnet(list))?;
        taken.push(subnet);
        choices.push(Choice { list, subnet, reason });
    }
    Ok(choices)
}
