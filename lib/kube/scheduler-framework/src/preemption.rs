//! Implements the DefaultPreemption plugin, which finds a node that an unschedulable pod would fit on after pods of
//! lower priority (the *victims*) are deleted. This module only decides and does no I/O.
//!
//! A *dry run* removes the victims from one node in the cache, runs the same filters as the scheduling cycle, and puts
//! the pods back. A *slot* is the index of a node in the cache.

use std::cmp::{Ordering, Reverse};
use std::sync::Arc;

use crate::cache::Cache;
use crate::candidate::{Candidate, DryRun};
use crate::cycle::{Attempt, FitError, Rotation};
use crate::pod::Pod;

/// Preemption is not possible or does not help.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoCandidate {
    /// Text that upstream puts after "preemption:" in events and conditions.
    pub message: String,
    /// Set if the search found no node, which makes an earlier nomination of the pod obsolete.
    pub clear_nomination: bool,
}

/// Finds the node where preemption does the least harm.
///
/// # Errors
/// The pod must not preempt others, or no node would fit it.
pub fn find_candidate(
    attempt: &Attempt<'_>,
    cache: &mut Cache,
    fit_error: &FitError,
    rotation: &mut Rotation,
) -> Result<Candidate, NoCandidate> {
    let pod = attempt.pod;
    attempt.prepare(cache);
    if pod.spec.never_preempts {
        return Err(not_eligible("preemptionPolicy=Never."));
    }
    if has_terminating_victims(pod, cache, fit_error) {
        return Err(not_eligible("a terminating pod on the nominated node."));
    }
    let num_all_nodes = cache.order().len();
    // Only the nodes whose rejection can be resolved by deleting pods are searched.
    let slots = &fit_error.resolvable;
    let enough = num_candidates(attempt, slots.len());
    let start = rotation.pick(slots.len());
    let mut failure = FitError::new(num_all_nodes);
    let mut dry_runs = Vec::new();
    let mut without_violations = 0;
    // If no candidate is found, this is the number of nodes that were not searched.
    let mut not_simulated = num_all_nodes;
    for offset in 0..slots.len() {
        let slot = slots[(start + offset) % slots.len()];
        let dry_run = dry_run(attempt, cache, slot);
        match &*dry_run {
            Ok(candidate) => {
                without_violations += usize::from(candidate.pdb_violations == 0);
                dry_runs.push(dry_run);
                // Stop once there are enough candidates and at least one of them violates no disruption budget.
                if without_violations > 0 && dry_runs.len() >= enough {
                    break;
                }
            }
            Err(reasons) => {
                not_simulated -= 1;
                for reason in reasons {
                    failure.add_reason(reason.clone(), 1);
                }
            }
        }
    }
    // `dry_runs` holds only successful runs, so each of them yields a candidate.
    let candidates = dry_runs.iter().filter_map(|dry_run| DryRun::as_ref(dry_run).ok());
    let Some(best) = select_candidate(candidates) else {
        failure.add_reason("Preemption is not helpful for scheduling", not_simulated);
        return Err(NoCandidate { message: failure.message(), clear_nomination: true });
    };
    // Pods of lower priority that are nominated to the same node lose their nomination.
    let mut candidate = best.clone();
    let has_lower_priority = |other: &&Arc<Pod>| other.spec.priority < pod.spec.priority;
    let nominated = cache.nominated_pods(&candidate.node).iter();
    candidate.displaced_nominations = nominated.filter(has_lower_priority).cloned().collect();
    Ok(candidate)
}

fn not_eligible(reason: &str) -> NoCandidate {
    NoCandidate { message: format!("not eligible due to {reason}"), clear_nomination: false }
}

/// Tells whether earlier victims of the pod are still terminating on its nominated node. Returns false if preemption
/// can no longer make the pod fit on that node, because waiting for the victims would be pointless.
fn has_terminating_victims(pod: &Pod, cache: &Cache, fit_error: &FitError) -> bool {
    let Some(slot) = cache.slot(pod.nominated_node_name()) else { return false };
    fit_error.resolvable.contains(&slot)
        && cache.node_info(slot).pods.iter().any(|p| p.preempted && p.spec.priority < pod.spec.priority)
}

/// Number of candidates after which the search stops.
fn num_candidates(attempt: &Attempt<'_>, num_nodes: usize) -> usize {
    let by_percentage = num_nodes * attempt.profile.min_candidate_nodes_percentage / 100;
    by_percentage.max(attempt.profile.min_candidate_nodes_absolute).min(num_nodes)
}

