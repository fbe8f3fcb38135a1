//! The record of a card in a pod, and the decisions about its name, index and routes. Pure.

use device_api::{Device, Network, NetworkRequest, default_interface};
use ipnet::IpNet;
use netlink::{LinkProfile, Route};
use serde::{Deserialize, Serialize};

use super::error::Error;
use crate::ledger::PodReference;

/// Above the metric of every route that is added without one, so that a card never displaces the pod's default route.
const METRIC: u32 = 2000;

/// The state that is needed to return a card to the host. It is written before the card moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Attachment {
    /// The serial of the allocation for which it was attached.
    pub serial: u64,
    pub class: String,
    /// The address of the device on its bus.
    pub device: String,
    /// The interface as the machine had it.
    pub original: LinkProfile,
    pub pod: PodReference,
    /// The ID of the pod's network namespace.
    pub namespace: u64,
    /// The name and the index in the pod.
    pub interface: String,
    pub index: u32,
    pub addresses: Vec<IpNet>,
    /// False while the card is being attached or detached.
    pub is_ready: bool,
}

impl Attachment {
    /// Finds the card among a namespace's interfaces. A pod can change its name and address, and the kernel its index.
    pub fn find<'a>(&self, links: &'a [LinkProfile], index: u32) -> Option<&'a LinkProfile> {
        let original = &self.original;
        let same_hardware = || links.iter().filter(|link| link.hardware == original.hardware);
        let same_port = |link: &&LinkProfile| link.permanent_address == original.permanent_address;
        let by_index = same_hardware().find(|link| link.index == index);
        by_index.or_else(|| same_hardware().find(same_port).filter(|_| !original.hardware.is_empty()))
    }

    /// Returns whether a card that is in neither namespace will still come back, as from a namespace that is ending.
    /// A virtual interface is deleted instead, and a driver that was bound again has made a new one.
    pub fn may_return(&self, device: Option<&Device>, on_machine: &[LinkProfile]) -> bool {
        let hardware = &self.original.hardware;
        let has_driver = device.is_some_and(|device| device.driver.is_some());
        !hardware.is_empty() && has_driver && on_machine.iter().all(|link| link.hardware != *hardware)
    }

    pub fn pod_name(&self) -> String {
        format!("{}/{}", self.pod.namespace, self.pod.name)
    }
}

/// Finds the first interface of a device. Names can be reused, so they are compared only for virtual interfaces.
///
/// `is_child` recognizes a child device on another bus, such as `virtio3`.
pub fn interface_of<'a>(
    device: &Device,
    links: &'a [LinkProfile],
    is_child: impl Fn(&str) -> bool,
) -> Option<&'a LinkProfile> {
    let is_own = |link: &&LinkProfile| match link.hardware.as_str() {
        "" => device.interfaces.iter().any(|interface| interface.name == link.name),
        // A USB driver binds to an interface of its device, such as `2-1:1.0`.
        hardware if link.bus == "usb" => hardware.split(':').next() == Some(&device.address),
        hardware if link.bus == "pci" => hardware == device.address,
        hardware => is_child(hardware),
    };
    links.iter().filter(is_own).min_by_key(|link| link.index)
}

/// Chooses the name in the pod. `given` has the names of the pod's other cards, and `former` is this card's in the
/// pod's last sandbox.
pub fn name_in_pod(
    class: &str,
    entries: &[NetworkRequest],
    given: &[String],
    former: Option<&str>,
    in_pod: &[LinkProfile],
) -> Result<String, Error> {
    let mut taken: Vec<String> = in_pod.iter().flat_map(LinkProfile::names).chain(given).cloned().collect();
    let own = entries.iter().filter(|entry| entry.class == class && !given.contains(&entry.interface));
    match own.map(|entry| &entry.interface).min_by_key(|name| Some(name.as_str()) != former) {
        Some(name) if taken.contains(name) => Err(Error::NameTaken(name.clone())),
        Some(name) => Ok(name.clone()),
        None => {
            taken.extend(entries.iter().map(|entry| entry.interface.clone()));
            let former = former.map(str::to_owned).filter(|name| !taken.contains(name));
            Ok(former.unwrap_or_else(|| default_interface(&taken)))
        }
    }
}

/// Returns `wanted` if no interface has it, and otherwise an index above all of them.
pub fn free_index(wanted: u32, links: &[LinkProfile]) -> u32 {
    let indexes = || links.iter().map(|link| link.index);
    if indexes().any(|index| index == wanted) { indexes().max().unwrap_or(0) + 1 } else { wanted }
}

/// Returns the name under which a card comes back: its own, or the kernel's choice if a new interface has taken that.
pub fn name_on_machine(original: &LinkProfile, index: u32, links: &[LinkProfile]) -> String {
    let is_taken = links.iter().flat_map(LinkProfile::names).any(|name| *name == original.name);
    if is_taken { format!("dev{index}") } else { original.name.clone() }
}

