//! Scheduling without an API server, to measure the scheduler's decisions alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cache::Cache;
use crate::cycle::{self, Attempt, Rotation};
use crate::field_error::FieldError;
use crate::node::Node;
use crate::pod::Pod;
use crate::profile::Profile;
use crate::spec::{DEFAULT_SCHEDULER_NAME, SpecInterner};

/// Measurements that [`Simulator::schedule`] returns.
#[derive(Clone, Debug)]
pub struct Simulation {
    /// Duration of each decision in order.
    pub decisions: Vec<Duration>,
    /// Number of pods that fitted on no node.
    pub unschedulable: usize,
}

/// An object that cannot be used in a simulation.
#[derive(Debug, thiserror::Error)]
pub enum SimulationError {
    /// The JSON is not an object of the expected kind.
    #[error(transparent)]
    Object(#[from] serde_json::Error),
    /// The default profile is invalid.
    #[error(transparent)]
    Profile(#[from] FieldError),
}

/// A simulated cluster, filled from JSON objects.
#[derive(Default)]
pub struct Simulator {
    cache: Cache,
    specs: SpecInterner,
}

impl Simulator {
    /// Adds a Node object to the cluster.
    ///
    /// # Errors
    /// The value is not a Node.
    pub fn add_node(&mut self, node: Value) -> Result<(), SimulationError> {
        self.cache.set_node(Arc::new(Node::read(serde_json::from_value(node)?)));
        Ok(())
    }

    /// Schedules pods one after the other with the default profile. Each pod stays on its node for the later decisions.
    ///
    /// # Errors
    /// One of the values is not a Pod.
    pub fn schedule(&mut self, pods: impl Iterator<Item = Value>) -> Result<Simulation, SimulationError> {
        let profile = Profile::with_args(DEFAULT_SCHEDULER_NAME, &BTreeMap::new())?;
        let mut rotation = Rotation::default();
        let mut simulation = Simulation { decisions: Vec::new(), unschedulable: 0 };
        for pod in pods {
            let pod = Pod::read(serde_json::from_value(pod)?, &mut self.specs);
            let attempt = Attempt { pod: &pod, profile: &profile, default_constraints: &[] };
            let start = Instant::now();
            // A slot is the index of a node in the cache.
            let feasible = cycle::find_nodes_that_fit(&attempt, &mut self.cache, &mut rotation).ok();
            let extender_scores = &[];
            let host = feasible
                .and_then(|slots| cycle::select_host(&attempt, &self.cache, &slots, extender_scores, &mut rotation));
            match host {
                Some(slot) => {
                    let name = Arc::clone(&self.cache.node_info(slot).node.name);
                    self.cache.assume_pod(Arc::new(pod.assigned_to(&name)));
                }
                None => simulation.unschedulable += 1,
            }
            simulation.decisions.push(start.elapsed());
        }
        Ok(simulation)
    }
}
