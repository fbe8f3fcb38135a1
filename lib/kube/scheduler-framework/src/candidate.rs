//! Defines the result of a preemption search: a node on which a pending pod would fit, and the pods of lower priority
//! (the *victims*) that must be deleted for that. [`crate::preemption`] computes these candidates.

use std::borrow::Cow;
use std::sync::Arc;

use crate::pod::Pod;

/// A node together with the pods that have to be deleted there.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub node: Arc<str>,
    /// Pods to delete, sorted by descending importance.
    pub victims: Vec<Arc<Pod>>,
    /// Number of victims whose deletion violates a PodDisruptionBudget.
    pub pdb_violations: usize,
    /// Pods of lower priority that lose their nomination to this node. A nominated pod is waiting for room on a node.
    pub displaced_nominations: Vec<Arc<Pod>>,
}

/// Result of simulating preemption on one node; the error lists the reasons why no deletion helps.
pub type DryRun = Result<Candidate, Vec<Cow<'static, str>>>;
