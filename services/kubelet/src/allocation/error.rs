//! Errors of the `allocation` module.

use std::path::PathBuf;

use crate::cpuset::{CpuSet, CpuSetError};
use crate::path_error::PathError;
use crate::runtime;

/// A resource manager's checkpoint that cannot be read, written or trusted.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("checkpoint is corrupted")]
    Corrupted,
    #[error("{prefix}configured policy {configured:?} differs from state checkpoint policy {stored:?}")]
    PolicyChanged { prefix: &'static str, configured: String, stored: String },
    #[error("checkpoint is of an unknown version {api_version:?}")]
    UnknownVersion { api_version: String },
    #[error("AllocResp of {container}: {source}")]
    InvalidResponse { container: String, source: base64::DecodeError },
    #[error("not all reserved cpus: \"{reserved}\" are present in defaultCpuSet: \"{default}\"")]
    ReservedCpusMissing { reserved: CpuSet, default: CpuSet },
    #[error("current set of available CPUs {available:?} doesn't match with CPUs in state {stored:?}")]
    CpusChanged { available: String, stored: String },
    #[error("[memorymanager] (pod: {pod}, container: {container}) the memory assignment uses {missing}")]
    StaleAssignment { pod: String, container: String, missing: &'static str },
    #[error("[memorymanager] the expected machine state is different from the real one")]
    MemoryChanged,
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error(transparent)]
    CpuSet(#[from] CpuSetError),
}

/// A failure of the CPU, memory or topology manager, at startup or during admission.
#[derive(Debug, thiserror::Error)]
pub enum AllocationError {
    #[error("not enough cpus available to satisfy request: requested={requested}, available={available}")]
    NotEnoughCpus { requested: usize, available: usize },
    #[error("reservedSystemCPUs: {0}")]
    InvalidReservedCpus(#[source] CpuSetError),
    #[error(
        "[cpumanager] unable to determine reserved CPU resources for static policy: the static policy requires \
         systemReserved.cpu + kubeReserved.cpu or reservedSystemCPUs"
    )]
    NoReservedCpus,
    #[error("[cpumanager] CPUs not reserved: {0}")]
    ReserveCpus(#[source] Box<AllocationError>),
    #[error("reservedSystemCPUs: the machine has no CPUs {cpus}")]
    UnknownReservedCpus { cpus: CpuSet },
    #[error(
        "could not restore state from checkpoint: {source}, please drain this node and delete the CPU manager \
         checkpoint file {file:?} before restarting Kubelet"
    )]
    RestoreCpus { source: Box<CheckpointError>, file: PathBuf },
    #[error("{file}: no line MemTotal")]
    NoMemTotal { file: PathBuf },
    #[error("the reserved memory configuration references a NUMA node {numa_node} that does not exist on this machine")]
    UnknownNumaNode { numa_node: usize },
    #[error("reservedMemory: NUMA node {numa_node} does not have {bytes} bytes of {kind}")]
    ReservationTooLarge { numa_node: usize, bytes: u64, kind: String },
    #[error("[memorymanager] you should specify the system reserved memory")]
    NoReservedMemory,
    #[error(
        "the total amount {total:?} of type \"memory\" is not equal to the value {reserved:?} determined by Node \
         Allocatable feature"
    )]
    ReservationMismatch { total: u64, reserved: i128 },
    #[error(
        "could not restore state from checkpoint: {source}, please drain this node and delete the memory manager \
         checkpoint file {file:?} before restarting Kubelet"
    )]
    RestoreMemory { source: Box<CheckpointError>, file: PathBuf },
    #[error("[memorymanager] failed to get the default NUMA affinity, no NUMA nodes with enough memory is available")]
    NotEnoughMemory,
    #[error("[memorymanager] failed to find the default preferred hint")]
    NoPreferredHint,
    #[error("[memorymanager] failed to find NUMA nodes to extend the current topology hint")]
    HintNotExtensible,
    #[error("[memorymanager] failed to find the extended preferred hint")]
    NoPreferredExtendedHint,
    #[error("[memorymanager] preferred hint violates NUMA node allocation")]
    HintViolatesAllocation,
    #[error("unsupported on machines with more than {limit} NUMA Nodes")]
    TooManyNumaNodes { limit: u32 },
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    CpuSet(#[from] CpuSetError),
}

