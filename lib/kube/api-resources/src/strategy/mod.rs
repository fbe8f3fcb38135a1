//! Defaulting and validation per kind. Each kind has one [`Strategy`]: a few flags and hook functions.
//!
//! Start at [`Strategy`], then read `pod`, the most elaborate one. Its defaults and validation are shared with every
//! kind that embeds a pod template.

pub(crate) mod addresses;
pub(crate) mod autoscaling;
mod autoscaling_annotations;
pub(crate) mod batch;
pub mod certificate;
pub(crate) mod config;
mod container_validation;
pub(crate) mod csi;
pub(crate) mod device;
mod device_claims;
mod device_parts;
mod disabled_fields;
pub(crate) mod endpoints;
pub(crate) mod event;
pub(crate) mod extension;
pub(crate) mod flow;
pub mod flow_defaults;
mod hooks;
mod job_status_validation;
pub(crate) mod migration;
pub mod misc;
pub(crate) mod namespace;
pub(crate) mod network;
pub(crate) mod node;
mod os_validation;
pub(crate) mod pod;
pub(crate) mod pod_annotations;
pub(crate) mod pod_certificate;
pub mod pod_defaults;
mod pod_status_validation;
mod pod_validation;
pub(crate) mod policy;
mod probe_validation;
pub(crate) mod quota;
pub mod rbac;
mod scheduling_validation;
mod security_validation;
pub mod service;
pub(crate) mod serviceaccount;
mod source_validation;
pub mod tree;
pub(crate) mod trust_bundle;
pub mod validation;
pub(crate) mod volume;
mod volume_validation;
pub(crate) mod workload;

#[cfg(test)]
mod cluster_kind_tests;
#[cfg(test)]
mod kind_tests;
#[cfg(test)]
mod level_tests;
#[cfg(test)]
mod rule_tests;
#[cfg(test)]
mod tests;

pub use disabled_fields::drop_disabled_fields;
pub use hooks::{Context, GarbageCollectionPolicy, Strategy, User};
