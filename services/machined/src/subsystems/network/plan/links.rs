//! Plans the existence, membership, MTU and state of links.
//!
//! The planner compares the configuration with `snapshot`, the kernel's state, and with `old`, the record of what
//! machined has changed so far. It writes a new record, `plan.record`, in which each change stays until it is undone. A
//! *managed* link is one that exists and that the configuration refers to. A *master* is a bond or a bridge.

use netlink::{Link, VirtualLink};

use super::{Managed, Planner, Step};
use crate::subsystems::network::problem::Problem;
use crate::subsystems::network::select::DesiredLink;

impl<'a> Planner<'a> {
    /// Plans the creation and deletion of virtual links, and returns the wanted links that exist and stay. A link whose
    /// options have changed is deleted and recreated, since the kernel can change few options of a link in use.
    pub(super) fn create_and_delete(&mut self, wanted: &'a [DesiredLink]) -> Vec<Managed<'a>> {
        let snapshot = self.snapshot;
        let old = self.old;
        for (name, created) in &old.created {
            let Some(link) = snapshot.named(name) else { continue };
            self.plan.record.created.insert(name.clone(), *created);
            if !wanted.iter().any(|wanted| wanted.name == *name && wanted.create == Some(*created)) {
                self.step(link.index, Step::Delete(link.index));
            }
        }
        let mut managed = Vec::new();
        for wanted in wanted {
            let name = wanted.name.clone();
            // Compare the link in the kernel, the virtual link to create (`None` for a NIC), and what we created
            // earlier.
            match (snapshot.named(&name), wanted.create, old.created.get(&name)) {
                (None, Some(create), _) => {
                    self.plan.record.created.insert(name.clone(), create);
                    self.plan.steps.push((name, Step::Create(create)));
                }
                (None, None, _) => self.plan.problems.push(Problem::NoLink(name)),
                (Some(_), Some(_), None) => self.plan.problems.push(Problem::NameTaken(name)),
                (Some(link), create, created) if create.as_ref() == created => managed.push((link, wanted)),
                // The link is deleted by the loop above, and a later plan creates its replacement.
                (Some(_), ..) => {}
            }
        }
        managed
    }

    /// Configures the managed links, and undoes our changes to all others.
    pub(super) fn configure_links(&mut self, managed: &[Managed<'a>]) {
        let snapshot = self.snapshot;
        let old = self.old;
        for link in &snapshot.links {
            if managed.iter().all(|(other, _)| other.index != link.index) && !old.created.contains_key(&link.name) {
                self.plan_mtu(link, None);
                let wants_slaac = false;
                self.plan_slaac(link, wants_slaac);
                self.bring_down(link);
            }
        }
        for &(link, wanted) in managed {
            self.plan_mtu(link, self.wanted_mtu(link, wanted));
            self.plan_slaac(link, wanted.settings.slaac);
            self.bring_up(link, wanted, managed);
            match wanted.create {
                Some(VirtualLink::Bond { .. }) => self.plan_primary(link, wanted),
                Some(VirtualLink::Bridge { .. }) => self.pin_address(link, wanted),
                _ => {}
            }
        }
        // Members join in the order of their master's list, because a bond takes the MAC address of the first.
        for &(master, wanted) in managed {
            for name in &wanted.members {
                let Some((member, _)) = managed.iter().find(|(link, _)| link.name == *name) else { continue };
                if member.master != Some(master.index) {
                    self.step(member.index, Step::Join(member.index, master.index));
                }
            }
        }
    }

    /// Sets a link up, and takes it out of a master that it should no longer have. A link that has yet to join its
    /// master is left to [`Step::Join`], which also sets it up.
    fn bring_up(&mut self, link: &Link, wanted: &DesiredLink, managed: &[Managed<'a>]) {
        // Record the link if we are about to set it up or add it to a master, or have done so earlier.
        if !link.up || wanted.master.is_some() || self.old.raised.contains(&link.index) {
            self.plan.record.raised.insert(link.index);
        }
        let master = managed.iter().find(|(master, _)| Some(&master.name) == wanted.master.as_ref());
        let is_in_place = match master {
            Some((master, _)) => link.master == Some(master.index),
            None => {
                self.leave(link);
                wanted.master.is_none()
            }
        };
        if is_in_place && !link.up {
            self.step(link.index, Step::Up(link.index));
        }
    }

    /// Brings down a link that is no longer configured, provided that machined had brought it up.
    fn bring_down(&mut self, link: &Link) {
        // A NIC with SR-IOV virtual functions stays up, because bringing it down would make the virtual functions lose
        // their carrier.
        let stays_up = self.snapshot.nics.get(&link.index).is_some_and(|nic| nic.has_virtual_functions);
        if !self.old.raised.contains(&link.index) {
            return;
        }
        let was_member = self.leave(link);
        if (was_member || link.up) && !stays_up {
            // The link stays in the record until a later plan finds it down, so that a failed step is tried again.
            self.plan.record.raised.insert(link.index);
            self.step(link.index, Step::Down(link.index));
        }
    }

    /// Takes a link out of a bond or bridge that machined has created. Returns false if the link is not a member of
    /// one.
    fn leave(&mut self, link: &Link) -> bool {
        let is_member = self.master(link).is_some_and(|master| self.old.created.contains_key(&master.name));
        if is_member {
            self.step(link.index, Step::Leave(link.index));
        }
        is_member
    }

    fn master(&self, link: &Link) -> Option<&'a Link> {
        self.snapshot.link(link.master?)
    }

    /// Returns the configured MTU, or else the MTU from a DHCP lease, or else for a VLAN the MTU of its parent.
    fn wanted_mtu(&self, link: &Link, wanted: &DesiredLink) -> Option<u32> {
        let mut bindings = self.plan.record.bindings.iter().filter(|binding| binding.link.interface == link.index);
        let parent = match wanted.create {
            Some(VirtualLink::Vlan { parent, .. }) => self.snapshot.link(parent),
            _ => None,
        };
        let leased = bindings.find_map(|binding| binding.lease.mtu).map(u32::from);
        wanted.settings.mtu.or(leased).or(parent.map(|parent| parent.mtu))
    }

    /// Sets the MTU, or restores the original one if none is wanted.
    fn plan_mtu(&mut self, link: &Link, wanted: Option<u32>) {
        let original = self.old.original_mtus.get(&link.index).copied();
        // A bond sets the MTU of its members itself.
        let is_in_bond = self.master(link).is_some_and(|master| master.kind.as_deref() == Some("bond"));
        let change = if is_in_bond { None } else { wanted.or(original).filter(|mtu| *mtu != link.mtu) };
        // Record the original MTU when it is first changed, and keep it in the record for as long as a wanted MTU or a
        // bond overrides it, so that it can be restored later.
        let is_overridden = wanted.is_some() || is_in_bond;
        if change.is_some() || (original.is_some() && is_overridden) {
            self.plan.record.original_mtus.insert(link.index, original.unwrap_or(link.mtu));
        }
        if let Some(mtu) = change {
            self.step(link.index, Step::Mtu(link.index, mtu));
        }
    }

    /// Switches SLAAC on if it is wanted. Switches it off only if machined had switched it on.
    fn plan_slaac(&mut self, link: &Link, wanted: bool) {
        let Some(&is_on) = self.snapshot.slaac.get(&link.index) else { return };
        let must_switch_on = wanted && !is_on;
        let was_switched_on_by_us = is_on && self.old.slaac.contains(&link.index);
        if must_switch_on || was_switched_on_by_us {
            self.plan.record.slaac.insert(link.index);
            if wanted != is_on {
                self.step(link.index, Step::Slaac(wanted));
            }
        }
    }

    /// Sets the primary member of a bond, once that link has joined the bond.
    fn plan_primary(&mut self, bond: &Link, wanted: &DesiredLink) {
        if let Some(primary) = &wanted.primary
            && !wanted.members.contains(primary)
        {
            self.plan.problems.push(Problem::NoPrimary { bond: bond.name.clone(), primary: primary.clone() });
        }
        let link = wanted.primary.as_ref().and_then(|name| self.snapshot.named(name));
        let primary = link.filter(|link| link.master == Some(bond.index)).map(|link| link.index);
        if bond.primary != primary {
            self.step(bond.index, Step::Primary(bond.index, primary));
        }
    }

    /// Gives a bridge the MAC address of its first member. Otherwise the bridge would take the lowest address among its
    /// ports, and could lose its DHCP lease when a pod is attached.
    fn pin_address(&mut self, bridge: &Link, wanted: &DesiredLink) {
        let first = wanted.members.iter().find_map(|name| self.snapshot.named(name));
        if let Some(address) = first.and_then(|member| <[u8; 6]>::try_from(member.address.as_slice()).ok())
            && bridge.address != address
        {
            self.step(bridge.index, Step::HardwareAddress(bridge.index, address));
        }
    }
}