/// A failure to register a device plugin or to allocate its devices.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error("unknown Device Plugin {resource}")]
    UnknownPlugin { resource: String },
    #[error("waiting for the device plugin of {resource}")]
    PluginAwaited { resource: String },
    #[error("device plugin GetPreferredAllocation rpc failed with err: {0}")]
    PreferredAllocation(#[source] PluginRpcError),
    #[error("no containers return in allocation response")]
    EmptyResponse,
    #[error("device plugin PreStartContainer rpc failed with err: {0}")]
    PreStart(#[source] PluginRpcError),
    #[error("the answer of the plugin of {resource} cannot be read: {source}")]
    InvalidResponse { resource: String, source: prost::DecodeError },
    #[error("pod {uid:?} container {container:?} changed request for resource {resource:?} from {old} to {new}")]
    RequestChanged { uid: String, container: String, resource: String, old: usize, new: usize },
    #[error("cannot allocate unregistered device {resource}")]
    Unregistered { resource: String },
    #[error("no healthy devices present; cannot allocate unhealthy devices {resource}")]
    NoneHealthy { resource: String },
    #[error("previously allocated devices are no longer healthy; cannot allocate unhealthy devices {resource}")]
    NoLongerHealthy { resource: String },
    #[error("requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}")]
    NotEnough { resource: String, requested: usize, available: usize },
    #[error("requested API version {version:?} is not supported by kubelet. Supported version is [{supported:?}]")]
    UnsupportedVersion { version: String, supported: &'static str },
    #[error("the ResourceName {resource_name:?} is invalid")]
    InvalidResourceName { resource_name: String },
    #[error("the endpoint {endpoint:?} is not a file name")]
    InvalidEndpoint { endpoint: String },
    #[error("failed to get device plugin options: {0}")]
    Options(#[source] PluginRpcError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    Allocate(#[from] PluginRpcError),
}

/// A failure to prepare or unprepare a pod's ResourceClaims (Dynamic Resource Allocation).
#[derive(Debug, thiserror::Error)]
pub enum DraError {
    #[error("the preparation was interrupted: {0}")]
    Interrupted(tokio::task::JoinError),
    #[error("{file}: {source}")]
    Restore { file: PathBuf, source: Box<CheckpointError> },
    #[error("DRA driver {name} is not registered")]
    DriverNotRegistered { name: String },
    #[error("fetch ResourceClaim {claim}: {source}")]
    Fetch { claim: String, source: client::Error },
    #[error("old ResourceClaim with same name {claim} and different UID {uid} still exists")]
    Replaced { claim: String, uid: String },
    #[error("prepare ResourceClaim {claim}: {source}")]
    Prepare { claim: String, source: Box<DraError> },
    #[error("unprepare ResourceClaim {claim}: {source}")]
    Unprepare { claim: String, source: Box<DraError> },
    #[error("unsupported version(s) of plugin {plugin}: {versions:?}, only {supported:?} are supported")]
    UnsupportedVersions { plugin: String, versions: Vec<String>, supported: Vec<&'static str> },
    #[error("{method} failed: {source}")]
    Rpc { method: &'static str, source: runtime::Error },
    #[error("{method} failed: {message}")]
    Driver { method: &'static str, message: String },
    #[error("{method} skipped it")]
    Skipped { method: &'static str },
    #[error("pod claim {name:?}: ResourceClaim not created yet")]
    NotCreated { name: String },
    #[error("pod {pod} ({pod_uid}) is not allowed to use ResourceClaim {claim} ({claim_uid})")]
    NotReserved { pod: String, pod_uid: String, claim: String, claim_uid: String },
    #[error("ResourceClaim {claim} ({uid}) is not allocated")]
    NotAllocated { claim: String, uid: String },
    #[error("unable to get claim info for claim {claim} in namespace {namespace}")]
    UnknownClaim { claim: String, namespace: String },
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

impl DraError {
    /// Returns the name of the claim if its driver has said that the devices went to another pod.
    pub fn lost_claim(&self) -> Option<&str> {
        let DraError::Prepare { claim, source } = self else { return None };
        let DraError::Driver { message, .. } = &**source else { return None };
        message.starts_with(cri_api::ALLOCATION_LOST).then_some(claim.as_str())
    }
}

/// A failed gRPC call to a device plugin.
#[derive(Debug, thiserror::Error)]
#[error("rpc error: code = {code:?} desc = {message}")]
pub struct PluginRpcError {
    code: tonic::Code,
    message: String,
}

impl From<tonic::Status> for PluginRpcError {
    fn from(status: tonic::Status) -> Self {
        Self { code: status.code(), message: status.message().to_owned() }
    }
}
