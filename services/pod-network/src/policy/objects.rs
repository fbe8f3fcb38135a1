//! The fields of NetworkPolicies, pods and Namespaces that enforcement needs, as the API sends them and as they are
//! kept.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use client::follow::{PartialMetadata, PartialObject};
use netlink::Protocol;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tracing::warn;

use super::blocks::{self, IpBlock, Range};
use super::selector::{Labels, Selector};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Object<Spec, Status = Ignored> {
    pub metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Debug, Default, Deserialize)]
pub struct Ignored {}

client::partial_metadata! {
    pub struct Metadata {
        pub labels: Labels,
    }
}

impl<Spec, Status> PartialObject for Object<Spec, Status>
where
    Self: DeserializeOwned + Send + 'static,
{
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

pub type NamespaceObject = Object<Ignored>;
pub type PodObject = Object<PodSpec, PodStatus>;
pub type PolicyObject = Object<PolicySpec>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    node_name: String,
    host_network: bool,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    ports: Vec<ContainerPort>,
    restart_policy: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    name: Box<str>,
    protocol: Option<Protocol>,
    container_port: u16,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct PodStatus {
    phase: String,
    #[serde(rename = "podIPs")]
    pod_ips: Vec<PodIp>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: String,
}

/// A pod that policies can select.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub uid: Box<str>,
    pub labels: Labels,
    /// Empty for a pod of this node, whose addresses the plugin reports sooner than the status does.
    pub addresses: Box<[IpAddr]>,
    ports: Box<[ContainerPort]>,
}

impl Pod {
    /// Returns `None` for a pod without addresses of its own: it shares its node's, or they may be another's by now.
    pub fn of(object: PodObject, own_node: &str) -> Option<Pod> {
        let Object { metadata, spec, status } = object;
        if spec.host_network || matches!(status.phase.as_str(), "Succeeded" | "Failed") {
            return None;
        }
        let reported = status.pod_ips.iter().filter_map(|entry| entry.ip.parse().ok());
        let addresses = reported.filter(|_| spec.node_name != own_node).collect();
        let sidecars = spec.init_containers.into_iter().filter(|container| container.restart_policy == "Always");
        let ports = spec.containers.into_iter().chain(sidecars).flat_map(|container| container.ports);
        let ports = ports.filter(|port| !port.name.is_empty()).collect();
        Some(Pod { uid: metadata.uid, labels: metadata.labels, addresses, ports })
    }

    /// Resolves a named port. Each number counts against the budgets of other namespaces, so only the first few are
    /// used.
    pub fn ports_named(&self, protocol: Protocol, name: &str) -> impl Iterator<Item = u16> {
        const MAX_PORTS: usize = 4;
        let named = self.ports.iter().filter(move |port| *port.name == *name);
        named
            .filter(move |port| port.protocol.unwrap_or(Protocol::Tcp) == protocol)
            .take(MAX_PORTS)
            .map(|port| port.container_port)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicySpec {
    pod_selector: Selector,
    policy_types: Vec<String>,
    ingress: Vec<RuleSpec>,
    egress: Vec<RuleSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RuleSpec {
    #[serde(rename = "from", alias = "to")]
    peers: Vec<PeerSpec>,
    ports: Vec<PortSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PeerSpec {
    pod_selector: Option<Selector>,
    namespace_selector: Option<Selector>,
    ip_block: Option<IpBlock>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PortSpec {
    protocol: Option<Protocol>,
    port: Value,
    end_port: Option<u16>,
}

/// The side of a connection on which a pod stands: the server's for ingress, the client's for egress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Ingress,
    Egress,
}

#[derive(Debug)]
pub struct Policy {
    pub uid: Box<str>,
    pub version: Box<str>,
    pub pods: Selector,
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

/// Allows connections with any of the peers on any of the ports. `None` stands for all of them.
#[derive(Debug)]
pub struct Rule {
    pub peers: Option<Peers>,
    pub ports: Option<Vec<(Protocol, Port)>>,
}

#[derive(Debug)]
pub struct Peers {
    pub pods: Vec<Pods>,
    /// Sorted, and without overlaps.
    pub ranges: Vec<Range>,
}

/// The pods that match a selector in some namespaces.
#[derive(Clone, Debug, Hash)]
pub struct Pods {
    pub scope: Scope,
    pub selector: Selector,
}

#[derive(Clone, Debug, Hash)]
pub enum Scope {
    Named(Box<str>),
    Selected(Selector),
}

#[derive(Debug)]
pub enum Port {
    Numbers(RangeInclusive<u16>),
    /// Resolved for each pod that a connection goes to.
    Named(Box<str>),
}

impl Policy {
    pub fn of(object: PolicyObject) -> Policy {
        let Object { metadata, spec, .. } = object;
        let rules = |kind: &str, rules: Vec<RuleSpec>| {
            let isolates = spec.policy_types.iter().any(|listed| listed == kind);
            isolates.then(|| rules.into_iter().map(|rule| Rule::of(rule, &metadata)).collect())
        };
        let ingress = rules("Ingress", spec.ingress);
        let egress = rules("Egress", spec.egress);
        Policy { uid: metadata.uid, version: metadata.resource_version, pods: spec.pod_selector, ingress, egress }
    }

    /// Returns `None` if the policy does not isolate its pods in this direction.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl Rule {
    /// A peer or port that is not understood allows nothing, as the API's documentation asks.
    fn of(spec: RuleSpec, policy: &Metadata) -> Rule {
        Rule {
            peers: (!spec.peers.is_empty()).then(|| Peers::of(spec.peers, policy)),
            ports: (!spec.ports.is_empty()).then(|| spec.ports.iter().filter_map(PortSpec::read).collect()),
        }
    }
}

impl Peers {
    fn of(specs: Vec<PeerSpec>, policy: &Metadata) -> Peers {
        let mut pods = Vec::new();
        let mut ranges = Vec::new();
        for PeerSpec { pod_selector, namespace_selector, ip_block } in specs {
            if let Some(block) = ip_block {
                let namespace = &policy.namespace;
                let name = &policy.name;
                match block.ranges() {
                    Ok(found) => ranges.extend(found),
                    Err(error) => warn!(%namespace, %name, cidr = block.cidr, %error, "an ipBlock allows nothing"),
                }
            } else if pod_selector.is_some() || namespace_selector.is_some() {
                let scope = namespace_selector.map_or_else(|| Scope::Named(policy.namespace.clone()), Scope::Selected);
                pods.push(Pods { scope, selector: pod_selector.unwrap_or_default() });
            }
        }
        Peers { pods, ranges: blocks::merge(ranges) }
    }
}

impl PortSpec {
    fn read(&self) -> Option<(Protocol, Port)> {
        let port = match &self.port {
            Value::Null => Port::Numbers(0..=u16::MAX),
            Value::String(name) => Port::Named(name.as_str().into()),
            number => {
                let first = u16::try_from(number.as_u64()?).ok()?;
                Port::Numbers(first..=self.end_port.unwrap_or(first).max(first))
            }
        };
        Some((self.protocol.unwrap_or(Protocol::Tcp), port))
    }
}

impl Scope {
    /// Returns whether a namespace belongs to the scope. One whose labels have not arrived matches no selector.
    pub fn contains(&self, name: &str, labels: Option<&Labels>) -> bool {
        match self {
            Scope::Named(own) => **own == *name,
            Scope::Selected(selector) => labels.is_some_and(|labels| selector.matches(labels)),
        }
    }
}
