//! Errors of the `volumes::csi` module.

use std::io;

use crate::path_error::PathError;
use crate::runtime;
use crate::tokens::TokenError;

/// A failure to register a CSI driver or to mount, expand or unmount one of its volumes.
#[derive(Debug, thiserror::Error)]
pub enum CsiError {
    #[error("{driver}: versions {versions:?} are not supported by CSI plugin registration, only 1.x is")]
    UnsupportedVersions { driver: String, versions: Vec<String> },
    #[error("NodeGetCapabilities: {0}")]
    GetCapabilities(#[source] runtime::Error),
    #[error("NodeGetInfo: {0}")]
    GetInfo(#[source] runtime::Error),
    #[error("NodeGetInfo: node_id: empty")]
    EmptyNodeId,
    #[error("error getting PV {name:?}: {source}")]
    GetVolume { name: String, source: client::Error },
    #[error("error getting PVC \"{namespace}/{name}\": {source}")]
    GetClaim { namespace: String, name: String, source: Box<client::Error> },
    #[error(
        "NodeExpandVolume.NodeExpandVolume failed for volume {volume:?} : Expander.NodeExpand failed to expand the \
         volume : {source}"
    )]
    Expand { volume: String, source: runtime::Error },
    #[error("MountVolume.NodeExpandVolume failed for volume {volume:?} requested read-only file system")]
    ExpandReadOnly { volume: String },
    #[error("error updating PVC \"{namespace}/{name}\": {source}")]
    UpdateClaim { namespace: String, name: String, source: Box<client::Error> },
    #[error("driver name {name} not found in the list of registered CSI drivers")]
    DriverNotRegistered { name: String },
    #[error("error updating Node object with CSI driver node info: {0}")]
    UpdateNode(#[source] client::Error),
    #[error("error updating CSINode object with CSI driver node info: {0}")]
    UpdateCsiNode(#[source] client::Error),
    #[error(
        "detected topology value collision: driver reported {key:?}:{reported:?} but existing label is \
         {key:?}:{existing:?}"
    )]
    TopologyCollision { key: String, reported: String, existing: String },
    #[error("csi: driver and volumeHandle are required")]
    IncompleteSource,
    #[error("volume mode {mode:?} not supported by driver {driver} (only supports [{supported}])")]
    UnsupportedLifecycle { mode: &'static str, driver: String, supported: String },
    #[error("CSIDriver objects have not yet been read from the API server")]
    DriversNotSynced,
    #[error("volume {handle} has no VolumeAttachment: {source}")]
    GetAttachment { handle: String, source: client::Error },
    #[error("volume attachment {name}: {message}")]
    NotAttached { name: String, message: String },
    #[error(transparent)]
    NotReported(#[from] crate::volumes::in_use::NotReported),
    #[error("failed to find the secret {name} in the namespace {namespace}: {source}")]
    Secret { name: String, namespace: String, source: Box<SecretError> },
    #[error("applyFSGroup failed for vol {path}: {source}")]
    FsGroup { path: String, source: io::Error },
    #[error(transparent)]
    Rpc(#[from] runtime::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    File(#[from] PathError),
    #[error(transparent)]
    Token(#[from] TokenError),
}

impl From<tonic::Status> for CsiError {
    fn from(status: tonic::Status) -> Self {
        Self::Rpc(status.into())
    }
}

/// A Secret that cannot be passed to a driver.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("{key}: {source}")]
    NotBase64 { key: String, source: base64::DecodeError },
    #[error("{key}: {source}")]
    NotUtf8 { key: String, source: std::str::Utf8Error },
    #[error(transparent)]
    Get(#[from] client::Error),
}
