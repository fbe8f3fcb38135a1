//! The devices with their classes and allocations at one moment, and the rules for allocating them. Pure.

mod nodes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use device_api::{Device, Owner, Problem, Settings};

use crate::cdi::Edits;
use crate::classes::{self, DeviceClass, Withheld};
use crate::ledger::{Allocation, Ledger};

/// A discovered device, with the class that it is assigned to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Discovered {
    pub device: Arc<Device>,
    /// The CDI edits that a container needs besides the device's nodes.
    pub edits: Arc<Edits>,
    assignment: Result<Option<Arc<DeviceClass>>, Withheld>,
}

impl Discovered {
    pub fn new(settings: &Settings, device: Device, edits: Arc<Edits>) -> Self {
        let assignment = classes::assign(settings, &device).map(|class| class.map(Arc::new));
        Discovered { device: Arc::new(device), edits, assignment }
    }
}

/// A device that is present, or allocated although it has gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub device: Arc<Device>,
    pub edits: Arc<Edits>,
    /// The class that offers it.
    pub class: Option<Arc<DeviceClass>>,
    pub withheld: Option<Withheld>,
    /// True if it keeps its class only until its allocations end, and takes no new ones.
    pub is_draining: bool,
    pub is_gone: bool,
    /// It does not work, and no longer has the driver with which it was allocated.
    has_lost_driver: bool,
}

impl Entry {
    /// Returns the names of its units.
    pub fn unit_names(&self) -> Vec<String> {
        let name = &self.device.name;
        match self.class.as_ref().map_or(0, |class| class.replicas) {
            1 => vec![name.clone()],
            replicas => (0..replicas).map(|number| format!("{name}-replica-{number}")).collect(),
        }
    }

    /// Returns whether a container may start with it. An allocation outlasts a reboot, after which the machine may use
    /// the device itself or lack its driver, and the numbers of a removed device's nodes may soon be another's.
    pub fn is_accessible(&self) -> bool {
        let is_contested = matches!(self.withheld, Some(Withheld::SharedNode { .. } | Withheld::AllocatedNode { .. }));
        !self.is_gone && !self.has_lost_driver && !is_contested && self.device.used_by_machine.is_none()
    }

    /// Gives the device a problem that concerns its pods, unless it has one of its own.
    fn report(&mut self, reason: String, remedy: &str) {
        Arc::make_mut(&mut self.device).problem.get_or_insert(Problem { reason, remedy: remedy.to_owned() });
    }

    fn present(found: &Discovered, allocated: Option<&Allocation>) -> Self {
        let model = |device: &Device| (device.vendor, device.product);
        // Another device has taken the address, and has to wait for the release.
        if let Some(allocation) = allocated.filter(|allocation| model(&allocation.device) != model(&found.device)) {
            return Entry::gone(allocation);
        }
        let assigned = found.assignment.clone().ok().flatten();
        Entry {
            device: Arc::clone(&found.device),
            edits: Arc::clone(&found.edits),
            withheld: found.assignment.clone().err(),
            is_draining: allocated.is_some_and(|allocation| Some(&allocation.class) != assigned.as_ref()),
            class: allocated.map(|allocation| Arc::clone(&allocation.class)).or(assigned),
            is_gone: false,
            has_lost_driver: found.device.problem.is_some()
                && allocated.is_some_and(|allocation| allocation.device.driver != found.device.driver),
        }
    }

    fn gone(allocation: &Allocation) -> Self {
        let problem = Problem { reason: "it has been removed".into(), remedy: "Delete the pods that have it.".into() };
        let device =
            Arc::new(Device { problem: Some(problem), interfaces: Vec::new(), ..Device::clone(&allocation.device) });
        let class = Some(Arc::clone(&allocation.class));
        let edits = Arc::default();
        Entry { device, edits, class, withheld: None, is_draining: true, is_gone: true, has_lost_driver: false }
    }
}

/// The thing that one allocation gets: a device, or one of its replicas.
#[derive(Debug, Clone, Copy)]
pub struct Unit<'a> {
    pub name: &'a str,
    pub entry: &'a Entry,
    pub class: &'a Arc<DeviceClass>,
    pub allocation: Option<&'a Allocation>,
}

impl<'a> Unit<'a> {
    pub fn device(&self) -> &'a Device {
        &self.entry.device
    }
}

/// The reason why an owner cannot have a unit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AllocationError {
    #[error("device {0} is not offered on this node")]
    Unknown(String),
    #[error("device {unit} is not offered as {resource}")]
    OtherResource { unit: String, resource: String },
    #[error("device {unit} is unhealthy: {reason}")]
    Unhealthy { unit: String, reason: String },
    #[error("device {unit} is in use by the machine: {usage}")]
    UsedByMachine { unit: String, usage: String },
    #[error("device {unit} is in use by {holder}")]
    InUse { unit: String, holder: String, is_bound: bool },
    #[error("device {unit} overlaps {other}, which is in use by {holder}")]
    Overlaps { unit: String, other: String, holder: String, is_bound: bool },
    #[error("device {0} is being removed from its device class")]
    Draining(String),
}

