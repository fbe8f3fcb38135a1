//! Errors of the `volumes` module.

use std::io;
use std::path::PathBuf;

use crate::downward_api::FieldError;
use crate::path_error::PathError;
use crate::pod::Volume;
use crate::volumes::csi::error::CsiError;
use crate::volumes::iscsi::IscsiError;
use linux::nfs::NfsError;

/// The cause of a `FailedMount` event.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("MountVolume.SetUp failed for volume {volume:?} : {source}")]
    SetUp { volume: String, source: Box<VolumeError> },
    #[error(transparent)]
    MountPoint(#[from] linux::Error),
}

impl MountError {
    /// Attaches the volume's name to the reason that its setup failed.
    pub fn set_up(volume: &Volume, source: impl Into<VolumeError>) -> Self {
        Self::SetUp { volume: volume.name.clone(), source: Box::new(source.into()) }
    }
}

/// A PersistentVolumeClaim that does not lead to a volume usable on this node.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("error getting PVC \"{namespace}/{name}\": {source}")]
    GetClaim { namespace: String, name: String, source: Box<client::Error> },
    #[error("error getting PV {name:?}: {source}")]
    GetVolume { name: String, source: client::Error },
    #[error("error processing PVC {claim}: PVC is being deleted")]
    Deleting { claim: String },
    #[error("PVC {claim} was not created for pod {pod} (pod is not owner)")]
    NotOwned { claim: String, pod: String },
    #[error("error processing PVC {claim}: PVC is not bound")]
    Unbound { claim: String },
    #[error("error processing PVC: PV {volume:?} is bound to another claim ({claim_uid})")]
    BoundElsewhere { volume: String, claim_uid: serde_json::Value },
    #[error("NodeAffinity check failed for volume {volume:?}: no matching NodeSelectorTerms")]
    NodeAffinityMismatch { volume: String },
    #[error("volume {volume} has volumeMode {mode}, but is specified in {field}")]
    ModeMismatch { volume: String, mode: &'static str, field: &'static str },
    #[error("volume {volume:?} uses the ReadWriteOncePod access mode and is already in use by pod {holder:?}")]
    InUse { volume: String, holder: String },
    #[error("cannot reserve a ReadWriteOncePod volume: {0}")]
    Reserve(#[from] PathError),
}

/// A failure to set up one volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(transparent)]
    TooLarge(#[from] crate::allowance::TooLarge),
    #[error("volume type {volume_type}: not supported by this kubelet")]
    Unsupported { volume_type: String },
    #[error(
        "volume type {volume_type}: not mounted in a restore drill (cluster.drill), since production may be using \
         the same data; give the pod another volume"
    )]
    RefusedInDrill { volume_type: &'static str },
    #[error("volume type iscsi: {0}")]
    Iscsi(#[from] IscsiError),
    #[error("mounting {export} failed: {source}")]
    Nfs { export: String, source: NfsError },
    #[error("hostPath: {0}")]
    InvalidHostPath(#[source] serde_json::Error),
    #[error("fsGroup of {path}: {source}")]
    FsGroup { path: PathBuf, source: io::Error },
    #[error("path {path:?} does not exist: {source}")]
    LocalPathMissing { path: PathBuf, source: io::Error },
    #[error("local volume {path} is a directory, not a block device")]
    LocalNotBlockDevice { path: PathBuf },
    #[error("local volume {path} is not a directory")]
    LocalNotDirectory { path: PathBuf },
    #[error("emptyDir medium {medium:?} is unknown")]
    UnknownMedium { medium: String },
    #[error("hostPath type {path_type:?} is unknown")]
    UnknownHostPathType { path_type: String },
    #[error("hostPath {path} cannot be created on a read-only filesystem; use a writable path, such as {instead}")]
    HostPathReadOnly { path: PathBuf, instead: PathBuf },
    #[error("hostPath {path} cannot be created: {source}")]
    HostPathNotCreated { path: PathBuf, source: io::Error },
    #[error("hostPath type check failed: {path} is not a {expected}")]
    HostPathTypeMismatch { path: PathBuf, expected: &'static str },
    #[error("volume {volume:?}: path {path:?} is not inside the volume")]
    PathEscapes { volume: String, path: String },
    #[error("{kind} {name:?} not found")]
    ObjectNotFound { kind: &'static str, name: String },
    #[error("references non-existent {kind} key: {key}")]
    KeyNotFound { kind: &'static str, key: String },
    #[error("projected source {source_type} is not supported by this kubelet")]
    UnsupportedProjection { source_type: String },
    #[error("no service account token")]
    NoToken,
    #[error("no credentials yet")]
    NoCredential,
    #[error("{0}")]
    Credential(std::sync::Arc<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error(transparent)]
    TrustBundle(#[from] TrustBundleError),
    #[error(transparent)]
    Csi(#[from] CsiError),
    #[error(transparent)]
    MountThread(#[from] tokio::sync::oneshot::error::RecvError),
}

/// A failure to bind or read a path inside a volume.
#[derive(Debug, thiserror::Error)]
pub enum SubPathError {
    #[error("failed to prepare subPath {sub_path:?} of volume: {source}")]
    Prepare { sub_path: String, source: io::Error },
    #[error("file {sub_path:?} of volume not read: {source}")]
    Read { sub_path: String, source: io::Error },
    #[error("file {sub_path:?} of volume: not a plain file of at most {limit} bytes")]
    NotSmallFile { sub_path: String, limit: u64 },
    #[error("subPath {sub_path:?} must be relative and must not contain '..'")]
    NotRelative { sub_path: String },
    #[error("subPath {sub_path:?} leaves the volume")]
    Escapes { sub_path: String },
}

/// A failure to project ClusterTrustBundles.
#[derive(Debug, thiserror::Error)]
pub enum TrustBundleError {
    #[error("ClusterTrustBundle informer has not yet synced")]
    NotSynced,
    #[error(
        "ClusterTrustBundle projection is not supported: the API server does not serve clustertrustbundles in \
         certificates.k8s.io/v1"
    )]
    NotServed,
    #[error("while listing ClusterTrustBundles: {0}")]
    List(#[source] client::Error),
    #[error("while parsing label selector: {0}")]
    InvalidSelector(#[source] apimachinery::selector::SelectorError),
    #[error("clusterTrustBundle: exactly one of name and signerName is required")]
    AmbiguousSource,
    #[error("while getting ClusterTrustBundle: clustertrustbundles.certificates.k8s.io {name:?} not found")]
    NotFound { name: String },
    #[error("combination of signerName and labelSelector matched zero ClusterTrustBundles")]
    NoMatch,
}
