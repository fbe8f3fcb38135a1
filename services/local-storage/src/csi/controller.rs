//! The CSI Controller service, which creates, lists, expands and deletes the volumes and snapshots of this node.
//!
//! Corten itself does not call it, because the node's agent uses the driver directly. It exists for the standard CSI
//! sidecars and test suites.

use std::time::SystemTime;

use cri_api::csi::controller_server::Controller;
use cri_api::csi::controller_service_capability::{self as capability, rpc};
use cri_api::csi::validate_volume_capabilities_response::Confirmed;
use cri_api::csi::volume_content_source::{SnapshotSource, Type as Content, VolumeSource};
use cri_api::csi::{self, VolumeCapability, VolumeContentSource};
use sha2::{Digest as _, Sha256};
use storage_api::{Format, Kind, Record, Source};
use tonic::{Request, Response, Status};

use super::request::{self, ONE_NODE, Range, missing, required};
use super::{Plugin, Reply};
use crate::driver::{self, Access};

/// A pagination token consists of this prefix and the last ID of the previous page.
const TOKEN_PREFIX: &str = "after/";

/// Returns the ID for a CSI name. CSI allows any text as a name, so a name that is not a valid ID is hashed.
fn id_of(name: &str) -> String {
    if driver::check_id(name).is_ok() {
        return name.to_owned();
    }
    hex::encode(Sha256::digest(name))
}

/// Converts the capabilities of a request. Returns `None` if any of them asks for access from several nodes.
fn accesses(capabilities: &[VolumeCapability]) -> Result<Option<Vec<Access>>, Status> {
    capabilities.iter().map(|capability| request::access(Some(capability))).collect()
}

fn source(content: Option<VolumeContentSource>) -> Result<Option<Source>, Status> {
    Ok(match content.map(|content| content.r#type) {
        None => None,
        Some(Some(Content::Volume(from))) => Some(Source::Volume(required("volume_id", &from.volume_id)?.to_owned())),
        Some(Some(Content::Snapshot(from))) => {
            Some(Source::Snapshot(required("snapshot_id", &from.snapshot_id)?.to_owned()))
        }
        Some(None) => return Err(missing("volume_content_source.type")),
    })
}

fn snapshot(record: Record) -> csi::Snapshot {
    let created = record.created.parse::<jiff::Timestamp>().ok();
    csi::Snapshot {
        size_bytes: record.bytes.cast_signed(),
        snapshot_id: record.id,
        source_volume_id: if let Some(Source::Volume(id)) = record.source { id } else { String::new() },
        creation_time: created.and_then(|time| SystemTime::try_from(time).ok()).map(Into::into),
        ready_to_use: true,
    }
}

/// Returns one page of `records`, which must be sorted by ID, and the token for the next page. The token stays valid
/// even if records are deleted.
fn page(mut records: Vec<Record>, max_entries: i32, token: &str) -> Result<(Vec<Record>, String), Status> {
    let max_entries = usize::try_from(max_entries).map_err(|_| Status::invalid_argument("max_entries is negative"))?;
    if !token.is_empty() {
        let last = token.strip_prefix(TOKEN_PREFIX).ok_or_else(|| Status::aborted("starting_token is invalid"))?;
        records.retain(|record| record.id.as_str() > last);
    }
    // In CSI, a maximum of 0 means that there is no limit.
    if max_entries == 0 || records.len() <= max_entries {
        return Ok((records, String::new()));
    }
    records.truncate(max_entries);
    let next = format!("{TOKEN_PREFIX}{}", records[max_entries - 1].id);
    Ok((records, next))
}

