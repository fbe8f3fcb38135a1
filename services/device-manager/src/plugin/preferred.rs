//! Chooses the units that serve one container best. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use device_api::{Device, Owner};

use crate::view::{Unit, View};

/// Returns up to `size` units: those `required`, and then the closest of those `available`.
pub fn choose(view: &View, available: &[String], required: &[String], size: usize) -> Vec<String> {
    // The kubelet may not have heard yet of a claim that has taken one.
    let is_usable = |unit: &Unit<'_>| {
        let is_own =
            unit.allocation.is_some_and(|allocation| allocation.owner == Owner::Kubelet) && !unit.entry.is_draining;
        unit.device().problem.is_none() && (is_own || view.is_free(*unit))
    };
    let offered = available.iter().filter(|name| !required.contains(name));
    let candidates = offered.filter_map(|name| view.unit(name)).filter(is_usable).collect();
    let missing = size.saturating_sub(required.len());
    let anchors: Vec<Unit<'_>> = required.iter().filter_map(|name| view.unit(name)).collect();
    let mut group = closest(least_shared(candidates, missing), &anchors, missing);
    // The scheduler takes devices from the front, so the two allocators rarely want the same one.
    group.sort_by_cached_key(|(round, unit)| {
        (*round, Reverse((bandwidth(unit.device()), topology_path(unit.device()), unit.name)))
    });
    let mut chosen: Vec<String> = group.iter().take(missing).map(|(_, unit)| unit.name.to_owned()).collect();
    chosen.extend_from_slice(required);
    chosen.sort();
    chosen
}

/// The number of other users that a unit's device would have, and the unit.
type Candidate<'a> = (usize, Unit<'a>);

