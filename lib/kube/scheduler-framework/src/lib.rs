//! The scheduler's view of a cluster and its decisions, for kube-scheduler and the autoscaler.
//!
//! This crate owns the rules by which a pod fits a node. It must never write to the API server, and only [`informers`]
//! reads from the API server. Start reading at [`cycle`], which selects a node for one pod, and at [`preemption`].
//! [`plugins`] has one file per plugin, and `index` keeps the pod counts that the plugins need.

mod budgets;
pub mod cache;
pub mod candidate;
pub mod cycle;
pub mod devices;
mod equivalence_cache;
pub mod field_error;
pub mod framework;
mod index;
pub mod informers;
pub mod node;
pub mod objects;
pub mod plugins;
pub mod pod;
pub mod preemption;
pub mod profile;
#[cfg(test)]
mod reference_tests;
mod resize;
pub mod resource;
mod selectors;
pub mod simulation;
pub mod spec;
pub mod status;
mod storage_capacity;
#[cfg(test)]
mod testing;
mod topology;
pub mod volumes;
