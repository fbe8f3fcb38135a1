//! A scheduling profile: the plugins for pods of one scheduler name, with their weights.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::selector::LabelSelector;
use serde_json::Value;

use crate::cache::Cache;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Plugin};
use crate::plugins;
use crate::pod::Pod;
use crate::topology::{CountQuery, TopologySpreadConstraint};

/// A plugin with the extension points at which it is enabled.
pub struct EnabledPlugin {
    pub plugin: Box<dyn Plugin>,
    /// Factor for the plugin's scores.
    pub weight: i64,
    /// Enabled at preFilter and filter.
    pub filters: bool,
    /// Enabled at preScore and score.
    pub scores: bool,
}

/// A KubeSchedulerProfile with instantiated plugins.
pub struct Profile {
    pub scheduler_name: String,
    /// The plugins in the order in which they run.
    pub plugins: Vec<EnabledPlugin>,
    /// Enables the DefaultPreemption plugin.
    pub preempts: bool,
    /// Preemption looks for candidates on this percentage of the nodes, but on at least `min_candidate_nodes_absolute`.
    pub min_candidate_nodes_percentage: usize,
    pub min_candidate_nodes_absolute: usize,
    /// Percentage of feasible nodes to find before scoring; 0 adapts to the size of the cluster.
    pub percentage_of_nodes_to_score: usize,
    /// How long a pod waits for its volumes to be bound.
    pub bind_timeout_seconds: u64,
    /// How long a pod waits for the binding conditions of its devices.
    pub device_binding_timeout: Duration,
}

impl Profile {
    /// Creates upstream's default profile from the plugins' arguments, which `args` holds by plugin name.
    ///
    /// # Errors
    /// An argument is unknown or invalid. The error names the plugin and the field.
    pub fn with_args(scheduler_name: &str, args: &BTreeMap<String, Value>) -> Result<Profile, FieldError> {
        let enable = |entry: &plugins::Entry| {
            let args = args.get(entry.name).unwrap_or(&Value::Null);
            let plugin = (entry.new)(args).map_err(|e| FieldError::new(format!("{}: {e}", entry.name)))?;
            Ok(EnabledPlugin { plugin, weight: entry.weight, filters: true, scores: entry.weight > 0 })
        };
        Ok(Profile {
            scheduler_name: scheduler_name.to_owned(),
            plugins: plugins::ALL.iter().map(enable).collect::<Result<_, FieldError>>()?,
            preempts: true,
            min_candidate_nodes_percentage: 10,
            min_candidate_nodes_absolute: 100,
            percentage_of_nodes_to_score: 0,
            bind_timeout_seconds: 600,
            device_binding_timeout: plugins::binding_timeout(&Value::Null)?,
        })
    }

    /// Iterates over the plugins that are enabled at preFilter and filter.
    pub fn filter_plugins(&self) -> impl Iterator<Item = &dyn Plugin> {
        self.plugins.iter().filter(|enabled| enabled.filters).map(|enabled| &*enabled.plugin)
    }

    /// Builds the spread constraints of a pod without any of its own; `workload` holds the selectors of its Services
    /// and owner.
    pub fn default_constraints(&self, pod: &Pod, workload: &[LabelSelector]) -> Vec<TopologySpreadConstraint> {
        self.plugins.iter().flat_map(|enabled| enabled.plugin.default_constraints(pod, workload)).collect()
    }

    /// Collects the pod counts that the plugins need to schedule a pod.
    pub fn count_queries(&self, pod: &Pod, defaults: &[TopologySpreadConstraint]) -> Vec<Arc<CountQuery>> {
        self.plugins.iter().flat_map(|enabled| enabled.plugin.count_queries(pod, defaults)).collect()
    }

    /// Returns true if any of the plugins that rejected a pod reports that the event may make the pod schedulable.
    pub fn is_worth_requeuing<'n>(
        &self,
        pod: &Pod,
        unschedulable_plugins: impl IntoIterator<Item = &'n &'static str>,
        event: &ClusterEvent,
        cache: &Cache,
    ) -> bool {
        let find = |name: &str| self.plugins.iter().find(|enabled| enabled.plugin.name() == name);
        let mut rejecting = unschedulable_plugins.into_iter().filter_map(|name| find(name));
        rejecting.any(|enabled| enabled.plugin.queueing_hint(pod, event, cache))
    }
}
