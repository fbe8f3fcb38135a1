//! Errors of the `sync` module.

use std::io;
use std::path::PathBuf;

use super::cancel::Cancelled;
use super::env_file::EnvFileError;
use crate::admission::NodeError;
use crate::allocation::error::{DeviceError, DraError};
use crate::downward_api::FieldError;
use crate::objects::CacheError;
use crate::path_error::PathError;
use crate::runtime;
use crate::signal::SignalError;
use crate::tokens::TokenError;
use crate::volumes::csi::error::CsiError;
use crate::volumes::error::{ClaimError, MountError, SubPathError, TrustBundleError};

/// The reason that a pod worker's step ended early. Unless it was cancelled, the step is retried with back-off.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    #[error("containers are still running")]
    StillRunning,
    #[error("the pod cannot be admitted while a deleted pod is still stopping on this node")]
    DeletedPodRemains,
    #[error("the volumes that this pod had before its deletion are still being removed")]
    OldVolumesRemain,
    #[error("failed to remove volumes: {0}")]
    ReleaseCsiVolumes(#[source] CsiError),
    #[error("failed to remove volumes: {0}")]
    RemoveVolumes(#[source] io::Error),
    #[error("failed to remove the pod cgroup: {0}")]
    RemoveCgroup(#[source] io::Error),
    #[error("unable to ensure pod container exists: {0}")]
    CreateCgroup(#[source] io::Error),
    #[error("Failed to prepare dynamic resources: {0}")]
    PrepareResources(#[source] DraError),
    #[error(transparent)]
    DevicePlugin(DeviceError),
    #[error("network is not ready: container runtime network not ready")]
    NetworkNotReady,
    #[error("Failed to create pod sandbox: {0}")]
    CreateSandbox(#[source] SandboxError),
    #[error(transparent)]
    Cancelled(#[from] Cancelled),
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error(transparent)]
    TrustBundle(#[from] TrustBundleError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    Unprepare(#[from] DraError),
    #[error(transparent)]
    Signal(#[from] linux::Error),
}

/// A failure to allocate or look up a pod's range of user IDs.
#[derive(Debug, thiserror::Error)]
pub enum UserNamespaceError {
    #[error("no user IDs are left for another user namespace")]
    Exhausted,
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
}

/// A failure to configure or run a pod sandbox.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error("{address} is outside the node's pod CIDRs: the runtime has not loaded the new CNI configuration yet")]
    StaleAddress { address: std::net::IpAddr },
    #[error("can't set `spec.hostUsers: false`, runtime does not support user namespaces")]
    RuntimeWithoutUserNamespaces,
    #[error("the handler {name:?} is not known")]
    UnknownHandler { name: String },
    #[error("RuntimeClass handler {name:?} does not support user namespaces")]
    HandlerWithoutUserNamespaces { name: String },
    #[error(
        "failed to construct FQDN from pod hostname and cluster domain, FQDN {fqdn} is too long ({limit} characters \
         is the max, {length} characters requested)"
    )]
    FqdnTooLong { fqdn: String, limit: usize, length: usize },
    #[error("metadata.annotations[{key}]: {value:?} is not a quantity of bits per second from 1k to 1P")]
    Bandwidth { key: &'static str, value: String },
    #[error("failed to get sandbox runtime: {0}")]
    RuntimeClass(#[source] client::Error),
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    #[error(transparent)]
    UserNamespace(#[from] UserNamespaceError),
}

/// A failure to resolve a container's environment variables.
#[derive(Debug, thiserror::Error)]
pub enum EnvError {
    #[error(transparent)]
    TooLarge(#[from] crate::allowance::TooLarge),
    #[error("{kind} {name:?} not found")]
    ObjectNotFound { kind: &'static str, name: String },
    #[error("couldn't parse env file {path:?}: {source}")]
    InvalidFile { path: String, source: EnvFileError },
    #[error("environment variable key {key:?} not found in file {path:?}")]
    KeyNotInFile { key: String, path: String },
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    KeyNotInObject { key: String, kind: &'static str, namespace: String, name: String },
    #[error("fileKeyRef: the pod has no volume {volume:?} with files")]
    UnknownVolume { volume: String },
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error(transparent)]
    File(#[from] SubPathError),
}

/// The cause of a container's `CreateContainerConfigError` state.
#[derive(Debug, thiserror::Error)]
pub enum ContainerConfigError {
    #[error(transparent)]
    TooLarge(#[from] crate::allowance::TooLarge),
    #[error("unable to find target container {name:?}")]
    UnknownTarget { name: String },
    #[error("services have not yet been read at least once, cannot construct envvars")]
    ServicesNotSynced,
    #[error("volumeMount {name:?}: the pod has no such volume")]
    UnknownVolume { name: String },
    #[error("error SubPath `{sub_path}` must not be an absolute path")]
    AbsoluteSubPath { sub_path: String },
    #[error("unable to provision SubPath `{sub_path}`: must not contain '..'")]
    SubPathBacksteps { sub_path: String },
    #[error("failed to prepare subPath for volumeMount {mount:?} of container {container:?}")]
    PrepareSubPath { mount: String, container: String },
    #[error("volumeMount {name:?}: {path} is a block device")]
    MountOfBlockDevice { name: String, path: PathBuf },
    #[error("volumeMount {name:?}: recursiveReadOnly: the runtime does not support recursive read-only mounts")]
    RecursiveReadOnlyUnsupported { name: String },
    #[error("volumeMount {name:?}: the runtime {runtime} does not support image volumes")]
    ImageVolumeUnsupported { name: String, runtime: String },
    #[error(
        "volumeMount {name:?}: subPath {sub:?} of an image needs containerd 2.2 or CRI-O 1.33, \
         but the node has {runtime}"
    )]
    ImageSubPathUnsupported { name: String, sub: String, runtime: String },
    #[error("volumeDevice {name:?}: the pod has no such block volume")]
    UnknownBlockVolume { name: String },
    #[error("missing value for {name:?}")]
    UndefinedVariable { name: String },
    #[error("{source} (pod: {pod:?}, container: {container})")]
    NonRoot { source: NonRootError, pod: String, container: String },
    #[error(transparent)]
    Env(#[from] EnvError),
    #[error(transparent)]
    Runtime(#[from] runtime::Error),
    #[error(transparent)]
    Signal(#[from] SignalError),
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Dra(#[from] DraError),
    #[error(transparent)]
    UserNamespace(#[from] UserNamespaceError),
}

/// A violation of `runAsNonRoot`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NonRootError {
    #[error("container's runAsUser breaks non-root policy")]
    RootUser,
    #[error("container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root")]
    NonNumericUser { name: String },
    #[error("container has runAsNonRoot and image will run as root")]
    RootImage,
}

/// A failure to apply an in-place resize, shown in the `PodResizeInProgress` condition.
#[derive(Debug, thiserror::Error)]
pub enum ResizeError {
    #[error("cannot decrease memory limits: {}", aggregate(.violations))]
    MemoryInUse { violations: Vec<String> },
    #[error("pod cgroup not changed: {0}")]
    Cgroup(#[source] io::Error),
    #[error("container {name}: {source}")]
    Container { name: String, source: runtime::Error },
    #[error(transparent)]
    Stats(#[from] runtime::Error),
}

/// Joins messages like upstream's aggregate error, which puts brackets only around more than one.
fn aggregate(messages: &[String]) -> String {
    match messages {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    }
}
