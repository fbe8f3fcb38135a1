//! The CSI Node service, through which the kubelet mounts, unmounts, measures and expands volumes. Each method
//! validates its request and calls the driver.

use cri_api::csi::node_server::Node;
use cri_api::csi::node_service_capability::{self as capability, rpc};
use cri_api::csi::volume_usage::Unit;
use cri_api::csi::{self, VolumeCapability, VolumeUsage};
use nix::sys::statvfs::Statvfs;
use tonic::{Request, Response, Status};

use super::request::{self, ONE_NODE, Range, path, required};
use super::{Plugin, Reply};
use crate::driver::{Access, Statistics};

/// Reads how a volume is to be accessed. Fails if the access mode is not limited to one node.
fn access(capability: Option<&VolumeCapability>) -> Result<Access, Status> {
    request::access(capability)?.ok_or_else(|| Status::failed_precondition(ONE_NODE))
}

/// Reports the usage of a file system in bytes and in inodes.
fn file_system_usage(statistics: &Statvfs) -> Vec<VolumeUsage> {
    let bytes = |blocks: u64| (blocks * statistics.fragment_size()).cast_signed();
    let space = VolumeUsage {
        unit: Unit::Bytes.into(),
        total: bytes(statistics.blocks()),
        used: bytes(statistics.blocks().saturating_sub(statistics.blocks_free())),
        available: bytes(statistics.blocks_available()),
    };
    let inodes = VolumeUsage {
        unit: Unit::Inodes.into(),
        total: statistics.files().cast_signed(),
        used: statistics.files().saturating_sub(statistics.files_free()).cast_signed(),
        available: statistics.files_free().cast_signed(),
    };
    vec![space, inodes]
}

#[tonic::async_trait]
impl Node for Plugin {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Reply<csi::NodeStageVolumeResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?;
        let staging = path("staging_target_path", &request.staging_target_path)?;
        self.driver.stage(id, staging, access(request.volume_capability.as_ref())?).await?;
        Ok(Response::new(csi::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Reply<csi::NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?;
        self.driver.unstage(id, path("staging_target_path", &request.staging_target_path)?).await?;
        Ok(Response::new(csi::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Reply<csi::NodePublishVolumeResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?;
        let target = path("target_path", &request.target_path)?;
        let mut access = access(request.volume_capability.as_ref())?;
        access.read_only |= request.readonly;
        // `path` would reject an empty value too, but with INVALID_ARGUMENT. Here CSI requires FAILED_PRECONDITION.
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("staging_target_path is required"));
        }
        self.driver.publish(id, path("staging_target_path", &request.staging_target_path)?, target, access).await?;
        Ok(Response::new(csi::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Reply<csi::NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?;
        self.driver.unpublish(id, path("target_path", &request.target_path)?).await?;
        Ok(Response::new(csi::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Reply<csi::NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?;
        let usage = match self.driver.statistics(id, required("volume_path", &request.volume_path)?.into()).await? {
            Statistics::Block { bytes } => {
                vec![VolumeUsage { unit: Unit::Bytes.into(), total: bytes.cast_signed(), used: 0, available: 0 }]
            }
            Statistics::FileSystem(statistics) => file_system_usage(&statistics),
        };
        Ok(Response::new(csi::NodeGetVolumeStatsResponse { usage }))
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> Reply<csi::NodeExpandVolumeResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?;
        let path = required("volume_path", &request.volume_path)?.into();
        // The range's upper limit is ignored, because the controller checked that limit when it chose the size.
        let bytes = self.driver.grow(id, path, Range::read(request.capacity_range)?.required).await?;
        Ok(Response::new(csi::NodeExpandVolumeResponse { capacity_bytes: bytes.cast_signed() }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Reply<csi::NodeGetCapabilitiesResponse> {
        use rpc::Type::{ExpandVolume, GetVolumeStats, SingleNodeMultiWriter, StageUnstageVolume};
        let capabilities = [StageUnstageVolume, GetVolumeStats, ExpandVolume, SingleNodeMultiWriter].map(|kind| {
            csi::NodeServiceCapability { r#type: Some(capability::Type::Rpc(capability::Rpc { r#type: kind.into() })) }
        });
        Ok(Response::new(csi::NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(&self, _: Request<csi::NodeGetInfoRequest>) -> Reply<csi::NodeGetInfoResponse> {
        let node_id = self.node.clone();
        let accessible_topology = Some(self.topology());
        // A `max_volumes_per_node` of 0 tells Kubernetes that there is no limit.
        Ok(Response::new(csi::NodeGetInfoResponse { node_id, accessible_topology, max_volumes_per_node: 0 }))
    }
}
