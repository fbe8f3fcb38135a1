//! NUMA node selection and accounting for the memory manager. Pure.
//!
//! A NUMA node serves either single-node allocations or cross-node allocations of one fixed group (KEP-1769), so a
//! container's memory never spreads further than guaranteed.

use std::collections::BTreeMap;

use super::super::topology::{NumaMask, TopologyHint};
use super::state::{Block, NumaNodeMap, State};
use crate::allocation::error::{AllocationError, CheckpointError};

/// Requested bytes by memory type.
pub type MemoryRequests = BTreeMap<String, u64>;

/// Bytes reusable from a pod's init containers, by NUMA mask and memory type.
pub type Reusable = BTreeMap<(NumaMask, String), u64>;

fn sum(nodes: &NumaNodeMap, set: NumaMask, amount: impl Fn(&super::state::NumaNodeState) -> u64) -> u64 {
    set.ids().filter_map(|id| nodes.get(&id)).map(amount).sum()
}

fn free(nodes: &NumaNodeMap, set: NumaMask, kind: &str) -> u64 {
    sum(nodes, set, |n| n.memory_map.get(kind).map_or(0, |t| t.free))
}

/// Checks that an allocation on `set` respects the existing groups.
fn allowed(nodes: &NumaNodeMap, set: NumaMask) -> bool {
    let single = set.count() == 1;
    set.ids().filter_map(|id| nodes.get(&id)).all(|node| {
        let group = NumaMask::of(node.cells.iter().copied());
        if single { group.count() <= 1 } else { node.number_of_assignments == 0 || group == set }
    })
}

/// Lists the NUMA masks that can satisfy the request; the narrowest are preferred.
pub fn hints(nodes: &NumaNodeMap, requested: &MemoryRequests, reusable: &Reusable) -> Vec<TopologyHint> {
    let all = NumaMask::of(nodes.keys().copied());
    let could = |set: &NumaMask| {
        let all = |kind: &str| sum(nodes, *set, |n| n.memory_map.get(kind).map_or(0, |t| t.allocatable));
        requested.iter().all(|(kind, size)| all(kind) >= *size)
    };
    let large: Vec<NumaMask> = all.subsets().into_iter().filter(could).collect();
    let fewest = large.iter().map(|set| set.count()).min().unwrap_or(all.count());
    let has = |set: NumaMask| {
        requested.iter().all(|(kind, size)| {
            let again = reusable.get(&(set, kind.clone())).copied().unwrap_or(0);
            free(nodes, set, kind) + again >= *size
        })
    };
    let possible = large.into_iter().filter(|set| allowed(nodes, *set) && has(*set));
    possible.map(|set| TopologyHint { nodes: Some(set), preferred: set.count() == fewest }).collect()
}

/// Picks the narrowest hint, preferred ones first.
fn best(hints: Vec<TopologyHint>) -> Option<(NumaMask, bool)> {
    let found = hints.into_iter().filter_map(|h| Some((h.nodes?, h.preferred)));
    found.min_by_key(|(set, preferred)| (!preferred, set.count(), set.0))
}

/// Picks NUMA nodes: the topology manager's hint, extended if too small, or the best available if there is no hint.
pub fn choose(
    nodes: &NumaNodeMap,
    requested: &MemoryRequests,
    reusable: &Reusable,
    chosen: TopologyHint,
) -> Result<NumaMask, AllocationError> {
    let (mut set, mut preferred) = match chosen.nodes {
        Some(set) => (set, chosen.preferred),
        None => best(hints(nodes, requested, reusable)).ok_or(AllocationError::NotEnoughMemory)?,
    };
    if !preferred && chosen.preferred {
        return Err(AllocationError::NoPreferredHint);
    }
    if !requested.iter().all(|(kind, size)| free(nodes, set, kind) >= *size) {
        let holds = |hint: &TopologyHint| hint.nodes.is_some_and(|n| n.0 & set.0 == set.0);
        let more = best(hints(nodes, requested, reusable).into_iter().filter(holds).collect());
        let extended = more.ok_or(AllocationError::HintNotExtensible)?;
        let before = std::mem::replace(&mut preferred, extended.1);
        if before && !preferred {
            return Err(AllocationError::NoPreferredExtendedHint);
        }
        set = extended.0;
    }
    if set.count() > 1 && !allowed(nodes, set) {
        return Err(AllocationError::HintViolatesAllocation);
    }
    Ok(set)
}

