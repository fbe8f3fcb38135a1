//! The scheduler's view of a cluster and its decisions, for kube-scheduler and the autoscaler.
//!
//! This crate owns the rules by which a pod fits a node. It must never write to the API, and only [`informers`] reads
//! from it. Start reading at [`cycle`] (one pure decision) and [`preemption`]. [`plugins`] has one file per plugin;
//! `index` keeps the counts that they need.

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
