//! The client for a CSI driver's Node service.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cri_api::csi::node_client::NodeClient;
use cri_api::csi::node_service_capability::Type;
use cri_api::csi::node_service_capability::rpc::Type as NodeCapability;
use cri_api::csi::{self, volume_usage::Unit};
use tonic::Code;
use tonic::transport::Channel;

use super::error::CsiError;
use crate::plugins::Plugin;
use crate::runtime;

/// Timeout for calls that may format, copy or attach.
const LONG_TIMEOUT: Duration = Duration::from_secs(120);
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct Driver {
    pub name: String,
    pub endpoint: PathBuf,
    pub capabilities: Vec<NodeCapability>,
    client: NodeClient<Channel>,
}

/// Volume usage as [total, available, used].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub bytes: [u64; 3],
    pub inodes: [u64; 3],
}

fn with_timeout<T>(message: T, limit: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(limit);
    request
}

/// A volume that no longer exists needs no teardown. If it is mounted after all, its directory cannot be removed.
fn torn_down<T>(response: Result<T, tonic::Status>) -> Result<(), CsiError> {
    match response {
        Err(status) if status.code() != Code::NotFound => Err(status.into()),
        _ => Ok(()),
    }
}

impl Driver {
    /// Connects to a CSI 1.x plugin and fetches its node info and capabilities.
    pub async fn connect(plugin: &Plugin) -> Result<(Driver, csi::NodeGetInfoResponse), CsiError> {
        if !plugin.versions.iter().any(|v| v.trim_start_matches('v').split('.').next() == Some("1")) {
            return Err(CsiError::UnsupportedVersions {
                driver: plugin.name.clone(),
                versions: plugin.versions.clone(),
            });
        }
        let mut client = NodeClient::new(cri_api::connect_unix(&plugin.endpoint));
        let info = info(&mut client).await?;
        let able = client.node_get_capabilities(with_timeout(csi::NodeGetCapabilitiesRequest {}, SHORT_TIMEOUT)).await;
        let able = able.map_err(|e| CsiError::GetCapabilities(e.into()))?.into_inner();
        let capabilities = able.capabilities.into_iter().filter_map(|c| c.r#type).map(|Type::Rpc(rpc)| rpc.r#type());
        let driver = Driver {
            name: plugin.name.clone(),
            endpoint: plugin.endpoint.clone(),
            capabilities: capabilities.collect(),
            client,
        };
        Ok((driver, info))
    }

    pub async fn info(&self) -> Result<csi::NodeGetInfoResponse, CsiError> {
        info(&mut self.client.clone()).await
    }

    pub fn supports(&self, ability: NodeCapability) -> bool {
        self.capabilities.contains(&ability)
    }

    /// Calls `NodeStageVolume`, which is needed once per node.
    pub async fn stage(&self, request: csi::NodeStageVolumeRequest) -> Result<(), CsiError> {
        self.client
            .clone()
            .node_stage_volume(with_timeout(request, LONG_TIMEOUT))
            .await
            .map(drop)
            .map_err(CsiError::from)
    }

    pub async fn unstage(&self, handle: &str, staging: &Path) -> Result<(), CsiError> {
        let request =
            csi::NodeUnstageVolumeRequest { volume_id: handle.to_owned(), staging_target_path: path(staging) };
        torn_down(self.client.clone().node_unstage_volume(with_timeout(request, LONG_TIMEOUT)).await)
    }

    /// Calls `NodePublishVolume`, which is needed once per pod.
    pub async fn publish(&self, request: csi::NodePublishVolumeRequest) -> Result<(), CsiError> {
        self.client
            .clone()
            .node_publish_volume(with_timeout(request, LONG_TIMEOUT))
            .await
            .map(drop)
            .map_err(CsiError::from)
    }

    pub async fn unpublish(&self, handle: &str, target: &Path) -> Result<(), CsiError> {
        let request = csi::NodeUnpublishVolumeRequest { volume_id: handle.to_owned(), target_path: path(target) };
        torn_down(self.client.clone().node_unpublish_volume(with_timeout(request, LONG_TIMEOUT)).await)
    }

    /// Calls `NodeExpandVolume` and returns the new capacity in bytes.
    pub async fn expand(&self, request: csi::NodeExpandVolumeRequest) -> Result<i64, runtime::Error> {
        let response = self.client.clone().node_expand_volume(with_timeout(request, LONG_TIMEOUT)).await;
        response.map(|a| a.into_inner().capacity_bytes).map_err(Into::into)
    }

    pub async fn stats(&self, handle: &str, target: &Path, staging: &Path) -> Result<Stats, CsiError> {
        let request = csi::NodeGetVolumeStatsRequest {
            volume_id: handle.to_owned(),
            volume_path: path(target),
            staging_target_path: self.staging(staging),
        };
        let response = self.client.clone().node_get_volume_stats(with_timeout(request, SHORT_TIMEOUT)).await?;
        let mut stats = Stats::default();
        for usage in response.into_inner().usage {
            let numbers = [usage.total, usage.available, usage.used].map(|n| u64::try_from(n).unwrap_or(0));
            match usage.unit() {
                Unit::Bytes => stats.bytes = numbers,
                Unit::Inodes => stats.inodes = numbers,
                Unit::Unknown => {}
            }
        }
        Ok(stats)
    }

    /// Returns the staging path for requests; empty if the driver does not stage.
    pub fn staging(&self, staging: &Path) -> String {
        if self.supports(NodeCapability::StageUnstageVolume) { path(staging) } else { String::new() }
    }
}

async fn info(client: &mut NodeClient<Channel>) -> Result<csi::NodeGetInfoResponse, CsiError> {
    let info = client.node_get_info(with_timeout(csi::NodeGetInfoRequest {}, SHORT_TIMEOUT)).await;
    let info = info.map_err(|e| CsiError::GetInfo(e.into()))?.into_inner();
    if info.node_id.is_empty() {
        return Err(CsiError::EmptyNodeId);
    }
    Ok(info)
}

pub fn path(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
