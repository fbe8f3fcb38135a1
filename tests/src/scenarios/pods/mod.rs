//! Pods on a node: their lifecycle, images, resources and volumes.

pub mod cri_twin;
pub mod grace;
pub mod host_paths;
pub mod images;
pub mod kubelet;
pub mod leftovers;
pub mod limits;
pub mod local_storage;
pub mod next_runtime;
pub mod nfs;
pub mod pod_environment;
pub mod pod_failures;
pub mod postgres;
pub mod pressure;
pub mod pull_secrets;
pub mod resize;
pub mod resize_matrix;
pub mod storage;
pub mod streams;
pub mod workload;
