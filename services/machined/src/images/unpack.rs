//! Unpacks the layers of an imported image, and syncs them to the disk before containerd records them as snapshots.
//!
//! containerd would unpack the layers at their first use, without a sync. A power cut soon afterwards would leave empty
//! files in a snapshot that containerd never checks again. If that happened to the pause image, no pod would ever
//! start.

use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::content::v1::{Info, UpdateRequest};
use cri_api::containerd::services::diff::v1::ApplyRequest;
use cri_api::containerd::services::diff::v1::diff_client::DiffClient;
use cri_api::containerd::services::snapshots::v1::snapshots_client::SnapshotsClient;
use cri_api::containerd::services::snapshots::v1::{
    CommitSnapshotRequest, PrepareSnapshotRequest, StatSnapshotRequest,
};
use cri_api::{in_lease, in_namespace};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::content::{Layer, RootFs};

/// Must match the snapshotter in containerd's configuration.
const SNAPSHOTTER: &str = "overlayfs";

/// Creates a snapshot for each layer. An unfinished snapshot is garbage-collected when `lease` ends.
pub(super) async fn unpack(channel: &Channel, root: &RootFs, lease: &str) -> Result<(), Status> {
    let Some(top) = root.layers.last() else { return Ok(()) };
    // This label protects the snapshots from garbage collection. It is set first, so that a snapshot that is shared
    // with another image stays even if that image is removed meanwhile. Naming the top layer protects its parents too.
    let label = format!("containerd.io/gc.ref.snapshot.{SNAPSHOTTER}");
    let update_mask = Some(prost_types::FieldMask { paths: vec![format!("labels.{label}")] });
    let info = Info { digest: root.config.clone(), labels: [(label, top.chain_id.clone())].into(), ..Info::default() };
    ContentClient::new(channel.clone()).update(in_namespace(UpdateRequest { info: Some(info), update_mask })).await?;
    let mut parent = "";
    for layer in &root.layers {
        extract(channel, layer, parent, lease).await?;
        parent = &layer.chain_id;
    }
    Ok(())
}

/// Unpacks a layer on top of the snapshot `parent`, unless the layer's snapshot already exists.
async fn extract(channel: &Channel, layer: &Layer, parent: &str, lease: &str) -> Result<(), Status> {
    let mut snapshots = SnapshotsClient::new(channel.clone());
    // The chain ID is a hash over the diff IDs (digests of the uncompressed content) of this layer and all below it.
    let name = layer.chain_id.clone();
    let stat = StatSnapshotRequest { snapshotter: SNAPSHOTTER.into(), key: name.clone() };
    match snapshots.stat(in_namespace(stat)).await {
        Err(status) if status.code() == Code::NotFound => {}
        found => return found.map(drop),
    }
    // The snapshot has this temporary name until it is committed.
    let key = format!("{lease}-{name}");
    let prepare = PrepareSnapshotRequest { snapshotter: SNAPSHOTTER.into(), key: key.clone(), parent: parent.into() };
    let mounts = snapshots.prepare(in_lease(prepare, lease)).await?.into_inner().mounts;
    let apply = ApplyRequest { diff: Some((&layer.blob).into()), mounts, sync_fs: true };
    let applied = DiffClient::new(channel.clone()).apply(in_lease(apply, lease)).await?.into_inner().applied;
    // Images share snapshots, whose names derive from the diff IDs. A forged diff ID could therefore replace the files
    // of another image.
    if applied.is_none_or(|applied| applied.digest != layer.diff_id) {
        return Err(Status::invalid_argument(format!("{} does not unpack to {}", layer.blob.digest, layer.diff_id)));
    }
    let commit = CommitSnapshotRequest { snapshotter: SNAPSHOTTER.into(), name, key };
    match snapshots.commit(in_lease(commit, lease)).await {
        Err(status) if status.code() == Code::AlreadyExists => Ok(()),
        committed => committed.map(drop),
    }
}
