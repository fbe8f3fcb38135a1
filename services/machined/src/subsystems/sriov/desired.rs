//! Matches the entries of `machine.devices.sriov` to cards. Pure.

use std::collections::BTreeMap;
use std::mem::discriminant;

use device_api::Device;
use machine_config::SriovCard;
use netlink::FunctionSetting;
use serde::{Deserialize, Serialize};

use super::problem::{Fault, Problem};

/// The configuration of one virtual function. Whatever it does not mention is left as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DesiredFunction {
    pub(super) settings: Vec<FunctionSetting>,
    pub(super) driver: Option<String>,
}

/// The functions that machined has configured, by the address of their card.
pub(super) type Record = BTreeMap<String, Vec<DesiredFunction>>;

/// A card, and the functions that it should have.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) address: String,
    /// The index of its entry; `None` if it has lost it.
    pub(super) entry: Option<usize>,
    pub(super) functions: Vec<DesiredFunction>,
}

impl Job {
    pub(super) fn problem(&self, fault: Fault) -> Problem {
        Problem { entry: self.entry, card: Some(self.address.clone()), fault }
    }
}

impl DesiredFunction {
    fn of(entry: &SriovCard, number: u16) -> Self {
        let own = entry.functions.get(&number).unwrap_or(&entry.defaults);
        let all = &entry.defaults;
        // Some cards refuse a spoof check while the function has no address.
        let settings = [
            own.mac.map(FunctionSetting::Mac),
            own.vlan.or(all.vlan).map(FunctionSetting::Vlan),
            own.trust.or(all.trust).map(FunctionSetting::Trust),
            own.spoof_check.or(all.spoof_check).map(FunctionSetting::SpoofCheck),
        ];
        Self { settings: settings.into_iter().flatten().collect(), driver: own.driver.clone().or(all.driver.clone()) }
    }

    /// Lists the settings of `earlier` that are no longer mentioned.
    pub(super) fn dropped<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = FunctionSetting> + 'a {
        let is_dropped = |old: &FunctionSetting| self.settings.iter().all(|new| discriminant(new) != discriminant(old));
        earlier.settings.iter().copied().filter(is_dropped)
    }

    /// Adds what may still have to be undone of `earlier`.
    pub(super) fn with(&self, earlier: &Self) -> Self {
        let settings = self.settings.iter().copied().chain(self.dropped(earlier)).collect();
        Self { settings, driver: self.driver.clone().or(earlier.driver.clone()) }
    }
}

/// Lists the cards to converge. A card without an entry is among them only if the record has it, and one whose entry is
/// in doubt stays as it is.
pub(super) fn jobs(entries: &[SriovCard], devices: &[Device], record: &Record) -> (Vec<Job>, Vec<Problem>) {
    let mut jobs = Vec::new();
    let mut problems = Vec::new();
    let mut is_used = vec![false; entries.len()];
    for device in devices.iter().filter(|device| device.sriov.is_some()) {
        let problem = |entry, fault| Problem { entry: Some(entry), card: Some(device.address.clone()), fault };
        let mut chosen = None;
        let known_problems = problems.len();
        for (index, entry) in entries.iter().enumerate() {
            match (entry.selector.matches(device), chosen) {
                (Ok(false), _) => continue,
                (Ok(true), None) => chosen = Some(index),
                (Ok(true), Some(first)) => problems.push(problem(index, Fault::SelectedTwice(first))),
                (Err(error), _) => problems.push(problem(index, Fault::Selector(error.to_string()))),
            }
            is_used[index] = true;
        }
        if problems.len() == known_problems && (chosen.is_some() || record.contains_key(&device.address)) {
            let entry = chosen.map(|index| &entries[index]);
            let functions =
                entry.into_iter().flat_map(|entry| (0..entry.count).map(move |n| DesiredFunction::of(entry, n)));
            jobs.push(Job { address: device.address.clone(), entry: chosen, functions: functions.collect() });
        }
    }
    let unused = (0..entries.len()).filter(|index| !is_used[*index]);
    problems.extend(unused.map(|index| Problem { entry: Some(index), card: None, fault: Fault::NoCard }));
    (jobs, problems)
}
