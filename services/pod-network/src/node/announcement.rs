//! The annotation in which a node publishes how to reach its pods, and the choice of transport between two nodes.
//!
//! Both ends compute the transport from the same two announcements with a symmetric function, so they agree without
//! negotiation.

use std::net::IpAddr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::{Client, Patch, resource};
use daemon::backoff::Backoff;
use ipnet::IpNet;
use netlink::wireguard::Key;
use node_services::POD_NETWORK_ANNOTATION;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tracing::warn;

/// Also limits the rate of writes if another client keeps changing the annotation.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// The minimum encapsulation that a node requires for its pods' traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Encapsulation {
    /// Direct routes on a shared segment, VXLAN elsewhere.
    #[default]
    Auto,
    /// Direct routes on a shared segment; elsewhere the routers must know the pod CIDRs.
    None,
    /// VXLAN to every node.
    Vxlan,
    /// WireGuard to every node.
    Wireguard,
    /// Direct routes on a shared segment, WireGuard elsewhere.
    WireguardCrossSubnet,
}

/// The transport of pod traffic between two nodes. If their preferences differ, the greater variant applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Direct,
    Vxlan,
    Wireguard,
}

impl Encapsulation {
    pub fn preferred(self, shares_segment: bool) -> Transport {
        match (self, shares_segment) {
            (Encapsulation::None, _) | (Encapsulation::Auto | Encapsulation::WireguardCrossSubnet, true) => {
                Transport::Direct
            }
            (Encapsulation::Auto | Encapsulation::Vxlan, _) => Transport::Vxlan,
            (Encapsulation::Wireguard | Encapsulation::WireguardCrossSubnet, _) => Transport::Wireguard,
        }
    }
}

/// The value of the annotation. Pod CIDRs and addresses are not part of it: the API server guards those fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Announcement {
    pub encapsulation: Encapsulation,
    /// The networks that the node reaches without a router, one for each of its addresses.
    pub segments: Vec<IpNet>,
    /// Every node has one, since any other node may ask for WireGuard.
    #[serde(serialize_with = "write_key", deserialize_with = "read_key")]
    pub public_key: Key,
}

impl Announcement {
    /// Parses an annotation; `None` if it is malformed or has more than one segment per family.
    pub fn parse(text: &str) -> Option<Announcement> {
        serde_json::from_str::<Announcement>(text).ok().filter(|announcement| announcement.segments.len() <= 2)
    }
}

fn write_key<S: serde::Serializer>(key: &Key, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(key))
}

fn read_key<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
    let bytes = STANDARD.decode(String::deserialize(deserializer)?).ok();
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| serde::de::Error::custom("not 32 bytes in base64"))
}

/// One node of a pair.
#[derive(Clone, Copy, Debug)]
pub struct NodeSide<'a> {
    /// At most one of each of the cluster's families.
    pub addresses: &'a [IpAddr],
    pub announcement: Option<&'a Announcement>,
    /// False while the other end cannot know the announcement.
    pub is_published: bool,
}

