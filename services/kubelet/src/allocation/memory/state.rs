//! `memory_manager_state`: the memory manager's checkpoint, in upstream's format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::super::checkpoint::{self, Checkpoint, list, map};
use crate::allocation::error::CheckpointError;

pub const FILE: &str = "memory_manager_state";

/// Accounting for one memory type on one NUMA node, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MemoryTable {
    pub total: u64,
    pub system_reserved: u64,
    pub allocatable: u64,
    /// Currently allocated to containers.
    pub reserved: u64,
    pub free: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NumaNodeState {
    pub number_of_assignments: u64,
    /// Keyed by `memory` or `hugepages-<size>`.
    pub memory_map: BTreeMap<String, MemoryTable>,
    /// The NUMA nodes in this node's group, including itself.
    pub cells: Vec<usize>,
}

/// An allocation of `size` bytes of one memory type across a set of NUMA nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Block {
    #[serde(rename = "numaAffinity")]
    pub nodes: Vec<usize>,
    #[serde(rename = "type")]
    pub kind: String,
    pub size: u64,
}

/// Keyed by pod UID, then container name.
pub type Entries = BTreeMap<String, BTreeMap<String, Vec<Block>>>;

pub type NumaNodeMap = BTreeMap<usize, NumaNodeState>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub nodes: NumaNodeMap,
    pub entries: Entries,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemoryManagerCheckpoint {
    policy_name: String,
    machine_state: NumaNodeMap,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    entries: Entries,
    checksum: u32,
}

impl Checkpoint for MemoryManagerCheckpoint {
    const PREFIX: &str = "[memorymanager] ";

    fn policy(&self) -> &str {
        &self.policy_name
    }

    fn checksum(&mut self) -> &mut u32 {
        &mut self.checksum
    }

    fn text(&self) -> String {
        let nodes = map(self.machine_state.iter().map(|(id, node)| (id, node_text(node))));
        let containers = |all: &BTreeMap<String, Vec<Block>>| {
            map(all.iter().map(|(name, blocks)| (name, list(blocks.iter().map(block_text)))))
        };
        format!(
            "(*state.MemoryManagerCheckpoint){{PolicyName:(string){} MachineState:(state.NUMANodeMap){nodes} \
             Entries:(state.ContainerMemoryAssignments){} Checksum:(checksum.Checksum)0}}",
            self.policy_name,
            map(self.entries.iter().map(|(pod, all)| (pod, containers(all)))),
        )
    }
}

fn node_text(node: &NumaNodeState) -> String {
    let tables = map(node.memory_map.iter().map(|(kind, t)| {
        let amounts = format!(
            "TotalMemSize:(uint64){} SystemReserved:(uint64){} Allocatable:(uint64){} Reserved:(uint64){} Free:(uint64){}",
            t.total, t.system_reserved, t.allocatable, t.reserved, t.free
        );
        (kind, format!("<*>{{{amounts}}}"))
    }));
    format!(
        "<*>{{NumberOfAssignments:(int){} MemoryMap:(map[v1.ResourceName]*state.MemoryTable){tables} Cells:([]int){}}}",
        node.number_of_assignments,
        list(&node.cells)
    )
}

fn block_text(block: &Block) -> String {
    let Block { nodes, kind, size } = block;
    format!("{{NUMAAffinity:([]int){} Type:(v1.ResourceName){kind} Size:(uint64){size}}}", list(nodes))
}

pub fn encode(policy: &str, state: &State) -> Result<String, CheckpointError> {
    checkpoint::encode(MemoryManagerCheckpoint {
        policy_name: policy.to_owned(),
        machine_state: state.nodes.clone(),
        entries: state.entries.clone(),
        checksum: 0,
    })
}

pub fn decode(text: &str, policy: &str) -> Result<State, CheckpointError> {
    let file: MemoryManagerCheckpoint = checkpoint::decode(text, policy)?;
    Ok(State { nodes: file.machine_state, entries: file.entries })
}

#[cfg(test)]
mod tests {
    use super::*;

    const THEIRS: &str = r#"{"policyName":"static","machineState":{"0":{"numberOfAssignments":0,"memoryMap":{"memory":{"total":2048,"systemReserved":512,"allocatable":1536,"reserved":512,"free":1024}},"cells":[]}},"entries":{"pod":{"container1":[{"numaAffinity":[0],"type":"memory","size":512}]}},"checksum":4215593881}"#;

    #[test]
    fn upstream_memory_checkpoint_round_trips() {
        assert_eq!(encode("static", &decode(THEIRS, "static").unwrap()).unwrap(), THEIRS);
    }

    #[test]
    fn invalid_memory_checkpoint_is_rejected() {
        assert_eq!(
            decode(THEIRS, "None").unwrap_err().to_string(),
            "[memorymanager] configured policy \"None\" differs from state checkpoint policy \"static\""
        );
        assert_eq!(
            decode(&THEIRS.replace("1024", "1025"), "static").unwrap_err().to_string(),
            "checkpoint is corrupted"
        );
    }
}
