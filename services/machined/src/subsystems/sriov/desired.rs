//! Matches the entries of `machine.devices.sriov` to physical functions (PFs), which are usually ports of NICs.
//! "Function" alone means a virtual function. This module does no I/O.

use std::collections::BTreeMap;
use std::mem::discriminant;

use device_api::Device;
use machine_config::SriovCard;
use netlink::FunctionSetting;
use serde::{Deserialize, Serialize};

use super::problem::{Problem, Reason};

/// The configuration of one virtual function. Settings that are not listed are left as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DesiredFunction {
    pub(super) settings: Vec<FunctionSetting>,
    pub(super) driver: Option<String>,
}

/// The functions that machined has configured, by the address of their PF.
pub(super) type Record = BTreeMap<String, Vec<DesiredFunction>>;

/// A PF, and the functions that it should have.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) address: String,
    /// The index of the PF's entry in the configuration; `None` if the PF no longer has an entry.
    pub(super) entry: Option<usize>,
    pub(super) functions: Vec<DesiredFunction>,
}

impl Job {
    pub(super) fn problem(&self, reason: Reason) -> Problem {
        Problem { entry: self.entry, pf: Some(self.address.clone()), reason }
    }
}

impl DesiredFunction {
    /// Combines the entry's settings for the function `number` with the entry's defaults.
    fn of(entry: &SriovCard, number: u16) -> Self {
        let own = entry.functions.get(&number).unwrap_or(&entry.defaults);
        let defaults = &entry.defaults;
        // The MAC address comes first, because some PFs refuse the spoof check while the function has no address.
        let settings = [
            own.mac.map(FunctionSetting::Mac),
            own.vlan.or(defaults.vlan).map(FunctionSetting::Vlan),
            own.trust.or(defaults.trust).map(FunctionSetting::Trust),
            own.spoof_check.or(defaults.spoof_check).map(FunctionSetting::SpoofCheck),
        ];
        Self {
            settings: settings.into_iter().flatten().collect(),
            driver: own.driver.clone().or(defaults.driver.clone()),
        }
    }

    /// Lists the settings of `earlier` for which `self` has no value, such as a VLAN that is no longer configured.
    pub(super) fn dropped<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = FunctionSetting> + 'a {
        let is_dropped = |old: &FunctionSetting| self.settings.iter().all(|new| discriminant(new) != discriminant(old));
        earlier.settings.iter().copied().filter(is_dropped)
    }

    /// Returns this configuration, with the settings and the driver that it lacks filled in from `earlier`. The result
    /// lists everything that may have to be undone later.
    pub(super) fn merged_with(&self, earlier: &Self) -> Self {
        let settings = self.settings.iter().copied().chain(self.dropped(earlier)).collect();
        Self { settings, driver: self.driver.clone().or(earlier.driver.clone()) }
    }
}

/// Lists the PFs to reconcile. A PF without an entry is included only if `record` shows that machined configured it
/// earlier. A PF is left alone if several entries select it, or if evaluating a selector fails.
pub(super) fn jobs(entries: &[SriovCard], devices: &[Device], record: &Record) -> (Vec<Job>, Vec<Problem>) {
    let mut jobs = Vec::new();
    let mut problems = Vec::new();
    let mut is_used = vec![false; entries.len()];
    for device in devices.iter().filter(|device| device.sriov.is_some()) {
        let problem = |entry, reason| Problem { entry: Some(entry), pf: Some(device.address.clone()), reason };
        let mut chosen = None;
        let earlier_problems = problems.len();
        for (index, entry) in entries.iter().enumerate() {
            match (entry.selector.matches(device), chosen) {
                (Ok(false), _) => continue,
                (Ok(true), None) => chosen = Some(index),
                (Ok(true), Some(first)) => problems.push(problem(index, Reason::SelectedTwice(first))),
                (Err(error), _) => problems.push(problem(index, Reason::Selector(error.to_string()))),
            }
            is_used[index] = true;
        }
        let has_problem = problems.len() > earlier_problems;
        if !has_problem && (chosen.is_some() || record.contains_key(&device.address)) {
            let functions = match chosen.map(|index| &entries[index]) {
                Some(entry) => (0..entry.count).map(|number| DesiredFunction::of(entry, number)).collect(),
                None => Vec::new(),
            };
            jobs.push(Job { address: device.address.clone(), entry: chosen, functions });
        }
    }
    let unused = (0..entries.len()).filter(|index| !is_used[*index]);
    problems.extend(unused.map(|index| Problem { entry: Some(index), pf: None, reason: Reason::NoMatchingDevice }));
    (jobs, problems)
}
