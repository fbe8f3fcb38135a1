//! The interfaces of network cards, and the machine's own use of them.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use device_api::{Interface, Kind};

use crate::inventory::Inventory;
use crate::sysfs::{self, DeviceLink, Folder};
use crate::threads;

/// The machine's use of each interface, by name, as a phrase such as `has a route`.
type Uses = HashMap<String, String>;

/// The interfaces of a machine. Virtual ones, and those removed during the scan, have no details.
pub(crate) struct InterfaceList {
    members: Vec<DeviceLink>,
    interfaces: Vec<Option<Interface>>,
}

/// Reads the interfaces. This needs no devices, so it can run in parallel with the PCI scan.
pub(crate) fn list(sys: &Folder) -> io::Result<InterfaceList> {
    let members = sys.members("class/net")?;
    let interfaces = threads::map(&members, |DeviceLink { path, .. }| sysfs::owner(path).and_then(|_| read(sys, path)));
    Ok(InterfaceList { members, interfaces })
}

pub(crate) fn add(root: &Path, sys: &Folder, listed: InterfaceList, inventory: &mut Inventory) -> io::Result<()> {
    let InterfaceList { members, interfaces } = listed;
    let mut uses = Uses::new();
    for (member, mut interface) in members.iter().zip(interfaces) {
        let device = inventory.owner(&member.path);
        let is_function = device.as_ref().is_some_and(|device| device.parent.is_some());
        // Drivers ask their firmware for the speed, which is slow; a function has that of its card. Unknown is -1.
        if let Some(interface) = interface.as_mut().filter(|interface| interface.carrier == Some(true) && !is_function)
        {
            interface.speed = sys.number(&format!("{}/speed", member.path)).filter(|speed| *speed > 0);
        }
        if let Some(device) = device {
            device.interfaces.extend(interface);
            if [Kind::Usb, Kind::Other].contains(&device.kind) {
                device.kind = Kind::Network;
            }
        }
        // Skips virtual functions for speed: they are never upper devices, and an upper device lists its lower ones.
        if !is_function {
            uses.extend(sys.list(&member.path)?.iter().filter_map(|entry| stacked(&member.name, entry)));
        }
    }
    if members.is_empty() {
        return Ok(());
    }
    let addresses = "proc/net/if_inet6";
    let routes = "proc/net/ipv6_route";
    uses.extend(ipv6_uses(&sysfs::optional_table(root, addresses)?, &sysfs::optional_table(root, routes)?));
    uses.extend(ipv4_uses(&sysfs::table(root, "proc/net/route")?));
    for member in &members {
        if let Some(clause) = uses.get(&member.name) {
            inventory.mark_used(&member.path, &format!("{} {clause}", member.name));
        }
    }
    Ok(())
}

fn read(sys: &Folder, path: &str) -> Option<Interface> {
    // Reading it fails while the interface is down.
    let carrier = sys.number::<u8>(&format!("{path}/carrier")).map(|carrier| carrier == 1);
    let mac = sys.text(&format!("{path}/address"))?;
    Some(Interface { name: sysfs::basename(path).to_owned(), mac, carrier, speed: None })
}

/// Reads an entry in an interface's directory. Bonds and bridges are on top of their ports, as VLANs are.
fn stacked(name: &str, entry: &str) -> Option<(String, String)> {
    let (lower, upper) = match entry.split_once('_')? {
        ("lower", lower) => (lower, name),
        ("upper", upper) => (name, upper),
        _ => return None,
    };
    Some((lower.to_owned(), format!("is beneath {upper}")))
}

/// Reads the main routing table. Routes stand in for IPv4 addresses, which procfs does not list by interface.
fn ipv4_uses(routes: &str) -> impl Iterator<Item = (String, String)> {
    let names = routes.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    names.map(|name| (name.to_owned(), "has a route".to_owned()))
}

/// Skips link-local and multicast entries, which exist for every interface that is up.
fn ipv6_uses(addresses: &str, routes: &str) -> Vec<(String, String)> {
    let entries = |table: &str, clause: &str| -> Vec<(String, String)> {
        let lines = table.lines().filter(|line| !line.starts_with("fe80") && !line.starts_with("ff"));
        let names = lines.filter_map(|line| line.split_whitespace().next_back());
        names.map(|name| (name.to_owned(), clause.to_owned())).collect()
    };
    [entries(routes, "has a route"), entries(addresses, "has an address")].concat()
}
