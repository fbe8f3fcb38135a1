//! Decides which statuses and warning Events the gateway's leader writes for Ingresses, Gateways and routes, and in
//! which order. This file does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use apimachinery::meta;
use serde_json::Value;

use crate::compile::{Compiled, NO_ADDRESS, Problem};

/// How long the load balancer may take to assign an address before a warning is recorded.
const ADDRESS_GRACE: Duration = Duration::from_secs(15);

pub enum Report<'a> {
    Status(&'a Value),
    Warning(&'a Problem),
}

#[derive(Default)]
pub struct Reports {
    hasher: RandomState,
    /// The hashes of the current warnings for which an Event has been recorded.
    warned: BTreeSet<u64>,
    /// The time since which some object has lacked a load balancer address.
    without_address_since: Option<Instant>,
    /// The time at which the warnings about missing addresses become due, if they are being held back.
    pub next_due: Option<Instant>,
}

impl Reports {
    /// Lists the reports to write, each with its object. The order is round-robin by namespace, so that a namespace
    /// with thousands of reports does not delay the others.
    pub fn due<'a>(&mut self, compiled: &'a Compiled, now: Instant) -> Vec<(&'a Value, Report<'a>)> {
        let lacks_address = compiled.warnings.iter().any(|(_, problem)| problem.reason == NO_ADDRESS);
        self.without_address_since = if lacks_address { self.without_address_since.or(Some(now)) } else { None };
        self.next_due = self.without_address_since.map(|since| since + ADDRESS_GRACE).filter(|due| now < *due);
        let mut due: Vec<_> = compiled.statuses.iter().map(|(object, new)| (&**object, Report::Status(new))).collect();
        // Rebuild `warned`, so that a problem that was solved is reported again if it returns.
        let already_sent = std::mem::take(&mut self.warned);
        for (object, problem) in &compiled.warnings {
            let is_in_grace_period = problem.reason == NO_ADDRESS && self.next_due.is_some();
            if already_sent.contains(&self.hash(object, problem)) {
                self.mark_sent(object, problem);
            } else if !is_in_grace_period {
                due.push((&**object, Report::Warning(problem)));
            }
        }
        // Round n holds the nth report of each namespace.
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut rounds: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (object, report) in due {
            let count = counts.entry(meta::namespace(object)).or_default();
            rounds.entry(*count).or_default().push((object, report));
            *count += 1;
        }
        rounds.into_values().flatten().collect()
    }

    /// Notes that the Event for a warning has been recorded. It is not repeated for as long as the problem lasts.
    pub fn mark_sent(&mut self, object: &Value, problem: &Problem) {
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
    fn namespaces_are_served_round_robin() {
        let compiled = warnings(&["a", "a", "a", "b"], "Other");
        let due = Reports::default().due(&compiled, Instant::now());
        assert_eq!(due.iter().map(|(object, _)| meta::namespace(object)).collect::<String>(), "abaa");
    }

    #[test]
    fn the_lack_of_an_address_is_reported_once_and_only_if_it_lasts() {
        let compiled = warnings(&["a"], NO_ADDRESS);
        let mut reports = Reports::default();
        assert!(reports.due(&compiled, Instant::now()).is_empty());
        let later = reports.next_due.unwrap();
        assert_eq!(reports.due(&compiled, later).len(), 1);
        reports.mark_sent(&compiled.warnings[0].0, &compiled.warnings[0].1);
        assert!(reports.due(&compiled, later).is_empty() && reports.next_due.is_none());
    }
}
