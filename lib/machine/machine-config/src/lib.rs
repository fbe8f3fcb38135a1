//! The machine configuration: YAML that describes a machine and its cluster.
//!
//! Owns the schema, its validation, patches, the rules for changes, and generating a new cluster's documents. Every
//! [`Config`] is valid: [`parse`] does all checks and reports each problem with its line and path. Must never do I/O,
//! inspect the host, or accept an unknown field.
//!
//! Start reading at [`Config`], then `read.rs` (validation), [`Document`] (patches) and [`changes`].

mod bgp;
mod change;
mod cluster_file;
mod cluster_settings;
mod config;
mod dashboard;
mod document;
mod drill;
mod encryption;
mod firewall;
mod generate;
mod initial_network;
mod install;
mod label;
mod machines;
mod manifests;
mod problem;
mod read;
mod reader;
mod recovery_file;
mod redact;
mod reference;
mod rotation;
mod secrets;
mod settings;
mod snapshots;
mod storage;
pub mod subnets;
mod talos;
mod telemetry;
#[cfg(test)]
mod tests;
mod values;
mod variables;
mod virtual_ip;
mod volumes;
mod worker_base;
mod yaml_stream;

pub use change::{Change, Effect, changes};
pub use cluster_file::{ClusterFile, ClusterNode, Exported, RunningMachine, cluster_file_schema, export_cluster_file};
pub use cluster_settings::is_for_control_planes;
pub use config::network;
pub use config::{
    ApiServer, Authority, Cluster, Cni, Config, ControlPlane, Devices, Drill, ExtraArgs, Function, Kubelet, Machine,
    Pool, Proxy, Role, Scheduler, SriovCard,
};
pub use dashboard::{Dashboard, OidcClient};
pub use document::{Document, parse};
pub use encryption::{ENCRYPTION_PATH, Encryption, KeyServer};
pub use firewall::{Firewall, FirewallRule};
pub use generate::{Cluster as NewCluster, Documents, generate};
pub use initial_network::{InitialNetwork, NetworkForm};
pub use install::{DiskSelector, Install, InvalidSize, SizeRange};
pub use label::{ClusterIdentity, Label, Purpose};
pub use machines::Netboot;
pub use manifests::{InvalidManifest, Manifest, ManifestSource, manifest_objects};
pub use problem::{Problem, Problems};
pub use recovery_file::RecoveryFile;
pub use redact::{REDACTED, Redacted};
pub use reference::{json_schema, reference};
pub use rotation::{RotationPhase, pem_bundle};
pub use secrets::Secrets;
pub use settings::{
    ClientIdentity, ContainerRuntime, Credentials, HostPort, HttpProxy, Kernel, KernelArgs, Layer, Mirror,
    MirrorEndpoint, Module, Registries, Registry, RegistryTls, Runtime, RuntimeHandlers, Settings, Swap, SwapKind,
    Time, Trim, Watchdog, WatchdogSource,
};
pub use snapshots::Snapshots;
pub use storage::Storage;
pub use storage_api::Bucket;
pub use values::{Endpoint, is_token};
pub use variables::Variables;
pub use virtual_ip::VirtualIp;
pub use volumes::Volume;
pub use worker_base::worker_base;
pub use yaml_stream::split_yaml;