/// Chooses the transport between two nodes of a cluster with this number of address families.
pub fn transport(ends: [NodeSide<'_>; 2], families: usize) -> Transport {
    let reaches = |from: NodeSide<'_>, to: NodeSide<'_>| {
        let is_near = |address| from.announcement.is_none_or(|a| a.segments.iter().any(|net| net.contains(address)));
        to.addresses.len() == families && to.addresses.iter().all(is_near)
    };
    let shares_segment = reaches(ends[0], ends[1]) && reaches(ends[1], ends[0]);
    let preferences = ends.iter().filter_map(|end| Some(end.announcement?.encapsulation.preferred(shares_segment)));
    match preferences.max() {
        // A node without an announcement may run a release that has only direct routes. WireGuard is never downgraded.
        Some(Transport::Vxlan) if !ends.iter().all(|end| end.is_published) => Transport::Direct,
        preferred => preferred.unwrap_or(Transport::Direct),
    }
}

/// Writes the announcement to the Node for as long as `missing` holds one. A slow API server thus delays no route.
pub async fn publish(client: Client, node: String, mut missing: watch::Receiver<Option<Announcement>>) {
    let mut retry = RETRY;
    while let Ok(text) = missing.wait_for(Option::is_some).await.map(|value| json!(*value).to_string()) {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {POD_NETWORK_ANNOTATION: text}}}));
        if let Err(error) = client.patch(resource::NODES, None, &node, None, &patch).await {
            warn!(%error, "failed to annotate the Node; no tunnel leads here until that succeeds");
        }
        tokio::time::sleep(retry.next_delay()).await;
        if missing.borrow().is_none() {
            retry.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `ENCAPSULATION ADDRESS/PREFIX…`; the encapsulation is `silent` for a node without an announcement.
    fn node(text: &str) -> (Vec<IpAddr>, Option<Announcement>) {
        let (encapsulation, addresses) = text.split_once(' ').unwrap();
        let addresses: Vec<IpNet> = addresses.split(' ').map(|address| address.parse().unwrap()).collect();
        let segments = addresses.iter().map(IpNet::trunc).collect();
        let encapsulation = serde_json::from_value(encapsulation.into()).ok();
        let announcement =
            encapsulation.map(|encapsulation| Announcement { encapsulation, segments, public_key: [1; 32] });
        (addresses.iter().map(IpNet::addr).collect(), announcement)
    }

    #[test]
    fn both_ends_choose_the_same_path() {
        use Transport::{Direct, Vxlan, Wireguard};
        for (one, other, families, expected) in [
            ("auto 10.0.0.1/24", "auto 10.0.0.2/24", 1, Direct),
            ("auto 10.0.0.1/24", "auto 10.0.1.2/24", 1, Vxlan),
            ("auto 10.0.0.1/16", "auto 10.0.1.2/24", 1, Vxlan),
            ("auto 10.0.0.1/32", "auto 10.0.0.2/32", 1, Vxlan),
            ("auto fd00::1/64", "auto fd00::2/64", 1, Direct),
            ("auto 10.0.0.1/24 fd00::1/64", "auto 10.0.0.2/24 fd00::2/64", 2, Direct),
            ("auto 10.0.0.1/24 fd00::1/64", "auto 10.0.0.2/24 fd01::2/64", 2, Vxlan),
            ("auto 10.0.0.1/24 fd00::1/64", "auto 10.0.0.2/24", 2, Vxlan),
            ("none 10.0.0.1/24", "none 10.0.1.2/24", 1, Direct),
            ("none 10.0.0.1/24", "auto 10.0.1.2/24", 1, Vxlan),
            ("none 10.0.0.1/24", "vxlan 10.0.0.2/24", 1, Vxlan),
            ("vxlan 10.0.0.1/24", "wireguard 10.0.0.2/24", 1, Wireguard),
            ("auto 10.0.0.1/24", "wireguard-cross-subnet 10.0.0.2/24", 1, Direct),
            ("vxlan 10.0.0.1/24", "wireguard-cross-subnet 10.0.0.2/24", 1, Vxlan),
            ("none 10.0.0.1/24", "wireguard-cross-subnet 10.0.1.2/24", 1, Wireguard),
            ("silent 10.0.0.1/24", "silent 10.0.1.2/24", 1, Direct),
            ("silent 10.0.0.1/24", "vxlan 10.0.0.2/24", 1, Direct),
            ("silent 10.0.0.1/24", "wireguard 10.0.0.2/24", 1, Wireguard),
            ("silent 10.0.0.1/24", "wireguard-cross-subnet 10.0.0.2/24", 1, Direct),
            ("silent 10.0.0.1/24", "wireguard-cross-subnet 10.0.1.2/24", 1, Wireguard),
        ] {
            let nodes = [node(one), node(other)];
            let [a, b] = nodes.each_ref().map(|(addresses, announcement)| NodeSide {
                addresses,
                announcement: announcement.as_ref(),
                is_published: announcement.is_some(),
            });
            assert_eq!([transport([a, b], families), transport([b, a], families)], [expected; 2], "{one} and {other}");
        }
    }

    #[test]
    fn only_well_formed_announcements_are_read() {
        let good = json!(node("wireguard-cross-subnet 10.0.0.1/24").1);
        assert_eq!(good["publicKey"], "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=");
        for (field, value, is_read) in [
            ("later", json!("addition"), true),
            ("publicKey", json!("AQEB"), false),
            ("encapsulation", json!("gre"), false),
            ("segments", json!(["10.0.0.0/8", "10.0.0.0/8", "10.0.0.0/8"]), false),
        ] {
            let mut changed = good.clone();
            changed[field] = value;
            assert_eq!(Announcement::parse(&changed.to_string()).is_some(), is_read, "{field}");
        }
    }
}
