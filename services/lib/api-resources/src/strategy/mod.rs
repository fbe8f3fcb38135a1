//! Defaulting and validation per kind. Each kind has one [`Strategy`]: a few flags and hook functions.
//!
//! Start at [`Strategy`], then read [`pod`], the most elaborate one. Its defaults and validation are shared with every
//! kind that embeds a pod template.

pub mod autoscaling;
pub mod autoscaling_annotations;
pub mod batch;
pub mod certificate;
pub mod config;
pub mod container_validation;
pub mod csi;
pub mod definition_validation;
pub mod device;
pub mod device_claims;
pub mod device_parts;
pub mod endpoints;
pub mod event;
pub mod extension;
pub mod flow;
pub mod flow_defaults;
mod hooks;
pub mod job_status_validation;
pub mod misc;
pub mod namespace;
pub mod network;
pub mod node;
pub mod os_validation;
pub mod pod;
pub mod pod_annotations;
pub mod pod_defaults;
pub mod pod_resources;
pub mod pod_status_validation;
pub mod pod_validation;
pub mod probe_validation;
pub mod quota;
pub mod rbac;
pub mod scheduling_validation;
pub mod security_validation;
pub mod service;
pub mod serviceaccount;
pub mod source_validation;
pub mod tree;
pub mod validation;
pub mod volume;
pub mod volume_validation;
pub mod workload;

#[cfg(test)]
mod cluster_kind_tests;
#[cfg(test)]
mod kind_tests;
#[cfg(test)]
mod rule_tests;
#[cfg(test)]
mod tests;

pub use hooks::{Context, GarbageCollectionPolicy, Strategy, User};