/// Calls [`select_victims_on_node`] unless the equivalence cache, which keeps the results for equivalent pods, has
/// the result already.
fn dry_run(attempt: &Attempt<'_>, cache: &mut Cache, slot: usize) -> Arc<DryRun> {
    let budgets_version = cache.budgets.version();
    if let Some(known) = cache.equivalence_cache.dry_run(slot, cache.node_info(slot), budgets_version) {
        return known;
    }
    let dry_run = Arc::new(cache.simulate(slot, |cache| select_victims_on_node(attempt, cache, slot)));
    // The equivalence cache is moved out, so that it can be changed while `cache` is borrowed.
    let mut equivalence_cache = std::mem::take(&mut cache.equivalence_cache);
    equivalence_cache.insert_dry_run(slot, cache.node_info(slot), budgets_version, &dry_run);
    cache.equivalence_cache = equivalence_cache;
    dry_run
}

/// Finds a minimal set of victims. It removes all pods of lower priority, and then puts back as many as still fit
/// beside the pod. Pods whose deletion would violate a disruption budget are put back before the remaining pods. Within
/// each of these two groups, the more important pods are put back first.
fn select_victims_on_node(attempt: &Attempt<'_>, cache: &mut Cache, slot: usize) -> DryRun {
    let priority = attempt.pod.spec.priority;
    let node = Arc::clone(&cache.node_info(slot).node.name);
    let mut potential_victims: Vec<Arc<Pod>> =
        cache.node_info(slot).pods.iter().filter(|p| p.spec.priority < priority).cloned().collect();
    if potential_victims.is_empty() {
        return Err(vec!["No preemption victims found for incoming pod".into()]);
    }
    // The most important pod comes first. The UID makes the order deterministic.
    potential_victims.sort_by(|a, b| most_important_first(a, b).then(a.uid.cmp(&b.uid)));
    for pod in &potential_victims {
        cache.remove_pod(&pod.uid);
    }
    if let Err((_, status)) = attempt.run_filters_with_nominated_pods(cache, slot) {
        for pod in potential_victims {
            cache.add_pod(pod);
        }
        return Err(status.reasons);
    }
    let violations = cache.budgets.violations(potential_victims.iter().map(|pod| &**pod));
    let mut candidate = Candidate { node, victims: Vec::new(), pdb_violations: 0, displaced_nominations: Vec::new() };
    // `violations` says for each potential victim whether deleting it would violate a disruption budget.
    for violates in [true, false] {
        for (pod, _) in potential_victims.iter().zip(&violations).filter(|(_, v)| **v == violates) {
            cache.add_pod(Arc::clone(pod));
            if attempt.run_filters_with_nominated_pods(cache, slot).is_err() {
                cache.remove_pod(&pod.uid);
                candidate.pdb_violations += usize::from(violates);
                candidate.victims.push(Arc::clone(pod));
            }
        }
    }
    // Restore the cache.
    for pod in &candidate.victims {
        cache.add_pod(Arc::clone(pod));
    }
    // `select_candidate` expects the most important victim first.
    candidate.victims.sort_by(|a, b| most_important_first(a, b));
    Ok(candidate)
}

fn most_important_first(a: &Pod, b: &Pod) -> Ordering {
    if a.is_more_important_than(b) {
        Ordering::Less
    } else if b.is_more_important_than(a) {
        Ordering::Greater
    } else {
        Ordering::Equal
    }
}

/// Selects the best candidate by upstream's criteria, in this order: fewest violated disruption budgets, lowest
/// priority of the most important victim, lowest sum of priorities, fewest victims, latest start of the most important
/// victims.
fn select_candidate<'p>(candidates: impl Iterator<Item = &'p Candidate>) -> Option<&'p Candidate> {
    // The offset makes all priorities non-negative, so that an additional victim never lowers the sum.
    let weight = |pod: &Arc<Pod>| i128::from(pod.spec.priority) + i128::from(i32::MAX) + 1;
    candidates.min_by_key(|candidate| {
        let highest = candidate.victims.first().map_or(i64::MIN, |pod| pod.spec.priority);
        let sum: i128 = candidate.victims.iter().map(weight).sum();
        let most_important = candidate.victims.iter().filter(|pod| pod.spec.priority == highest);
        let earliest_start = most_important.map(|pod| pod.start_time).min().unwrap_or(i64::MAX);
        (candidate.pdb_violations, highest, sum, candidate.victims.len(), Reverse(earliest_start))
    })
}

#[cfg(test)]
#[path = "preemption_tests.rs"]
mod tests;
