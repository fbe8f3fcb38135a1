//! The two tunnel interfaces, each of which exists only while a peer needs it.
//!
//! Both have the first address of the node's pod CIDRs. VXLAN's hardware addresses follow from the pod CIDRs too, so
//! nothing is learned or flooded, and no node can claim another's.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use daemon::Outcome;
use ipnet::IpNet;
use netlink::frames::Mac;
use netlink::wireguard::{self, Key, Update};
use netlink::{Handle, Link, Vxlan};

use super::announcement::Transport;
use super::plan::{NextHop, Plan};
use super::underlay::KernelState;
use crate::family::{self, Family};

pub const VXLAN: &str = "corten-vxlan";
pub const WIREGUARD: &str = "corten-wg";
/// IANA's port (RFC 7348), for which network cards have offloads.
pub const VXLAN_PORT: u16 = 4789;
const VXLAN_ID: u32 = 4098;
/// Not the usual 51820, which is left to VPN servers in pods.
const WIREGUARD_PORT: u16 = 51873;
/// Keeps firewall state alive. It also makes the side that applies a new key last start the handshake at once, instead
/// of waiting five seconds for the other side's retry.
const KEEPALIVE_SECONDS: u16 = 25;

/// Returns a node's own address in its pod CIDR, which no pod gets.
pub fn address(subnet: IpNet) -> IpAddr {
    Family::of(subnet.addr()).address(family::number(subnet.network()).saturating_add(1))
}

/// Derives a locally administered hardware address from the length and the last bits of a node's first pod CIDR.
fn vtep_mac(subnets: &[IpNet]) -> Mac {
    let subnet = subnets.first().copied().unwrap_or_default();
    let host_bits = subnet.max_prefix_len() - subnet.prefix_len();
    let [.., a, b, c, d] = family::number(subnet.network()).unbounded_shr(host_bits.into()).to_be_bytes();
    [0x0e, subnet.prefix_len(), a, b, c, d]
}

/// Returns the next hop through VXLAN for one of a node's `subnets`. It only names a neighbour entry.
pub fn gateway(subnet: IpNet, subnets: &[IpNet]) -> IpAddr {
    let [a, b, c, d, e, f] = vtep_mac(subnets);
    match subnet {
        IpNet::V4(_) => address(subnet),
        // The kernel refuses a global gateway while an older route leads to it through another link.
        IpNet::V6(_) => Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f]).into(),
    }
}

/// Caches the configured peers, which are costly to read back. Each cache is valid for the interface with its index.
#[derive(Default)]
pub struct Tunnels {
    vxlan: Option<(u32, HashSet<(Mac, IpAddr)>)>,
    wireguard: Option<(u32, Key, WireguardPeers)>,
}

type WireguardPeers = HashMap<Key, wireguard::Peer>;

impl Tunnels {
    /// Deletes the interfaces that no peer needs, or that were made for another address or pod CIDR.
    pub async fn remove_stale(handle: &Handle, plan: &Plan, kernel: &KernelState) -> Outcome {
        let fits = |link: &Link| link.local == plan.endpoint && link.address == vtep_mac(&plan.subnets);
        let vxlan = kernel.named(VXLAN).filter(|link| !(plan.uses(Transport::Vxlan) && fits(link)));
        for link in [vxlan, kernel.named(WIREGUARD).filter(|_| !plan.uses(Transport::Wireguard))].into_iter().flatten()
        {
            handle.delete_link(link.index).await?;
        }
        Ok(())
    }

    /// Sets up VXLAN, if the plan uses it. A peer that the kernel refuses does not stop the others.
    pub async fn sync_vxlan(&mut self, handle: &Handle, plan: &Plan) -> Outcome {
        let known = self.vxlan.take();
        let Some(local) = plan.endpoint.filter(|_| plan.uses(Transport::Vxlan)) else { return Ok(()) };
        let settings = Vxlan { id: VXLAN_ID, port: VXLAN_PORT, local, hardware: vtep_mac(&plan.subnets) };
        handle.add_vxlan(VXLAN, settings).await?;
        let index = bring_up(handle, VXLAN, plan.vxlan_mtu, &plan.subnets).await?;
        let known = known.filter(|(link, _)| *link == index).map(|(_, known)| known).unwrap_or_default();
        // Every forwarding entry has a neighbour entry, so listing these finds all stale peers.
        let mut leftovers: HashMap<IpAddr, Vec<u8>> = handle.permanent_neighbours(index).await?.into_iter().collect();
        let mut set = HashSet::new();
        let mut wanted = HashSet::new();
        let mut outcome = Ok(());
        for peer in &plan.peers {
            let NextHop::Vxlan { endpoint } = peer.next_hop else { continue };
            let mac = vtep_mac(&peer.subnets);
            wanted.insert(mac.to_vec());
            for hop in peer.subnets.iter().map(|subnet| gateway(*subnet, &peer.subnets)) {
                if leftovers.remove(&hop).is_none_or(|present| present != mac) {
                    outcome = outcome.and(handle.set_permanent_neighbour(index, hop, &mac).await);
                }
            }
            let is_known = known.contains(&(mac, endpoint));
            let sent = if is_known { Ok(()) } else { handle.set_vxlan_peer(index, &mac, endpoint).await };
            set.extend(sent.is_ok().then_some((mac, endpoint)));
            outcome = outcome.and(sent);
        }
        for (hop, mac) in leftovers {
            if !wanted.contains(&mac) {
                outcome = outcome.and(handle.delete_vxlan_peer(index, &mac).await);
            }
            outcome = outcome.and(handle.delete_neighbour(index, hop).await);
        }
        self.vxlan = Some((index, set));
        Ok(outcome?)
    }