/// Reserves `size` bytes, filling the nodes in order.
pub fn reserve(nodes: &mut NumaNodeMap, on: &[usize], kind: &str, mut size: u64) {
    for id in on {
        let Some(node) = nodes.get_mut(id) else { continue };
        node.number_of_assignments += 1;
        node.cells = on.to_vec();
        if let Some(table) = node.memory_map.get_mut(kind) {
            let part = size.min(table.free);
            table.free -= part;
            table.reserved += part;
            size -= part;
        }
    }
}

fn unreserve(nodes: &mut NumaNodeMap, block: &Block) {
    let mut size = block.size;
    for id in &block.nodes {
        let Some(node) = nodes.get_mut(id) else { continue };
        node.number_of_assignments = node.number_of_assignments.saturating_sub(1);
        if node.number_of_assignments == 0 {
            node.cells = vec![*id];
        }
        if let Some(table) = node.memory_map.get_mut(&block.kind) {
            let part = size.min(table.reserved);
            table.reserved -= part;
            table.free += part;
            size -= part;
        }
    }
}

pub fn release(state: &mut State, uid: &str) {
    let gone = state.entries.remove(uid).unwrap_or_default();
    gone.values().flatten().for_each(|block| unreserve(&mut state.nodes, block));
}

/// Deducts reused memory from the init containers' blocks so that it is not counted twice.
pub fn deduct_reused(earlier: &mut [&mut Vec<Block>], block: &Block) {
    let mut size = block.size;
    for old in earlier.iter_mut().flat_map(|blocks| blocks.iter_mut()) {
        if old.kind == block.kind && old.nodes == block.nodes {
            let part = size.min(old.size);
            old.size -= part;
            size -= part;
        }
    }
}

/// Validates a restored state by replaying its assignments onto `fresh`.
///
/// # Errors
/// The hardware or the reservation changed, or the checkpoint was edited.
pub fn check(fresh: &NumaNodeMap, state: State) -> Result<State, CheckpointError> {
    let mut expected = fresh.clone();
    for (pod, containers) in &state.entries {
        for (name, blocks) in containers {
            for block in blocks {
                let invalid = |detail: &'static str| CheckpointError::StaleAssignment {
                    pod: pod.clone(),
                    container: name.clone(),
                    missing: detail,
                };
                for id in &block.nodes {
                    let node = expected.get(id).ok_or_else(|| invalid("the NUMA that does not exist"))?;
                    if !node.memory_map.contains_key(&block.kind) {
                        return Err(invalid("memory resource that does not exist"));
                    }
                }
                reserve(&mut expected, &block.nodes, &block.kind, block.size);
            }
        }
    }
    // Compare only group totals: the split within a group depends on allocation order.
    let same = expected.len() == state.nodes.len()
        && expected.iter().all(|(id, node)| {
            let Some(other) = state.nodes.get(id) else { return false };
            let group = NumaMask::of(node.cells.iter().copied());
            let shape = (node.number_of_assignments, group, node.memory_map.len())
                == (other.number_of_assignments, NumaMask::of(other.cells.iter().copied()), other.memory_map.len());
            shape
                && node.memory_map.iter().all(|(kind, a)| {
                    let fixed = other.memory_map.get(kind).is_some_and(|b| {
                        (a.total, a.system_reserved, a.allocatable) == (b.total, b.system_reserved, b.allocatable)
                    });
                    fixed && free(&expected, group, kind) == free(&state.nodes, group, kind)
                })
        });
    match same {
        true => Ok(state),
        false => Err(CheckpointError::MemoryChanged),
    }
}
