//! Validates and converts the fields that several CSI requests have in common.

use std::collections::HashMap;
use std::path::PathBuf;

use cri_api::csi::volume_capability::AccessType;
use cri_api::csi::volume_capability::access_mode::Mode;
use cri_api::csi::{CapacityRange, VolumeCapability};
use storage_api::{ClaimRef, Layout};
use tonic::Status;

use crate::driver::Access;

/// The CSI sidecars, such as external-provisioner, add parameters with this prefix to name the claim or snapshot.
const SIDECAR_PREFIX: &str = "csi.storage.k8s.io/";

pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is required"))
}

pub fn required<'a>(field: &str, value: &'a str) -> Result<&'a str, Status> {
    if value.is_empty() { Err(missing(field)) } else { Ok(value) }
}

pub fn path(field: &str, value: &str) -> Result<PathBuf, Status> {
    if required(field, value)?.starts_with('/') {
        return Ok(value.into());
    }
    Err(Status::invalid_argument(format!("{field} must be absolute")))
}

/// Converts a volume capability. Returns `None` if its access mode is for several nodes.
pub fn access(capability: Option<&VolumeCapability>) -> Result<Option<Access>, Status> {
    let capability = capability.ok_or_else(|| missing("volume_capability"))?;
    let access = match capability.access_type.as_ref().ok_or_else(|| missing("volume_capability.access_type"))? {
        AccessType::Block(_) => Access { is_block: true, ..Access::default() },
        AccessType::Mount(mount) => {
            Access { fs_type: mount.fs_type.clone(), mount_options: mount.mount_flags.clone(), ..Access::default() }
        }
    };
    Ok(match capability.access_mode.map(|mode| mode.mode()).unwrap_or_default() {
        Mode::Unknown => return Err(missing("volume_capability.access_mode")),
        Mode::SingleNodeWriter | Mode::SingleNodeMultiWriter => Some(access),
        Mode::SingleNodeSingleWriter => Some(Access { is_exclusive: true, ..access }),
        Mode::SingleNodeReaderOnly => Some(Access { read_only: true, ..access }),
        Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => None,
    })
}

/// The error message for an access mode that is for several nodes.
pub const ONE_NODE: &str = "a local volume is on one node; use ReadWriteOnce or ReadWriteOncePod";

/// A capacity range, in which 0 means that there is no bound.
#[derive(Clone, Copy, Default)]
pub struct Range {
    pub required: u64,
    limit: u64,
}

impl Range {
    pub fn read(range: Option<CapacityRange>) -> Result<Range, Status> {
        let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
        match (u64::try_from(required_bytes), u64::try_from(limit_bytes)) {
            (Ok(required), Ok(limit)) if limit == 0 || required <= limit => Ok(Range { required, limit }),
            _ => Err(Status::invalid_argument("capacity_range must not be negative, nor require more than its limit")),
        }
    }

    pub fn contains(self, bytes: u64) -> bool {
        bytes >= self.required && (self.limit == 0 || bytes <= self.limit)
    }

    pub fn check(self, bytes: u64) -> Result<(), Status> {
        if self.contains(bytes) {
            return Ok(());
        }
        Err(Status::out_of_range(format!("capacity_range.limit_bytes: the volume needs {bytes} bytes")))
    }
}

/// Returns the parameters that come from the class, without those that a sidecar has added.
pub fn driver_parameters(parameters: &HashMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    // `fstype` has the prefix too, but it is set in the class.
    let is_from_class = |name: &str| name.strip_prefix(SIDECAR_PREFIX).is_none_or(|name| name == "fstype");
    parameters.iter().map(|(name, value)| (name.as_str(), value.as_str())).filter(move |(name, _)| is_from_class(name))
}

/// Reads the namespace and name that a sidecar has added to the parameters. `kind` is `pvc` or `volumesnapshot`.
pub fn claim_ref(parameters: &HashMap<String, String>, kind: &str) -> ClaimRef {
    let get = |field| parameters.get(&format!("{SIDECAR_PREFIX}{kind}/{field}")).cloned().unwrap_or_default();
    ClaimRef { namespace: get("namespace"), name: get("name"), uid: String::new() }
}

/// Returns the layout (disk, format and so on) of a volume that supports all `accesses`. A file system type in an
/// access is treated like the class parameter `fsType`.
pub fn layout(parameters: &HashMap<String, String>, accesses: &[Access]) -> Result<Layout, Status> {
    let fs_types =
        accesses.iter().map(|access| ("fsType", access.fs_type.as_str())).filter(|(_, name)| !name.is_empty());
    let is_block = accesses.iter().any(|access| access.is_block);
    Layout::parse(fs_types.chain(driver_parameters(parameters)), is_block)
        .map_err(|error| Status::invalid_argument(error.to_string()))
}