    /// Sets up WireGuard, if the plan uses it. After a failure, a restart or a change of the key it starts afresh.
    pub async fn sync_wireguard(&mut self, handle: &Handle, plan: &Plan, private_key: &Key) -> Outcome {
        let known = self.wireguard.take();
        let peers = wireguard_peers(plan);
        if peers.is_empty() {
            return Ok(());
        }
        handle.add_wireguard(WIREGUARD).await?;
        let index = bring_up(handle, WIREGUARD, plan.wireguard_mtu, &plan.subnets).await?;
        let known = known.filter(|(link, key, _)| (*link, key) == (index, private_key)).map(|(.., peers)| peers);
        update(known.as_ref(), &peers, private_key).apply(index).await?;
        self.wireguard = Some((index, *private_key, peers));
        Ok(())
    }
}

/// Lists the peers. Each may use only its own pod CIDRs, which it cannot choose.
fn wireguard_peers(plan: &Plan) -> WireguardPeers {
    let peers = plan.peers.iter().filter_map(|peer| {
        let NextHop::Wireguard { endpoint, public_key } = peer.next_hop else { return None };
        let endpoint = SocketAddr::new(endpoint, WIREGUARD_PORT);
        let allowed_ips = peer.subnets.clone();
        Some((public_key, wireguard::Peer { public_key, endpoint, allowed_ips, keepalive_seconds: KEEPALIVE_SECONDS }))
    });
    peers.collect()
}

/// Computes the changes that leave the sessions with all other peers alone.
fn update<'a>(known: Option<&'a WireguardPeers>, wanted: &'a WireguardPeers, private_key: &'a Key) -> Update<'a> {
    Update {
        reset: known.is_none().then_some((private_key, WIREGUARD_PORT)),
        set: wanted.values().filter(|peer| known.and_then(|known| known.get(&peer.public_key)) != Some(peer)).collect(),
        remove: known.into_iter().flat_map(HashMap::keys).filter(|key| !wanted.contains_key(*key)).collect(),
    }
}

/// Gives an interface its MTU and addresses, and returns its index. It changes only what differs, since every change
/// is reported back and starts another reconciliation.
async fn bring_up(handle: &Handle, name: &str, mtu: u32, subnets: &[IpNet]) -> Result<u32, daemon::Failure> {
    let link = handle.link_by_name(name).await?.ok_or_else(|| format!("interface {name} has vanished"))?;
    if link.mtu != mtu {
        handle.set_mtu(link.index, mtu).await?;
    }
    if !link.up {
        handle.set_up(link.index).await?;
    }
    let wanted: Vec<IpNet> = subnets.iter().map(|subnet| address(*subnet).into()).collect();
    let present = handle.addresses(link.index).await?;
    for missing in wanted.iter().filter(|address| !present.contains(address)) {
        handle.add_unique_address(link.index, *missing).await?;
    }
    let is_single = |address: &&IpNet| address.prefix_len() == address.max_prefix_len();
    for old in present.iter().filter(is_single).filter(|address| !wanted.contains(address)) {
        handle.delete_address(link.index, *old).await?;
    }
    Ok(link.index)
}

#[cfg(test)]
mod tests {
    use super::super::announcement::Encapsulation;
    use super::super::plan::tests::{DUAL, MIXED, networks, planned};
    use super::*;

    #[test]
    fn hardware_addresses_follow_from_the_first_pod_cidr() {
        for (subnets, expected) in [
            ("10.244.2.0/24 fd00::/64", [0x0e, 24, 0, 10, 244, 2]),
            ("10.244.2.0/25", [0x0e, 25, 0, 21, 232, 4]),
            ("fd00:10:244:3::/64", [0x0e, 64, 2, 0x44, 0, 3]),
            ("fd00::3:0/112", [0x0e, 112, 0, 0, 0, 3]),
        ] {
            assert_eq!(vtep_mac(&networks(subnets)), expected, "{subnets}");
        }
    }

    #[test]
    fn a_rotation_touches_only_its_peer() {
        let mut rows = MIXED;
        rows[0].3 = Encapsulation::Wireguard;
        let before = wireguard_peers(&planned(DUAL, &rows, 1500, None));
        rows[2].4 = 9;
        let after = wireguard_peers(&planned(DUAL, &rows, 1500, None));
        let first = update(None, &before, &[0; 32]);
        assert!(first.reset.is_some() && first.set.len() == 3 && first.remove.is_empty());
        let rotation = update(Some(&before), &after, &[0; 32]);
        assert!(rotation.reset.is_none() && rotation.set == [&after[&[9; 32]]] && rotation.remove == [&[3; 32]]);
        assert_eq!(rotation.set[0].allowed_ips, networks(MIXED[2].1));
    }
}
