//! Checks that the interfaces, VLANs, bonds and bridges of a configuration fit together.

use super::Entry;
use crate::config::network::{Device, Interface, MasterKind, Settings};
use crate::values;

pub(super) fn check(entries: &[Entry<'_>]) {
    let mut links: Vec<Device> = Vec::new();
    for entry in entries {
        let device = &entry.interface.device;
        if links.contains(device) {
            entry.field.reject(format!("{device} is listed twice"));
        }
        links.push(device.clone());
        vlans(entry, &mut links);
    }
    let mut taken: Vec<(&Device, &Device)> = Vec::new();
    for Entry { interface, members, .. } in entries {
        let Some(master) = &interface.master else { continue };
        for (member, field) in master.members.iter().zip(members) {
            if let Some((_, first)) = taken.iter().find(|(other, _)| *other == member) {
                field.reject(format!("{member} is already a member of {first}"));
            } else if let Some(fault) = entries.iter().find_map(|e| unfit(member, &master.kind, &e.interface)) {
                field.reject(format!("{member} {fault}"));
            }
            taken.push((member, &interface.device));
        }
    }
}

/// Checks the VLANs of an interface and adds their names to `links`.
fn vlans(entry: &Entry<'_>, links: &mut Vec<Device>) {
    let Interface { device, settings, vlans, .. } = &entry.interface;
    for (i, (vlan, field)) in vlans.iter().zip(&entry.vlans).enumerate() {
        if let (Some(mtu), Some(parent)) = (vlan.settings.mtu, settings.mtu)
            && mtu > parent
        {
            field.reject(format!("the MTU {mtu} exceeds its interface's, {parent}"));
        }
        if vlans[..i].iter().any(|other| other.id == vlan.id) {
            field.reject(format!("VLAN {} is listed twice", vlan.id));
        } else if let Some(name) = device.name().map(|parent| vlan.name(parent)) {
            if values::interface(&name).is_err() {
                field.reject(format!("its name {name:?} is longer than the kernel's limit of 15 characters"));
            }
            let link = Device::Named(name);
            if links.contains(&link) {
                field.reject(format!("{link} is listed twice"));
            }
            links.push(link);
        }
    }
}

/// Explains why the settings in `interface` keep `member` from joining a master of this kind, if they do.
fn unfit(member: &Device, kind: &MasterKind, interface: &Interface) -> Option<&'static str> {
    let is_its_name = |name: String| member.name() == Some(name.as_str());
    let vlan = interface.vlans.iter().find(|vlan| interface.device.name().is_some_and(|p| is_its_name(vlan.name(p))));
    if vlan.is_none() && interface.device != *member {
        return None;
    }
    let settings = vlan.map_or(&interface.settings, |vlan| &vlan.settings);
    let own_kind = interface.master.as_ref().map(|master| &master.kind);
    match (kind, own_kind) {
        (_, Some(MasterKind::Bridge { .. })) => Some("is a bridge or a VLAN of one, and cannot be a member"),
        (MasterKind::Bond(_), _) if own_kind.is_some() || vlan.is_some() => {
            Some("is a bond or a VLAN, and cannot be a member of a bond")
        }
        _ if *settings != (Settings { mtu: settings.mtu, ..Settings::default() }) => {
            Some("has addresses, routes, DHCP or SLAAC of its own (move them to this interface)")
        }
        (MasterKind::Bond(_), _) if settings.mtu.is_some() || !interface.vlans.is_empty() => {
            Some("has an MTU or VLANs of its own (move them to the bond)")
        }
        _ => None,
    }
}
