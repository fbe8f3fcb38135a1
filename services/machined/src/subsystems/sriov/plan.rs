//! Decides the steps that bring an SR-IOV physical function (PF) to its desired state. "Function" alone means a virtual
//! function. This module does no I/O.
//!
//! New functions take two plans: the first creates them, and the second applies their settings, once they have PCI
//! addresses. No driver may bind before the settings are applied: the driver would miss the MAC address, and a pod
//! could get the function while it is still outside its VLAN.

use std::collections::BTreeMap;
use std::fmt;

use netlink::FunctionSetting;

use super::desired::DesiredFunction;
use super::pf::{Function, PhysicalFunction};
use super::problem::Reason;
use crate::subsystems::network::snapshot::mac_text;

/// The `driver_override` of a function whose settings were refused. No driver has this name.
pub(super) const NO_DRIVER: &str = "none";

/// A change of a PF or of one of its functions. A leading `u16` is the function's number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Sets the PF's link up.
    LinkUp,
    /// Sets whether the kernel binds drivers to new functions automatically.
    Autoprobe(bool),
    /// Sets the number of functions.
    Count(usize),
    Unbind(u16),
    Set(u16, FunctionSetting),
    /// Sets the function's `driver_override`, or clears it with `None`.
    Override(u16, Option<String>),
    /// Loads the named driver, or else the function's usual driver, and has the kernel bind it.
    Bind(u16, Option<String>),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    /// The reasons why parts of the configuration cannot be applied.
    pub(super) reasons: Vec<Reason>,
}

/// What is known about the pods and claims to which devices are allocated.
#[derive(Debug)]
pub(super) enum Holders {
    /// Maps each allocated device's PCI address to the names of its holders.
    Known(BTreeMap<String, String>),
    /// `device-manager` does not answer, so any function may be allocated.
    Unknown,
    /// `device-manager` is switched off, so a third-party device plugin may have allocated functions to pods.
    Unmanaged,
}

impl Holders {
    pub(super) fn of_pf(&self, pf: &PhysicalFunction) -> Option<String> {
        match self {
            Self::Known(holders) => holders.get(&pf.address).cloned(),
            Self::Unknown | Self::Unmanaged => None,
        }
    }

    /// Describes who is using a function. A function without a driver counts as unused, even if it is allocated: after
    /// a reboot, its holder may be waiting for the function to be set up.
    pub(super) fn of(&self, function: &Function) -> Option<String> {
        let driver = function.driver.as_ref()?;
        if function.is_used_by_machine {
            return Some("the machine's own network".to_owned());
        }
        let holder = match self {
            Self::Known(holders) => holders.get(&function.address).cloned(),
            Self::Unknown => Some("a pod, which must be assumed while device-manager does not answer".to_owned()),
            // sysfs does not show whether a VFIO device is in use, so it has to be assumed.
            Self::Unmanaged if is_vfio(driver) => {
                Some("a pod, which must be assumed while machine.devices is disabled".to_owned())
            }
            Self::Unmanaged => None,
        };
        if holder.is_none() && function.in_other_netns {
            return Some("another network namespace".to_owned());
        }
        holder
    }
}

/// Returns true for `vfio-pci` and for its vendor variants, such as `mlx5_vfio_pci`.
fn is_vfio(driver: &str) -> bool {
    driver.contains("vfio")
}

/// Plans the steps that give `pf` the functions `wanted`. `earlier` is the previous configuration, whose settings are
/// reset if `wanted` no longer has them. Both lists are indexed by the number of the function.
pub(super) fn plan(
    pf: &PhysicalFunction,
    wanted: &[DesiredFunction],
    earlier: &[DesiredFunction],
    holders: &Holders,
) -> Plan {
    if wanted.is_empty() && pf.functions.is_empty() {
        return Plan::default();
    }
    let reasons = blockers(pf, wanted, holders);
    if !reasons.is_empty() {
        return Plan { steps: Vec::new(), reasons };
    }
    let mut plan = Plan::default();
    // The functions of a PF that is down have no link, and their drivers learn no MAC address.
    if pf.link.is_some() && !pf.is_up && !wanted.is_empty() {
        plan.steps.push(Step::LinkUp);
    }
    if wanted.len() != pf.functions.len() {
        // The kernel changes the number of functions only to or from 0.
        if !pf.functions.is_empty() {
            plan.steps.push(Step::Count(0));
        }
        if !wanted.is_empty() {
            // Keep drivers from binding to the new functions before these have their settings.
            if pf.autoprobe {
                plan.steps.push(Step::Autoprobe(false));
            }
            plan.steps.push(Step::Count(wanted.len()));
        }
        return plan;
    }
    let mut binds = Vec::new();
    let nothing = DesiredFunction::default();
    for (number, (function, wanted)) in (0..).zip(pf.functions.iter().zip(wanted)) {
        let change = Change::of(function, wanted, earlier.get(usize::from(number)).unwrap_or(&nothing));
        match (change.disruptive_field(), holders.of(function)) {
            (Some(field), Some(holder)) => plan.reasons.push(in_use(field, number, function, holder)),
            _ => binds.extend(plan.change(number, function, change)),
        }
    }
    // The kernel probes no function while autoprobe is off, so turn it back on before binding.
    if !pf.autoprobe {
        plan.steps.push(Step::Autoprobe(true));
    }
    plan.steps.extend(binds);
    plan
}

