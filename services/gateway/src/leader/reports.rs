//! Decides which statuses and Events to write, and in which order. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use apimachinery::meta;
use serde_json::Value;

use crate::compile::{Compiled, NO_ADDRESS, Problem};

/// The time that the load balancer has to assign an address before its lack is worth a warning.
const ADDRESS_GRACE: Duration = Duration::from_secs(15);

pub enum Report<'a> {
    Status(&'a Value),
    Warning(&'a Problem),
}

#[derive(Default)]
pub struct Reports {
    hasher: RandomState,
    /// The hashes of the current warnings that have had their Event.
    warned: BTreeSet<u64>,
    without_address_since: Option<Instant>,
    /// The time at which the warnings that are held back become due.
    pub next_due: Option<Instant>,
}

impl Reports {
    /// Lists the reports to write. Namespaces take turns, so that one with thousands delays no other.
    pub fn due<'a>(&mut self, compiled: &'a Compiled, now: Instant) -> Vec<(&'a Value, Report<'a>)> {
        let lacks_address = compiled.warnings.iter().any(|(_, problem)| problem.reason == NO_ADDRESS);
        self.without_address_since = lacks_address.then_some(self.without_address_since.unwrap_or(now));
        self.next_due = self.without_address_since.map(|since| since + ADDRESS_GRACE).filter(|due| now < *due);
        let mut due: Vec<_> = compiled.statuses.iter().map(|(object, new)| (&**object, Report::Status(new))).collect();
        let before = std::mem::take(&mut self.warned);
        for (object, problem) in &compiled.warnings {
            if before.contains(&self.hash(object, problem)) {
                self.sent(object, problem);
            } else if problem.reason != NO_ADDRESS || self.next_due.is_none() {
                due.push((&**object, Report::Warning(problem)));
            }
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut turn = |object| *counts.entry(meta::namespace(object)).and_modify(|count| *count += 1).or_default();
        let mut turns: Vec<_> = due.into_iter().map(|report| (turn(report.0), report)).collect();
        turns.sort_by_key(|(turn, _)| *turn);
        turns.into_iter().map(|(_, report)| report).collect()
    }

    /// Notes that a warning needs no other Event for as long as it lasts.
    pub fn sent(&mut self, object: &Value, problem: &Problem) {
        self.warned.insert(self.hash(object, problem));
    }

    fn hash(&self, object: &Value, problem: &Problem) -> u64 {
        self.hasher.hash_one((meta::uid(object), &problem.message))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn warnings(namespaces: &[&str], reason: &'static str) -> Compiled {
        let object = |namespace| Arc::new(serde_json::json!({"metadata": {"namespace": namespace}}));
        let warning = |namespace| (object(namespace), Problem { reason, message: String::new() });
        Compiled { warnings: namespaces.iter().map(warning).collect(), ..Compiled::default() }
    }

    #[test]
    fn namespaces_take_turns() {
        let compiled = warnings(&["a", "a", "a", "b"], "Other");
        let due = Reports::default().due(&compiled, Instant::now());
        assert_eq!(due.iter().map(|(object, _)| meta::namespace(object)).collect::<String>(), "abaa");
    }

    #[test]
    fn the_lack_of_an_address_is_told_once_and_only_if_it_lasts() {
        let compiled = warnings(&["a"], NO_ADDRESS);
        let mut reports = Reports::default();
        assert!(reports.due(&compiled, Instant::now()).is_empty());
        let later = reports.next_due.unwrap();
        assert_eq!(reports.due(&compiled, later).len(), 1);
        reports.sent(&compiled.warnings[0].0, &compiled.warnings[0].1);
        assert!(reports.due(&compiled, later).is_empty() && reports.next_due.is_none());
    }
}
