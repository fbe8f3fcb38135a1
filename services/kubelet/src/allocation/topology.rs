//! The topology manager (KEP-693): merges hints into the NUMA affinity of a container. Pure.
//!
//! For each resource, a hint provider lists the possible NUMA masks and marks the preferred ones. The policy decides
//! whether their best intersection is good enough.

use std::collections::BTreeMap;

/// A bit mask of NUMA nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NumaMask(pub u64);

impl NumaMask {
    /// Ignores IDs above 63.
    pub fn of(nodes: impl IntoIterator<Item = usize>) -> Self {
        NumaMask(nodes.into_iter().filter(|n| *n < 64).fold(0, |bits, n| bits | 1 << n))
    }

    pub fn count(self) -> u32 {
        self.0.count_ones()
    }

    pub fn has(self, node: usize) -> bool {
        node < 64 && self.0 & (1 << node) != 0
    }

    pub fn ids(self) -> impl Iterator<Item = usize> {
        (0..64).filter(move |n| self.has(*n))
    }

    /// Lists all non-empty subsets.
    pub fn subsets(self) -> Vec<NumaMask> {
        let ids: Vec<usize> = self.ids().collect();
        let some =
            |bits: u64| NumaMask::of(ids.iter().enumerate().filter(|(i, _)| bits & (1 << i) != 0).map(|(_, n)| *n));
        (1..1u64 << ids.len().min(16)).map(some).collect()
    }

    /// Compares by number of nodes, then by lower IDs.
    fn is_narrower(self, other: NumaMask) -> bool {
        (self.count(), self.0) < (other.count(), other.0)
    }
}

/// A possible NUMA affinity for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopologyHint {
    /// `None` means any node.
    pub nodes: Option<NumaMask>,
    /// True if the provider has no better option.
    pub preferred: bool,
}

/// One provider's hints by resource. `None` means no preference; an empty list means unsatisfiable.
pub type TopologyHints = BTreeMap<String, Option<Vec<TopologyHint>>>;

/// The value of `topologyManagerPolicy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    #[default]
    None,
    /// Uses the best hint even if it is not preferred.
    BestEffort,
    /// Rejects the pod unless the best hint is preferred.
    Restricted,
    /// Like `Restricted`, but also requires a single NUMA node.
    SingleNumaNode,
}

