//! Pods on a node: their lifecycle, images, resources and volumes.

pub mod certificates;
pub mod cri_twin;
pub mod data_safety;
pub mod docker;
mod generation;
pub mod grace;
pub mod host_paths;
pub mod image_peers;
pub mod images;
pub mod kubelet;
pub mod leftovers;
pub mod limits;
pub mod local_storage;
pub mod nfs;
pub mod pod_environment;
pub mod pod_failures;
pub mod postgres;
pub mod pressure;
pub mod pull_secrets;
pub mod resize;
pub mod resize_matrix;
pub mod runtime_features;
mod single_pod_access;
pub mod storage;
pub mod streams;
pub mod volume_recovery;
pub mod workload;