/// Lists the routes of a class for the card with this index. Each card has its own metric, so several can have them.
pub fn routes(network: &Network, index: u32) -> Vec<Route> {
    let route = |destination: &IpNet| {
        let mut gateways = network.pools.iter().filter_map(|pool| pool.gateway);
        let gateway = gateways.find(|gateway| gateway.is_ipv4() == destination.addr().is_ipv4());
        Route { metric: METRIC.saturating_add(index), ..Route::new(*destination, gateway, Some(index)) }
    };
    network.routes.iter().map(route).collect()
}

#[cfg(test)]
mod tests {
    use device_api::{Interface, parse_networks};

    use super::*;
    use crate::testing::{function, live_pod};

    const FUNCTION: &str = "0000:01:10.0";

    fn link(index: u32, name: &str, hardware: &str, port: u8) -> LinkProfile {
        let bus = if hardware.contains(':') { "pci" } else { "virtio" }.to_owned();
        let name = name.to_owned();
        let hardware = hardware.to_owned();
        let permanent_address = vec![port];
        LinkProfile { index, name, bus, hardware, permanent_address, ..LinkProfile::default() }
    }

    fn record(original: LinkProfile) -> Attachment {
        let (class, device, interface, addresses) = Default::default();
        let pod = live_pod("web", "1").reference;
        Attachment {
            serial: 1,
            class,
            device,
            original,
            pod,
            namespace: 1,
            interface,
            index: 5,
            addresses,
            is_ready: true,
        }
    }

    #[test]
    fn a_card_is_recognized_by_its_hardware() {
        let real = record(link(5, "eth3", FUNCTION, 1));
        let stand_in = record(link(5, "eth3", "", 0));
        for (record, links, expected) in [
            (&real, vec![link(5, "eth3", "0000:01:10.2", 1), link(16, "dev16", FUNCTION, 1)], Some(16)),
            (&real, vec![link(4, "other-port", FUNCTION, 2), link(6, "net1", FUNCTION, 1)], Some(6)),
            (&real, vec![link(5, "eth3", "", 1), link(9, "bound-again", FUNCTION, 2)], None),
            (&stand_in, vec![link(2, "eth3", "", 0), link(5, "renamed", "", 0)], Some(5)),
            (&stand_in, vec![link(2, "eth3", "", 0)], None),
        ] {
            assert_eq!(record.find(&links, 5).map(|link| link.index), expected, "{links:?}");
        }
        let device = function(1, 0);
        assert!(real.may_return(Some(&device), &[]));
        assert!(!real.may_return(Some(&device), &[link(9, "bound-again", FUNCTION, 2)]));
        assert!(!real.may_return(Some(&Device { driver: None, ..device.clone() }), &[]));
        assert!(!real.may_return(None, &[]) && !stand_in.may_return(Some(&device), &[]));
    }

    #[test]
    fn a_device_never_gets_the_interface_of_other_hardware() {
        let interfaces = vec![Interface { name: "eth3".into(), ..Interface::default() }];
        let device = Device { interfaces, ..function(1, 0) };
        for (links, expected) in [
            (vec![link(2, "eth3", "0000:00:03.0", 0), link(7, "eth9", FUNCTION, 0)], Some(7)),
            (vec![link(2, "eth3", "virtio1", 0), link(7, "eth9", "virtio3", 0)], Some(7)),
            (vec![link(2, "eth0", "", 0), link(7, "eth3", "", 0)], Some(7)),
            (vec![link(2, "eth3", "0000:00:03.0", 0)], None),
        ] {
            let found = interface_of(&device, &links, |child| child == "virtio3");
            assert_eq!(found.map(|link| link.index), expected, "{links:?}");
        }
    }

    #[test]
    fn names_follow_the_annotation_and_then_count_up() {
        let in_pod = [link(2, "eth0", "", 0), link(3, "net2", "", 0)];
        for (annotation, given, former, expected) in [
            ("", "", None, "net1"),
            ("", "net1", None, "net3"),
            ("", "", Some("net7"), "net7"),
            ("b", "", Some("net1"), "net3"),
            ("b,a@x,a@y", "", None, "x"),
            ("b,a@x,a@y", "x", None, "y"),
            ("b,a@x,a@y", "", Some("y"), "y"),
            ("a@x", "x", None, "net1"),
            ("b,a", "", None, "the pod already has an interface named net2"),
        ] {
            let name = name_in_pod("a", &parse_networks(annotation).unwrap(), &[given.to_owned()], former, &in_pod);
            assert_eq!(name.unwrap_or_else(|error| error.to_string()), expected, "{annotation} {given} {former:?}");
        }
    }

    #[test]
    fn what_is_taken_is_avoided() {
        let links = [link(2, "eth3", "", 0), link(9, "eth4", "", 0)];
        assert_eq!([2, 3].map(|wanted| free_index(wanted, &links)), [10, 3]);
        assert_eq!(["eth3", "eth5"].map(|name| name_on_machine(&link(5, name, "", 0), 5, &links)), ["dev5", "eth5"]);
    }
}