impl Policy {
    pub fn parse(word: &str) -> Option<Self> {
        Some(match word {
            "" | "none" => Policy::None,
            "best-effort" => Policy::BestEffort,
            "restricted" => Policy::Restricted,
            "single-numa-node" => Policy::SingleNumaNode,
            _ => return None,
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NumaInfo {
    pub all: NumaMask,
    /// Distances by (from, to); set only with `prefer-closest-numa-nodes`.
    pub distances: Option<BTreeMap<(usize, usize), u32>>,
}

impl NumaInfo {
    fn distance(&self, nodes: NumaMask) -> Option<f64> {
        let table = self.distances.as_ref()?;
        let pairs = nodes.ids().flat_map(|a| nodes.ids().map(move |b| (a, b)));
        let found: Vec<f64> = pairs.filter_map(|pair| table.get(&pair).map(|d| f64::from(*d))).collect();
        Some(found.iter().sum::<f64>() / f64::from(u32::try_from(found.len().max(1)).unwrap_or(1)))
    }

    /// Compares by number of nodes, then by distance if enabled, then by lower IDs.
    fn better(&self, one: NumaMask, other: NumaMask) -> bool {
        if one.count() == other.count()
            && let (Some(a), Some(b)) = (self.distance(one), self.distance(other))
            && a != b
        {
            return a < b;
        }
        one.is_narrower(other)
    }
}

/// Returns the best merged hint and whether the policy admits the pod.
pub fn merge(policy: Policy, numa: &NumaInfo, providers: &[TopologyHints]) -> (TopologyHint, bool) {
    let anywhere = TopologyHint { nodes: None, preferred: true };
    if policy == Policy::None {
        return (anywhere, true);
    }
    let impossible = TopologyHint { nodes: None, preferred: false };
    let mut lists: Vec<Vec<TopologyHint>> = Vec::new();
    for hints in providers.iter().flat_map(BTreeMap::values) {
        lists.push(match hints {
            None => vec![anywhere],
            Some(list) if list.is_empty() => vec![impossible],
            Some(list) => list.clone(),
        });
    }
    let single = policy == Policy::SingleNumaNode;
    if single {
        // Keep only single-node and "any node" hints.
        lists.iter_mut().for_each(|list| list.retain(|h| h.preferred && h.nodes.is_none_or(|n| n.count() == 1)));
    }
    let fewest = |list: &Vec<TopologyHint>| list.iter().filter_map(|h| h.nodes).map(NumaMask::count).min().unwrap_or(0);
    let needed = lists.iter().map(fewest).max().unwrap_or(0);
    let mut best: Option<TopologyHint> = None;
    each_combination(&lists, &mut Vec::new(), &mut |chosen| {
        let candidate = intersection(numa.all, chosen);
        if candidate.nodes.is_some_and(|n| n.count() > 0) && best.is_none_or(|b| wins(numa, needed, b, candidate)) {
            best = Some(candidate);
        }
    });
    let mut best = best.unwrap_or(TopologyHint { nodes: Some(numa.all), preferred: false });
    if single && best.nodes == Some(numa.all) {
        best.nodes = None;
    }
    (best, policy == Policy::BestEffort || best.preferred)
}

fn each_combination(
    lists: &[Vec<TopologyHint>],
    chosen: &mut Vec<TopologyHint>,
    visit: &mut impl FnMut(&[TopologyHint]),
) {
    let Some((first, rest)) = lists.split_first() else { return visit(chosen) };
    for hint in first {
        chosen.push(*hint);
        each_combination(rest, chosen, visit);
        chosen.pop();
    }
}

/// Intersects the hints. The result is preferred only if all are preferred and have the same mask.
fn intersection(all: NumaMask, chosen: &[TopologyHint]) -> TopologyHint {
    let sets: Vec<NumaMask> = chosen.iter().filter_map(|h| h.nodes).collect();
    let agree = sets.windows(2).all(|pair| pair[0] == pair[1]);
    let nodes = sets.iter().fold(all, |common, set| NumaMask(common.0 & set.0));
    TopologyHint { nodes: Some(nodes), preferred: agree && chosen.iter().all(|h| h.preferred) }
}

/// Checks whether `candidate` beats `best`. Among non-preferred hints, the one closest in size to what the most
/// demanding resource needs wins.
fn wins(numa: &NumaInfo, needed: u32, best: TopologyHint, candidate: TopologyHint) -> bool {
    let (Some(old), Some(new)) = (best.nodes, candidate.nodes) else { return best.nodes.is_none() };
    if best.preferred != candidate.preferred {
        return candidate.preferred;
    }
    if candidate.preferred || old.count() > needed {
        return numa.better(new, old);
    }
    if old.count() == needed {
        return new.count() == needed && numa.better(new, old);
    }
    match (new.count().cmp(&needed), new.count().cmp(&old.count())) {
        (std::cmp::Ordering::Greater, _) => false,
        (std::cmp::Ordering::Equal, _) | (_, std::cmp::Ordering::Greater) => true,
        (_, std::cmp::Ordering::Less) => false,
        (_, std::cmp::Ordering::Equal) => numa.better(new, old),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hint(nodes: &[usize], preferred: bool) -> TopologyHint {
        TopologyHint { nodes: Some(NumaMask::of(nodes.iter().copied())), preferred }
    }

    /// The nodes, whether they are preferred, and whether the pod is admitted.
    type Merged = (Option<Vec<usize>>, bool, bool);

    /// Hints per resource; `None` means no preference.
    type Lists = Vec<Option<Vec<TopologyHint>>>;

    fn run(policy: Policy, lists: &[Option<Vec<TopologyHint>>]) -> Merged {
        let numa = NumaInfo { all: NumaMask::of(0..2), distances: None };
        let providers: Vec<TopologyHints> =
            lists.iter().map(|l| TopologyHints::from([("r".to_owned(), l.clone())])).collect();
        let (hint, admitted) = merge(policy, &numa, &providers);
        (hint.nodes.map(|n| n.ids().collect()), hint.preferred, admitted)
    }

    #[test]
    fn merge_selects_best_hint() {
        let either = || Some(vec![hint(&[0], true), hint(&[1], true), hint(&[0, 1], false)]);
        let second = || Some(vec![hint(&[1], true), hint(&[0, 1], false)]);
        let both = || Some(vec![hint(&[0, 1], true)]);
        let rows: Vec<(Policy, Lists, Merged)> = vec![
            (Policy::None, vec![either(), Some(vec![])], (None, true, true)),
            (Policy::BestEffort, vec![either()], (Some(vec![0]), true, true)),
            (Policy::BestEffort, vec![either(), second()], (Some(vec![1]), true, true)),
            (Policy::BestEffort, vec![None, second()], (Some(vec![1]), true, true)),
            (Policy::BestEffort, vec![either(), both()], (Some(vec![0, 1]), false, true)),
            (Policy::Restricted, vec![either(), both()], (Some(vec![0, 1]), false, false)),
            (Policy::Restricted, vec![both()], (Some(vec![0, 1]), true, true)),
            (Policy::SingleNumaNode, vec![both()], (None, false, false)),
            (Policy::SingleNumaNode, vec![either(), second()], (Some(vec![1]), true, true)),
            (Policy::SingleNumaNode, vec![None], (None, true, true)),
            (Policy::SingleNumaNode, vec![Some(vec![])], (None, false, false)),
            (Policy::Restricted, vec![Some(vec![]), either()], (Some(vec![0]), false, false)),
            (Policy::Restricted, vec![], (Some(vec![0, 1]), true, true)),
        ];
        for (policy, lists, expected) in rows {
            assert_eq!(run(policy, &lists), expected, "{policy:?} {lists:?}");
        }
    }

    #[test]
    fn prefers_closest_numa_nodes_when_enabled() {
        let far = |a: usize, b: usize| {
            if a == b {
                10
            } else if a.abs_diff(b) == 2 {
                11
            } else {
                20
            }
        };
        let distances = (0..4).flat_map(|a| (0..4).map(move |b| ((a, b), far(a, b)))).collect();
        let hints = TopologyHints::from([("r".into(), Some(vec![hint(&[0, 1], true), hint(&[1, 3], true)]))]);
        let plain = NumaInfo { all: NumaMask::of(0..4), distances: None };
        let near = NumaInfo { distances: Some(distances), ..plain.clone() };
        let best = |numa: &NumaInfo| merge(Policy::BestEffort, numa, std::slice::from_ref(&hints)).0.nodes;
        assert_eq!((best(&plain), best(&near)), (Some(NumaMask::of([0, 1])), Some(NumaMask::of([1, 3]))));
    }

    #[test]
    fn enumerates_all_subsets() {
        assert_eq!(NumaMask::of([1, 3]).subsets(), [NumaMask::of([1]), NumaMask::of([3]), NumaMask::of([1, 3])]);
    }
}
