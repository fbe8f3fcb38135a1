//! The scheduling plugins, one file each, and the table of all of them.

pub mod args;
mod balanced_allocation;
mod dynamic_resources;
mod fit;
mod image_locality;
mod inter_pod_affinity;
mod node_affinity;
mod node_declared_features;
mod node_name;
mod node_ports;
mod node_unschedulable;
mod node_volume_limits;
mod resource_allocation;
mod scheduling_gates;
mod shape;
mod taint_toleration;
mod topology_spread;
mod volume_binding;
mod volume_restrictions;
mod volume_zone;

use serde_json::Value;

use crate::field_error::FieldError;
use crate::framework::Plugin;

pub use dynamic_resources::{NAME as DYNAMIC_RESOURCES, binding_timeout};
pub use volume_binding::NAME as VOLUME_BINDING;

/// A plugin that profiles can enable.
pub struct Entry {
    pub name: &'static str,
    /// Default factor for the plugin's scores; 0 if it has none.
    pub weight: i64,
    /// Creates the plugin from its arguments in the configuration.
    pub new: fn(&Value) -> Result<Box<dyn Plugin>, FieldError>,
}

/// Builds an [`Entry`] from a name, a default weight and a plugin. With `from`, the plugin is created by its
/// `from_args`; otherwise it accepts no arguments.
macro_rules! entry {
    ($name:literal, $weight:literal, $plugin:expr) => {
        Entry {
            name: $name,
            weight: $weight,
            new: |args| {
                args::deny_unknown_fields(args, &[])?;
                Ok(Box::new($plugin))
            },
        }
    };
    ($name:literal, $weight:literal, from $plugin:ty) => {
        Entry { name: $name, weight: $weight, new: |args| Ok(Box::new(<$plugin>::from_args(args)?)) }
    };
}

/// All plugins in the order in which they run, which is upstream's.
pub const ALL: [Entry; 17] = [
    entry!("SchedulingGates", 0, scheduling_gates::SchedulingGates),
    entry!("NodeUnschedulable", 0, node_unschedulable::NodeUnschedulable),
    entry!("NodeName", 0, node_name::NodeName),
    entry!("TaintToleration", 3, taint_toleration::TaintToleration),
    entry!("NodeAffinity", 2, from node_affinity::NodeAffinity),
    entry!("NodePorts", 0, node_ports::NodePorts),
    entry!("NodeResourcesFit", 1, from fit::Fit),
    entry!("VolumeRestrictions", 0, volume_restrictions::VolumeRestrictions),
    entry!("NodeVolumeLimits", 0, node_volume_limits::NodeVolumeLimits),
    entry!("VolumeBinding", 1, from volume_binding::VolumeBinding),
    entry!("VolumeZone", 0, volume_zone::VolumeZone),
    entry!("PodTopologySpread", 2, from topology_spread::PodTopologySpread),
    entry!("InterPodAffinity", 2, from inter_pod_affinity::InterPodAffinity),
    entry!("DynamicResources", 0, from dynamic_resources::DynamicResources),
    entry!("NodeResourcesBalancedAllocation", 1, from balanced_allocation::BalancedAllocation),
    entry!("ImageLocality", 1, image_locality::ImageLocality),
    entry!("NodeDeclaredFeatures", 0, node_declared_features::NodeDeclaredFeatures),
];