impl Plugin {
    fn volume(&self, record: Record) -> csi::Volume {
        let content = match record.source {
            Some(Source::Volume(volume_id)) => Some(Content::Volume(VolumeSource { volume_id })),
            Some(Source::Snapshot(snapshot_id)) => Some(Content::Snapshot(SnapshotSource { snapshot_id })),
            Some(Source::Backup(_)) | None => None,
        };
        csi::Volume {
            capacity_bytes: record.bytes.cast_signed(),
            volume_id: record.id,
            content_source: content.map(|content| VolumeContentSource { r#type: Some(content) }),
            accessible_topology: vec![self.topology()],
        }
    }

    /// Returns the record that the driver would create for `wanted`, or `None` if its source does not exist.
    fn predict_record(&self, wanted: &Record) -> Result<Option<Record>, Status> {
        let source = match &wanted.source {
            Some(Source::Volume(id)) => self.driver.record(Kind::Volume, id),
            Some(Source::Snapshot(id)) => self.driver.record(Kind::Snapshot, id),
            Some(Source::Backup(_)) | None => return Ok(Some(driver::plan(wanted, None)?)),
        };
        Ok(source.map(|source| driver::plan(wanted, Some((&source.layout, source.bytes)))).transpose()?)
    }
}

#[tonic::async_trait]
impl Controller for Plugin {
    async fn create_volume(&self, request: Request<csi::CreateVolumeRequest>) -> Reply<csi::CreateVolumeResponse> {
        let request = request.into_inner();
        let id = id_of(required("name", &request.name)?);
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let accesses = accesses(&request.volume_capabilities)?.ok_or_else(|| Status::invalid_argument(ONE_NODE))?;
        if !request.mutable_parameters.is_empty() {
            return Err(Status::invalid_argument("mutable_parameters: there are none"));
        }
        let range = Range::read(request.capacity_range)?;
        let wanted = Record {
            id,
            claim_ref: request::claim_ref(&request.parameters, "pvc"),
            layout: request::layout(&request.parameters, &accesses)?,
            bytes: range.required,
            source: source(request.volume_content_source)?,
            ..Record::default()
        };
        // If the request restricts the topology, this node must be among the allowed ones.
        let requisite = request.accessibility_requirements.unwrap_or_default().requisite;
        if !requisite.is_empty() && !requisite.iter().any(|topology| self.is_in(topology)) {
            return Err(Status::resource_exhausted(format!("this driver creates volumes only on node {}", self.node)));
        }
        // Reject an unsuitable request before anything is created.
        let check_accesses = |record: &Record| accesses.iter().try_for_each(|access| access.check(record));
        if self.driver.record(Kind::Volume, &wanted.id).is_none()
            && let Some(predicted) = self.predict_record(&wanted)?
        {
            range.check(predicted.bytes)?;
            check_accesses(&predicted).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        // If the volume exists already, the driver returns it unchanged, so it has to be compared with the request.
        let mut record = self.driver.create(wanted.clone()).await?;
        let fits = range.contains(record.bytes) && record.source == wanted.source && check_accesses(&record).is_ok();
        if wanted.source.is_some() {
            // A copy keeps the format of its source, so exclude the format from the comparison below. This changes only
            // the local variable.
            record.layout.format = wanted.layout.format;
        }
        if !fits || record.layout != wanted.layout {
            return Err(Status::already_exists(format!("volume {} exists, and is not as requested", record.id)));
        }
        Ok(Response::new(csi::CreateVolumeResponse { volume: Some(self.volume(record)) }))
    }

    async fn delete_volume(&self, request: Request<csi::DeleteVolumeRequest>) -> Reply<csi::DeleteVolumeResponse> {
        self.driver.delete(Kind::Volume, required("volume_id", &request.get_ref().volume_id)?).await?;
        Ok(Response::new(csi::DeleteVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<csi::ValidateVolumeCapabilitiesResponse> {
        let csi::ValidateVolumeCapabilitiesRequest { volume_id, volume_capabilities } = request.into_inner();
        let id = required("volume_id", &volume_id)?;
        if volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let accesses = accesses(&volume_capabilities)?;
        let record = self.driver.find(Kind::Volume, id).await?;
        // `message` is the reason why the capabilities are not supported, or `None` if they are.
        let message = match accesses {
            Some(accesses) => {
                accesses.iter().find_map(|access| access.check(&record).err()).map(|error| error.to_string())
            }
            None => Some(ONE_NODE.to_owned()),
        };
        let confirmed = if message.is_none() { Some(Confirmed { volume_capabilities }) } else { None };
        Ok(Response::new(csi::ValidateVolumeCapabilitiesResponse { confirmed, message: message.unwrap_or_default() }))
    }

    async fn list_volumes(&self, request: Request<csi::ListVolumesRequest>) -> Reply<csi::ListVolumesResponse> {
        let request = request.into_inner();
        let (records, next_token) =
            page(self.driver.records(Kind::Volume), request.max_entries, &request.starting_token)?;
        let entry = |record| csi::list_volumes_response::Entry { volume: Some(self.volume(record)) };
        Ok(Response::new(csi::ListVolumesResponse { entries: records.into_iter().map(entry).collect(), next_token }))
    }

    async fn get_capacity(&self, request: Request<csi::GetCapacityRequest>) -> Reply<csi::GetCapacityResponse> {
        let request = request.into_inner();
        let no_capacity = || Ok(Response::new(csi::GetCapacityResponse::default()));
        if request.accessible_topology.is_some_and(|topology| !self.is_in(&topology)) {
            return no_capacity();
        }
        let mut accesses = Vec::new();
        for capability in &request.volume_capabilities {
            match request::access(Some(capability)) {
                Ok(Some(access)) => accesses.push(access),
                Ok(None) => return no_capacity(),
                // external-provisioner sends a capability whose access mode is unknown, which must not be an error.
                Err(_) => {}
            }
        }
        let layout = request::layout(&request.parameters, &accesses)?;
        // An unknown disk has a capacity of zero.
        let disk = self.driver.disks().await.into_iter().find(|disk| disk.name == layout.disk).unwrap_or_default();
        Ok(Response::new(csi::GetCapacityResponse {
            available_capacity: disk.available_bytes.cast_signed(),
            maximum_volume_size: Some(layout.largest_on(&disk).cast_signed()),
        }))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Reply<csi::ControllerGetCapabilitiesResponse> {
        let kinds = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::ListVolumes,
            rpc::Type::GetCapacity,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
            rpc::Type::CloneVolume,
            rpc::Type::ExpandVolume,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let capabilities = kinds.map(|kind| csi::ControllerServiceCapability {
            r#type: Some(capability::Type::Rpc(capability::Rpc { r#type: kind.into() })),
        });
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Reply<csi::CreateSnapshotResponse> {
        let request = request.into_inner();
        let id = id_of(required("name", &request.name)?);
        let source = Some(Source::Volume(required("source_volume_id", &request.source_volume_id)?.to_owned()));
        if let Some((name, _)) = request::driver_parameters(&request.parameters).next() {
            return Err(Status::invalid_argument(format!("parameters[{name}]: snapshots have no parameters")));
        }
        let claim_ref = request::claim_ref(&request.parameters, "volumesnapshot");
        let wanted = Record { id, kind: Kind::Snapshot, claim_ref, source: source.clone(), ..Record::default() };
        let record = self.driver.create(wanted).await?;
        if record.source != source {
            return Err(Status::already_exists(format!("snapshot {} exists, and is of another volume", record.id)));
        }
        Ok(Response::new(csi::CreateSnapshotResponse { snapshot: Some(snapshot(record)) }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Reply<csi::DeleteSnapshotResponse> {
        self.driver.delete(Kind::Snapshot, required("snapshot_id", &request.get_ref().snapshot_id)?).await?;
        Ok(Response::new(csi::DeleteSnapshotResponse {}))
    }

    async fn list_snapshots(&self, request: Request<csi::ListSnapshotsRequest>) -> Reply<csi::ListSnapshotsResponse> {
        let csi::ListSnapshotsRequest { max_entries, starting_token, source_volume_id, snapshot_id } =
            request.into_inner();
        let mut records = self.driver.records(Kind::Snapshot);
        records.retain(|record| snapshot_id.is_empty() || record.id == snapshot_id);
        records.retain(|record| {
            source_volume_id.is_empty() || record.source == Some(Source::Volume(source_volume_id.clone()))
        });
        let (records, next_token) = page(records, max_entries, &starting_token)?;
        let entry = |record| csi::list_snapshots_response::Entry { snapshot: Some(snapshot(record)) };
        Ok(Response::new(csi::ListSnapshotsResponse { entries: records.into_iter().map(entry).collect(), next_token }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Reply<csi::ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?;
        let range = Range::read(Some(request.capacity_range.ok_or_else(|| missing("capacity_range"))?))?;
        let record = self.driver.find(Kind::Volume, id).await?;
        let format = record.layout.format;
        if range.required > record.bytes {
            // The format may round the size up, and the result must still be within the requested range.
            range.check(format.size_for(range.required).map_err(driver::Error::from)?)?;
        }
        if let Some(capability) = &request.volume_capability {
            let access = request::access(Some(capability))?.ok_or_else(|| Status::invalid_argument(ONE_NODE))?;
            access.check(&record).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        Ok(Response::new(csi::ControllerExpandVolumeResponse {
            capacity_bytes: self.driver.expand(id, range.required).await?.bytes.cast_signed(),
            node_expansion_required: matches!(format, Format::Ext4 | Format::Xfs),
        }))
    }
}