/// Lists the reasons to leave a PF as it is.
fn blockers(pf: &PhysicalFunction, wanted: &[DesiredFunction], holders: &Holders) -> Vec<Reason> {
    let count_changes = wanted.len() != pf.functions.len();
    if count_changes && let Some(holder) = holders.of_pf(pf) {
        vec![Reason::InUse { field: "count", device: "the physical function".to_owned(), holder }]
    } else if !pf.has_driver {
        vec![Reason::NoDriver]
    } else if wanted.len() > pf.limit.into() {
        vec![Reason::TooMany { count: wanted.len(), limit: pf.limit }]
    } else if pf.is_network && pf.link.is_none() {
        vec![Reason::NoInterface]
    } else if !pf.is_network && wanted.iter().any(|function| !function.settings.is_empty()) {
        vec![Reason::NotANic]
    } else if count_changes {
        // Changing the count destroys all functions, and the kernel would silently remove them from their pods.
        let mut reasons = Vec::new();
        for (number, function) in (0..).zip(&pf.functions) {
            if let Some(holder) = holders.of(function) {
                reasons.push(in_use("count", number, function, holder));
            }
        }
        reasons
    } else {
        Vec::new()
    }
}

fn in_use(field: &'static str, number: u16, function: &Function, holder: String) -> Reason {
    Reason::InUse { field, device: format!("function {number} ({})", function.address), holder }
}

/// The difference between a function and its configuration.
struct Change {
    settings: Vec<FunctionSetting>,
    /// The desired content of `driver_override`.
    driver: Option<String>,
    has_wrong_driver: bool,
}

impl Change {
    fn of(function: &Function, wanted: &DesiredFunction, earlier: &DesiredFunction) -> Self {
        let is_in_effect = |setting: &FunctionSetting| function.settings.contains(setting);
        // Settings that were removed from the configuration, but are still in effect, return to their initial values.
        let undone = wanted.dropped(earlier).filter(is_in_effect).map(initial);
        let settings = wanted.settings.iter().copied().chain(undone).filter(|setting| !is_in_effect(setting)).collect();
        // An override that machined did not set is kept, unless the configuration names a driver.
        let is_foreign = |driver: &String| driver != NO_DRIVER && Some(driver) != earlier.driver.as_ref();
        let foreign = function.driver_override.clone().filter(is_foreign);
        let has_wrong_driver = match wanted.driver {
            Some(_) => function.driver != wanted.driver,
            // No driver is configured, so an override that machined has set must be removed.
            None => function.driver_override.is_some() && foreign.is_none(),
        };
        Self { settings, driver: wanted.driver.clone().or(foreign), has_wrong_driver }
    }

    fn has_mac(&self) -> bool {
        self.settings.iter().any(|setting| matches!(setting, FunctionSetting::Mac(_)))
    }

    /// Returns the name of a changed field that would disconnect a pod that uses the function, if any.
    fn disruptive_field(&self) -> Option<&'static str> {
        let has_vlan = self.settings.iter().any(|setting| matches!(setting, FunctionSetting::Vlan(_)));
        if self.has_wrong_driver {
            Some("driver")
        } else if self.has_mac() {
            Some("mac")
        } else if has_vlan {
            Some("vlan")
        } else {
            None
        }
    }
}

/// Returns the value that a setting has when it is no longer configured.
fn initial(setting: FunctionSetting) -> FunctionSetting {
    match setting {
        FunctionSetting::Mac(_) => FunctionSetting::Mac([0; 6]),
        FunctionSetting::Vlan(_) => FunctionSetting::Vlan(0),
        FunctionSetting::Trust(_) => FunctionSetting::Trust(false),
        FunctionSetting::SpoofCheck(_) => FunctionSetting::SpoofCheck(true),
    }
}

impl Plan {
    /// Adds the steps for one function. Its `Bind` step is returned instead, because all bindings come last in a plan.
    fn change(&mut self, number: u16, function: &Function, change: Change) -> Option<Step> {
        // A driver reads the MAC address when it binds.
        let needs_bind = function.driver.is_none() || change.has_wrong_driver || change.has_mac();
        if needs_bind && function.driver.is_some() {
            self.steps.push(Step::Unbind(number));
        }
        self.steps.extend(change.settings.iter().map(|setting| Step::Set(number, *setting)));
        if !needs_bind {
            return None;
        }
        if function.driver_override != change.driver {
            self.steps.push(Step::Override(number, change.driver.clone()));
        }
        match change.driver {
            Some(driver) if is_vfio(&driver) && !function.has_iommu => {
                self.reasons.push(Reason::NoIommu { number, driver });
                None
            }
            driver => Some(Step::Bind(number, driver)),
        }
    }
}

/// Uses the names of the configuration's fields.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LinkUp => write!(f, "link up"),
            Self::Autoprobe(on) => write!(f, "autoprobe {on}"),
            Self::Count(count) => write!(f, "count {count}"),
            Self::Unbind(number) => write!(f, "function {number} unbind"),
            Self::Set(number, FunctionSetting::Mac(mac)) => write!(f, "function {number} mac {}", mac_text(mac)),
            Self::Set(number, FunctionSetting::Vlan(id)) => write!(f, "function {number} vlan {id}"),
            Self::Set(number, FunctionSetting::Trust(on)) => write!(f, "function {number} trust {on}"),
            Self::Set(number, FunctionSetting::SpoofCheck(on)) => write!(f, "function {number} spoofCheck {on}"),
            Self::Override(number, name) => {
                write!(f, "function {number} override {}", name.as_deref().unwrap_or("off"))
            }
            Self::Bind(number, name) => write!(f, "function {number} driver {}", name.as_deref().unwrap_or("default")),
        }
    }
}
