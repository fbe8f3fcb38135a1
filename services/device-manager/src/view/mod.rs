//! The devices with their classes and holds at one moment, and the rules for allocating them. Pure.

mod nodes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use device_api::{Device, Owner, Problem, Settings};

use crate::cdi::Edits;
use crate::classes::{self, DeviceClass, Withheld};
use crate::ledger::{Hold, Ledger};

/// A device that discovery has found, with the verdict of the classes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    pub device: Arc<Device>,
    /// The needs of a container besides the device's nodes.
    pub edits: Arc<Edits>,
    assignment: Result<Option<Arc<DeviceClass>>, Withheld>,
}

impl Found {
    pub fn new(settings: &Settings, device: Device, edits: Arc<Edits>) -> Self {
        let assignment = classes::assign(settings, &device).map(|class| class.map(Arc::new));
        Found { device: Arc::new(device), edits, assignment }
    }
}

/// A device that is present, or held although it has gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub device: Arc<Device>,
    pub edits: Arc<Edits>,
    /// The class that offers it.
    pub class: Option<Arc<DeviceClass>>,
    pub withheld: Option<Withheld>,
    /// It has its class only until its holds end.
    pub is_retired: bool,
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

    /// Tells whether a container may start with it. A hold outlasts a reboot, after which the machine may use the
    /// device itself or lack its driver, and the numbers of a removed device's nodes may soon be another's.
    pub fn is_accessible(&self) -> bool {
        let is_contested = matches!(self.withheld, Some(Withheld::SharedNode { .. } | Withheld::HeldNode { .. }));
        !self.is_gone && !self.has_lost_driver && !is_contested && self.device.used_by_machine.is_none()
    }

    /// Gives the device a problem that concerns its pods, unless it has one of its own.
    fn report(&mut self, reason: String, remedy: &str) {
        Arc::make_mut(&mut self.device).problem.get_or_insert(Problem { reason, remedy: remedy.to_owned() });
    }

    fn present(found: &Found, held: Option<&Hold>) -> Self {
        let model = |device: &Device| (device.vendor, device.product);
        // Another device has taken the address, and has to wait for the release.
        if let Some(hold) = held.filter(|hold| model(&hold.device) != model(&found.device)) {
            return Entry::gone(hold);
        }
        let assigned = found.assignment.clone().ok().flatten();
        Entry {
            device: Arc::clone(&found.device),
            edits: Arc::clone(&found.edits),
            withheld: found.assignment.clone().err(),
            is_retired: held.is_some_and(|hold| Some(&hold.class) != assigned.as_ref()),
            class: held.map(|hold| Arc::clone(&hold.class)).or(assigned),
            is_gone: false,
            has_lost_driver: found.device.problem.is_some()
                && held.is_some_and(|hold| hold.device.driver != found.device.driver),
        }
    }

    fn gone(hold: &Hold) -> Self {
        let problem = Problem { reason: "it has been removed".into(), remedy: "Delete the pods that have it.".into() };
        let device = Arc::new(Device { problem: Some(problem), interfaces: Vec::new(), ..Device::clone(&hold.device) });
        let class = Some(Arc::clone(&hold.class));
        let edits = Arc::default();
        Entry { device, edits, class, withheld: None, is_retired: true, is_gone: true, has_lost_driver: false }
    }
}

/// The thing that one allocation gets: a device, or one of its replicas.
#[derive(Debug, Clone, Copy)]
pub struct Unit<'a> {
    pub name: &'a str,
    pub entry: &'a Entry,
    pub class: &'a Arc<DeviceClass>,
    pub hold: Option<&'a Hold>,
}

impl<'a> Unit<'a> {
    pub fn device(&self) -> &'a Device {
        &self.entry.device
    }
}

/// The reason why an owner cannot have a unit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("device {0} is not offered on this node")]
    Unknown(String),
    #[error("device {unit} is not offered as {resource}")]
    OtherResource { unit: String, resource: String },
    #[error("device {unit} is unhealthy: {reason}")]
    Unhealthy { unit: String, reason: String },
    #[error("device {unit} is in use by the machine: {usage}")]
    UsedByMachine { unit: String, usage: String },
    #[error("device {unit} is in use by {holder}")]
    Held { unit: String, holder: String, is_by_pod: bool },
    #[error("device {unit} overlaps {other}, which is in use by {holder}")]
    Overlaps { unit: String, other: String, holder: String, is_by_pod: bool },
    #[error("device {0} is leaving its class")]
    Retired(String),
}