/// The reason for which an owner requests units.
#[derive(Debug, Clone, Copy)]
pub enum RequestKind {
    /// For a new pod. This implies that the kubelet's previous pod has released them.
    Allocate,
    /// For a container that may have had them before. An allocation of the same owner continues.
    Start,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// Sorted by the name of the device.
    pub entries: Vec<Entry>,
    pub ledger: Ledger,
    /// The index in `entries` for each unit.
    units: BTreeMap<String, usize>,
}

impl View {
    /// The view's ledger also has the nodes that claims can get from now on.
    pub fn new(found: &[Discovered], mut ledger: Ledger) -> Self {
        let mut allocated: BTreeMap<&str, &Allocation> =
            ledger.iter().map(|(_, allocation)| (&*allocation.device.name, allocation)).collect();
        let mut entries: Vec<Entry> =
            found.iter().map(|f| Entry::present(f, allocated.remove(&*f.device.name))).collect();
        entries.extend(allocated.into_values().map(Entry::gone));
        entries.sort_by(|a, b| a.device.name.cmp(&b.device.name));
        nodes::enforce_exclusive(&mut entries, &mut ledger);
        let names = entries.iter().map(Entry::unit_names).enumerate();
        let units = names.flat_map(|(index, names)| names.into_iter().map(move |name| (name, index))).collect();
        View { entries, ledger, units }
    }

    pub fn unit(&self, name: &str) -> Option<Unit<'_>> {
        let (name, index) = self.units.get_key_value(name)?;
        let entry = &self.entries[*index];
        Some(Unit { name, entry, class: entry.class.as_ref()?, allocation: self.ledger.get(name) })
    }

    /// Iterates over all units, by name.
    pub fn units(&self) -> impl Iterator<Item = Unit<'_>> {
        self.units.keys().filter_map(|name| self.unit(name))
    }

    /// Iterates over the allocations of a device's units.
    pub fn allocations_of(&self, entry: &Entry) -> impl Iterator<Item = &Allocation> + use<'_> {
        entry.unit_names().into_iter().filter_map(|name| self.ledger.get(&name))
    }

    /// Returns whether a unit is neither allocated, nor barred by another allocation or by a change of class. Health
    /// aside, either allocator may then give it away.
    pub fn is_free(&self, unit: Unit<'_>) -> bool {
        unit.allocation.is_none() && !unit.entry.is_draining && self.ledger.overlapping(unit.device()).is_none()
    }

    /// Returns a ledger in which all of these units are allocated to `owner`.
    pub fn reserve(&self, units: &[String], owner: &Owner, kind: RequestKind) -> Result<Ledger, AllocationError> {
        let mut ledger = self.ledger.clone();
        for name in units {
            let unit = self.unit(name).ok_or_else(|| AllocationError::Unknown(name.clone()))?;
            let is_own = unit.allocation.is_some_and(|allocation| allocation.owner == *owner);
            // A pod keeps an unhealthy device, since it may recover.
            if is_own && matches!(kind, RequestKind::Start) && unit.entry.is_accessible() {
                // A restarted kubelet prepares claims again, while their containers keep running with the old nodes.
                if *owner == Owner::Kubelet
                    || !unit.allocation.is_some_and(|allocation| nodes::is_outdated(allocation, unit.device()))
                {
                    ledger.refresh(name, unit.device());
                }
                continue;
            }
            check(&ledger, unit, owner)?;
            ledger.insert(name, &unit.entry.device, unit.class, owner);
        }
        Ok(ledger)
    }
}

/// Checks that a unit can be allocated anew.
fn check(ledger: &Ledger, unit: Unit<'_>, owner: &Owner) -> Result<(), AllocationError> {
    let name = unit.name.to_owned();
    if let Some(problem) = &unit.device().problem {
        return Err(AllocationError::Unhealthy { unit: name, reason: problem.reason.clone() });
    }
    if let Some(usage) = unit.device().used_by_machine.clone() {
        return Err(AllocationError::UsedByMachine { unit: name, usage });
    }
    if let Some(allocation) = unit.allocation.filter(|allocation| allocation.owner != *owner) {
        let holder = allocation.status().to_string();
        return Err(AllocationError::InUse { unit: name, holder, is_bound: allocation.is_bound() });
    }
    if let Some(allocation) = ledger.overlapping(unit.device()) {
        let other = allocation.device.name.clone();
        let holder = allocation.status().to_string();
        return Err(AllocationError::Overlaps { unit: name, other, holder, is_bound: allocation.is_bound() });
    }
    if unit.entry.is_draining { Err(AllocationError::Draining(name)) } else { Ok(()) }
}
