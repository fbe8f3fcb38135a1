//! Decides the steps from the observed network to the desired network. This module does no I/O.
//!
//! A plan has only the steps that are possible now: a new bond gets its members in the next plan, once it has an index.

mod addressing;
mod links;
#[cfg(test)]
mod tests;

use ipnet::IpNet;
use machine_config::network::Interface;
use netlink::{Link, Route, VirtualLink};

use super::dhcp::DhcpLink;
use super::problem::Problem;
use super::record::Record;
use super::select::{DesiredLink, select};
use super::snapshot::Snapshot;

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The steps in order, each with the name of its link.
    pub(super) steps: Vec<(String, Step)>,
    /// The new record of what machined has configured. It must be stored before the first step.
    pub(super) record: Record,
    /// The links that the configuration refers to, whether or not they exist.
    pub(super) wanted: Vec<DesiredLink>,
    /// The wanted addresses that are already present in the kernel. Static addresses come before leased ones.
    pub(super) addresses: Vec<IpNet>,
    /// The DHCP clients that should run.
    pub(super) clients: Vec<DhcpLink>,
    pub(super) problems: Vec<Problem>,
}

/// A change of the kernel's state. In each variant, the first `u32` is the index of the link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Create(VirtualLink),
    Delete(u32),
    /// Sets the link down, attaches it to the master with the second index, and sets the link up.
    Join(u32, u32),
    /// Detaches the link from its master.
    Leave(u32),
    Up(u32),
    Down(u32),
    Mtu(u32, u32),
    HardwareAddress(u32, [u8; 6]),
    /// Sets or clears a bond's primary member, which is given by its index.
    Primary(u32, Option<u32>),
    Slaac(bool),
    AddAddress(u32, IpNet),
    DeleteAddress(u32, IpNet),
    AddRoute(Route),
    DeleteRoute(Route),
}

/// A link that exists, with its desired state.
type Managed<'a> = (&'a Link, &'a DesiredLink);

pub(super) fn plan(interfaces: &[Interface], snapshot: &Snapshot, record: &Record) -> Plan {
    let (wanted, problems) = select(interfaces, snapshot);
    let mut planner = Planner { snapshot, old: record, plan: Plan { problems, ..Plan::default() } };
    let managed = planner.create_and_delete(&wanted);
    planner.keep_leases(&managed);
    planner.configure_links(&managed);
    planner.configure_addresses(&managed);
    planner.configure_routes(&managed);
    let plan = planner.plan;
    Plan { wanted, ..plan }
}

/// Builds a plan. `old` is the previous record of what machined has configured. The new record lists everything that is
/// wanted, plus the entries of `old` that have not been removed from the kernel yet.
struct Planner<'a> {
    snapshot: &'a Snapshot,
    old: &'a Record,
    plan: Plan,
}

impl Planner<'_> {
    fn step(&mut self, index: u32, step: Step) {
        let name = self.snapshot.link(index).map(|link| link.name.clone());
        self.plan.steps.push((name.unwrap_or_default(), step));
    }
}