/// Keeps the replicas that would share their device with the fewest others, but at least `count`.
fn least_shared(units: Vec<Unit<'_>>, count: usize) -> Vec<Candidate<'_>> {
    let mut free: BTreeMap<&str, usize> = BTreeMap::new();
    let mut candidates = Vec::new();
    for unit in units {
        let earlier = free.entry(&unit.device().name).or_default();
        *earlier += 1;
        candidates.push((usize::from(unit.class.replicas).saturating_sub(*earlier), unit));
    }
    candidates.sort_by_key(|(others, _)| *others);
    if let Some((most, _)) = candidates.get(count.saturating_sub(1)).copied() {
        candidates.retain(|(others, _)| *others <= most);
    }
    candidates
}

/// Returns the candidates in the deepest branch of the topology that has the anchors and `count` more. Among equals it
/// takes the one with the fastest links, and then the smallest, which leaves large branches whole for large requests.
fn closest<'a>(candidates: Vec<Candidate<'a>>, anchors: &[Unit<'_>], count: usize) -> Vec<Candidate<'a>> {
    let mut branches: BTreeMap<Vec<String>, Vec<Candidate<'a>>> = BTreeMap::new();
    for candidate in &candidates {
        let topology_path = topology_path(candidate.1.device());
        for depth in 0..=topology_path.len() {
            branches.entry(topology_path[..depth].to_vec()).or_default().push(*candidate);
        }
    }
    let anchors: Vec<Vec<String>> = anchors.iter().map(|unit| topology_path(unit.device())).collect();
    branches.retain(|branch, members| {
        members.len() >= count && anchors.iter().all(|topology_path| topology_path.starts_with(branch))
    });
    // Only the fastest `count` of a branch would be taken, so slower members do not count against it.
    let slowest = |members: &[Candidate<'_>]| {
        let mut links: Vec<u32> = members.iter().map(|(_, unit)| bandwidth(unit.device())).collect();
        links.sort_unstable();
        links.into_iter().rev().take(count).min()
    };
    let best = branches.into_iter().max_by_key(|(branch, members)| {
        // Locality does not matter for a single device, so all levels below the root compete on speed and size.
        let depth = if count + anchors.len() > 1 { branch.len() } else { usize::from(!branch.is_empty()) };
        (depth, slowest(members), Reverse(members.len()))
    });
    best.map_or(candidates, |(_, members)| members)
}

/// Returns the path to a device: NUMA node, root complex, bridges, and the device that it is a part of.
fn topology_path(device: &Device) -> Vec<String> {
    let numa = device.numa_node.map(|node| node.to_string()).unwrap_or_default();
    // The last bridge is the port of the slot, which only parts of the same device share.
    let shared = device.bridges.len().saturating_sub(1).max(1);
    [numa].into_iter().chain(device.bridges.iter().take(shared).cloned()).chain(device.parent.clone()).collect()
}

fn bandwidth(device: &Device) -> u32 {
    device.link.map_or(0, |link| link.megatransfers * u32::from(link.lanes))
}

#[cfg(test)]
mod tests {
    use device_api::{Class, PcieLink, Settings};

    use super::*;
    use crate::testing::{claim, class, gpu, settings, view_of};

    fn names(prefix: &str, numbers: &str) -> Vec<String> {
        numbers.split_whitespace().map(|number| format!("{prefix}{number}")).collect()
    }

    /// Returns eight GPUs: four on each NUMA node, two behind each switch.
    fn server() -> Vec<Device> {
        let topology_path = |bus: u8| {
            let bridges = vec![format!("root-{}", bus / 4), format!("switch-{}", bus / 2), format!("port-{bus}")];
            Device { numa_node: Some(u16::from(bus / 4)), bridges, ..gpu(bus) }
        };
        (0..8).map(topology_path).collect()
    }

    #[test]
    fn units_are_as_close_as_possible() {
        let view = view_of(&Settings::default(), &server(), &[]);
        for (story, available, required, size, expected) in [
            ("one switch", "0 1 2 4 6", "", 2, "0 1"),
            ("one NUMA node", "0 2 4", "", 2, "0 2"),
            ("the node that just fits", "0 1 2 4 5 6 7", "", 3, "0 1 2"),
            ("a broken pair first", "0 1 2 4 5", "", 1, "2"),
            ("beside an init container's", "0 1 2 3 4 5", "3", 2, "2 3"),
            ("across nodes", "0 4", "", 2, "0 4"),
            ("from the back", "0 1 2 3 4 5 6 7", "", 1, "7"),
        ] {
            let chosen = choose(&view, &names("gpu-", available), &names("gpu-", required), size);
            assert_eq!(chosen, names("gpu-", expected), "{story}");
        }
    }

    #[test]
    fn slow_links_and_claimed_units_are_avoided() {
        let linked = |bus, lanes| Device { link: Some(PcieLink { megatransfers: 16_000, lanes }), ..gpu(bus) };
        let devices = [linked(1, 16), linked(2, 4), linked(3, 16)];
        let view = view_of(&Settings::default(), &devices, &[("gpu-3", claim("a"))]);
        assert_eq!(choose(&view, &names("gpu-", "1 2 3"), &[], 1), ["gpu-1"]);
    }

    #[test]
    fn a_slow_neighbour_does_not_count_against_a_fast_unit() {
        let mut devices = server();
        for (bus, lanes) in [(0, 16), (1, 4), (4, 8)] {
            devices[bus].link = Some(PcieLink { megatransfers: 16_000, lanes });
        }
        let view = view_of(&Settings::default(), &devices, &[]);
        assert_eq!(choose(&view, &names("gpu-", "0 1 4"), &[], 1), ["gpu-0"]);
    }

    #[test]
    fn replicas_spread_over_devices() {
        let view = view_of(&settings(vec![Class { replicas: 3, ..class("a", "true") }]), &[gpu(1), gpu(2)], &[]);
        let devices = |available: &[Vec<String>], size| -> Vec<String> {
            choose(&view, &available.concat(), &[], size).iter().map(|unit| unit[..5].to_owned()).collect()
        };
        let first = names("gpu-1-replica-", "0 1 2");
        let second = names("gpu-2-replica-", "0 1 2");
        assert_eq!(devices(&[first.clone(), second[..2].to_vec()], 1), ["gpu-1"]);
        assert_eq!(devices(&[first, second], 2), ["gpu-1", "gpu-2"]);
    }
}