/// The occasion on which an owner asks for units.
#[derive(Debug, Clone, Copy)]
pub enum Occasion {
    /// For a new pod. The kubelet thereby says that the last one is done with them.
    Allocation,
    /// For a container that may have had them before. A hold of the same owner goes on.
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
    pub fn new(found: &[Found], mut ledger: Ledger) -> Self {
        let mut held: BTreeMap<&str, &Hold> = ledger.iter().map(|(_, hold)| (&*hold.device.name, hold)).collect();
        let mut entries: Vec<Entry> = found.iter().map(|f| Entry::present(f, held.remove(&*f.device.name))).collect();
        entries.extend(held.into_values().map(Entry::gone));
        entries.sort_by(|a, b| a.device.name.cmp(&b.device.name));
        nodes::guard(&mut entries, &mut ledger);
        let names = entries.iter().map(Entry::unit_names).enumerate();
        let units = names.flat_map(|(index, names)| names.into_iter().map(move |name| (name, index))).collect();
        View { entries, ledger, units }
    }

    pub fn unit(&self, name: &str) -> Option<Unit<'_>> {
        let (name, index) = self.units.get_key_value(name)?;
        let entry = &self.entries[*index];
        Some(Unit { name, entry, class: entry.class.as_ref()?, hold: self.ledger.get(name) })
    }

    /// Iterates over all units, by name.
    pub fn units(&self) -> impl Iterator<Item = Unit<'_>> {
        self.units.keys().filter_map(|name| self.unit(name))
    }

    /// Iterates over the holds on a device's units.
    pub fn holds_on(&self, entry: &Entry) -> impl Iterator<Item = &Hold> + use<'_> {
        entry.unit_names().into_iter().filter_map(|name| self.ledger.get(&name))
    }

    /// Tells whether a unit is neither held, nor barred by another hold or by a change of class. Health aside, either
    /// allocator may then give it away.
    pub fn is_free(&self, unit: Unit<'_>) -> bool {
        unit.hold.is_none() && !unit.entry.is_retired && self.ledger.overlapping(unit.device()).is_none()
    }

    /// Returns the ledger in which `owner` holds all of these units.
    pub fn take(&self, units: &[String], owner: &Owner, occasion: Occasion) -> Result<Ledger, Refusal> {
        let mut ledger = self.ledger.clone();
        for name in units {
            let unit = self.unit(name).ok_or_else(|| Refusal::Unknown(name.clone()))?;
            let is_own = unit.hold.is_some_and(|hold| hold.owner == *owner);
            // A pod keeps a device that has fallen ill, since it may recover.
            if is_own && matches!(occasion, Occasion::Start) && unit.entry.is_accessible() {
                // A restarted kubelet prepares claims again whose containers run on with what they have.
                if *owner == Owner::Kubelet || !unit.hold.is_some_and(|hold| nodes::is_outdated(hold, unit.device())) {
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
fn check(ledger: &Ledger, unit: Unit<'_>, owner: &Owner) -> Result<(), Refusal> {
    let name = unit.name.to_owned();
    if let Some(problem) = &unit.device().problem {
        return Err(Refusal::Unhealthy { unit: name, reason: problem.reason.clone() });
    }
    if let Some(usage) = unit.device().used_by_machine.clone() {
        return Err(Refusal::UsedByMachine { unit: name, usage });
    }
    if let Some(hold) = unit.hold.filter(|hold| hold.owner != *owner) {
        let holder = hold.allocation().to_string();
        return Err(Refusal::Held { unit: name, holder, is_by_pod: hold.is_by_pod() });
    }
    if let Some(hold) = ledger.overlapping(unit.device()) {
        let (other, holder) = (hold.device.name.clone(), hold.allocation().to_string());
        return Err(Refusal::Overlaps { unit: name, other, holder, is_by_pod: hold.is_by_pod() });
    }
    if unit.entry.is_retired { Err(Refusal::Retired(name)) } else { Ok(()) }
}
