//! Decides whether a node can take another volume: by its free space, and by the namespace's budget, which is a limit
//! on the number of volumes.
//!
//! The scheduler chooses the node for most claims. The controller chooses only for a class with `volumeBindingMode:
//! Immediate`. All functions are pure.

use std::time::Duration;

use api_types::Meta as _;
use controller::Informer;
use node_services::budget::{self, Factor};
use serde_json::Value;
use storage_api::{Disk, LocalSnapshot, LocalVolume, Spec, StorageNode};

use super::indexes;
use super::kinds::{Namespace, Node, StorageClass, format_bytes};
use super::plan::Plan;
use super::request::{ProvisionError, SIZE_FIELD};

/// The number of volumes and snapshots that one namespace may have on one node. A label on the Namespace can multiply
/// this number.
const BUDGET: usize = 500;
/// The interval at which a claim that fits on no node is tried again.
const NO_SPACE_RETRY: Duration = Duration::from_secs(30);

/// A schedulable node, and its disk that the StorageClass names.
struct Candidate {
    node: String,
    disk: Disk,
}

impl Candidate {
    fn fits(&self, spec: &Spec) -> bool {
        spec.layout.largest_on(&self.disk) >= spec.bytes
    }
}

/// Iterates over the candidates lazily. Free space changes all the time, so the reads are untracked: a change does not
/// trigger a new reconciliation.
fn candidates<'a, 'c: 'a>(
    plan: &mut Plan<'c>,
    spec: &'a Spec,
    class: &'a StorageClass,
) -> impl Iterator<Item = Candidate> + use<'a, 'c> {
    let nodes = plan.untracked::<Node>();
    plan.untracked::<StorageNode>().iter().flat_map(Informer::iter).filter_map(move |storage_node| {
        let node = nodes.iter().find_map(|informer| informer.get("", storage_node.name()))?;
        if node.ready_status() != Some("True") || node.spec.unschedulable || !class.allows(&node) {
            return None;
        }
        let disk = storage_node.status.disk(&spec.layout.disk)?.clone();
        Some(Candidate { node: node.metadata.name.clone(), disk })
    })
}

/// Returns true if the volume fits on some node. Unlike [`node_with_most_space`], this stops at the first such node.
pub fn fits_anywhere(plan: &mut Plan<'_>, spec: &Spec, class: &StorageClass) -> bool {
    candidates(plan, spec, class).any(|candidate| candidate.fits(spec))
}

/// Chooses the node for a new volume, or explains why it fits on none.
pub fn node_with_most_space(plan: &mut Plan<'_>, spec: &Spec, class: &StorageClass) -> Result<String, ProvisionError> {
    let name = &spec.layout.disk;
    // The node's name breaks ties, so that the choice is deterministic.
    let best =
        candidates(plan, spec, class).max_by_key(|candidate| (candidate.disk.available_bytes, candidate.node.clone()));
    let message = match best {
        Some(candidate) if candidate.fits(spec) => return Ok(candidate.node),
        Some(Candidate { node, disk }) => format!(
            "{SIZE_FIELD}: no node has enough free space for {}; the most is {} on the disk {name} of {node}. Request \
             less, delete volumes or snapshots, add a disk, or use a StorageClass with sparse: \"true\"",
            format_bytes(spec.bytes),
            format_bytes(disk.available_bytes),
        ),
        None => format!(
            "StorageClass {}: parameters[disk]: no ready node offers the disk {name}; see machine.volumes, the \
             StorageClass's allowedTopologies, and kubectl get storagenodes -o yaml",
            class.name(),
        ),
    };
    plan.requeue_after(NO_SPACE_RETRY);
    Err(ProvisionError::Invalid(message))
}

/// Returns true if a namespace may have one more volume or snapshot on a node. Otherwise plans a warning for `subject`,
/// which is the claim or VolumeSnapshot that asks for it.
pub fn check_budget(plan: &mut Plan<'_>, node: &str, namespace: &str, subject: Value) -> bool {
    let key = indexes::of_namespace_on_node(node, namespace);
    let count = plan.count_by_index::<LocalVolume>(&key) + plan.count_by_index::<LocalSnapshot>(&key);
    let namespace = plan.get::<Namespace>("", namespace);
    let factor = Factor::of(namespace.as_ref().and_then(|namespace| namespace.metadata.label(budget::LABEL)));
    if count < factor.times(BUDGET) {
        return true;
    }
    plan.warn(subject, budget::REASON, budget::exceeded("volumes and snapshots"));
    false
}
