//! Writes an image to containerd. A lease protects the content from garbage collection until the image has its names.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use cri_api::containerd::services::content::v1::content_client::ContentClient;
use cri_api::containerd::services::content::v1::{Info, InfoRequest, UpdateRequest, WriteAction, WriteContentRequest};
use cri_api::containerd::services::images::v1::images_client::ImagesClient;
use cri_api::containerd::services::images::v1::{
    CreateImageRequest, DeleteImageRequest, GetImageRequest, Image as StoredImage, UpdateImageRequest,
};
use cri_api::containerd::services::leases::v1::leases_client::LeasesClient;
use cri_api::containerd::services::leases::v1::{CreateRequest, DeleteRequest};
use cri_api::containerd::types::Descriptor;
use cri_api::v1::image_service_client::ImageServiceClient;
use cri_api::v1::{ImageSpec, ImageStatusRequest, RemoveImageRequest};
use cri_api::{in_lease, in_namespace};
use daemon::backoff::Backoff;
use prost_types::FieldMask;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::ImportError;
use super::archive::Archive;
use super::content::{self, Blob, blob_path};
use super::plan::Image;
use super::unpack::unpack;

const CHUNK: usize = 1024 * 1024;
/// The timeout for containerd's CRI plugin to learn of a new image name.
const FOUND_WITHIN: Duration = Duration::from_secs(60);

/// The key and value of the label that keeps the kubelet from garbage-collecting an image.
pub(super) const PINNED: (&str, &str) = ("io.cri-containerd.pinned", "pinned");

/// The label with a lease's expiry time, after which containerd deletes the lease of an interrupted import.
const EXPIRES: &str = "containerd.io/gc.expire";

pub(super) struct Store {
    channel: Channel,
    content: ContentClient<Channel>,
    images: ImagesClient<Channel>,
    leases: LeasesClient<Channel>,
    cri: ImageServiceClient<Channel>,
}

impl Store {
    pub(super) fn connect(socket: &Path) -> Self {
        let channel = cri_api::connect_unix(socket);
        Self {
            content: ContentClient::new(channel.clone()),
            images: ImagesClient::new(channel.clone()),
            leases: LeasesClient::new(channel.clone()),
            cri: ImageServiceClient::new(channel.clone()),
            channel,
        }
    }

    /// Stores, unpacks and names an image, and pins the names in `pinned`.
    pub(super) async fn import(
        &mut self,
        archive: &Archive,
        image: &Image,
        pinned: &BTreeSet<String>,
    ) -> Result<(), ImportError> {
        if self.is_complete(image, pinned).await? {
            return Ok(());
        }
        let lease = format!("corten-import-{:016x}", rand::random::<u64>());
        let end = (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1)).to_string();
        let request = CreateRequest { id: lease.clone(), labels: [(EXPIRES.to_owned(), end)].into() };
        self.leases.create(in_namespace(request)).await.map_err(|s| failed("failed to create a lease", s))?;
        let result = self.write(archive, image, pinned, &lease).await;
        // The lease is no longer needed: after a success the image records protect the content, and after a failure the
        // content should be garbage-collected.
        let _ = self.leases.delete(in_namespace(DeleteRequest { id: lease, sync: false })).await;
        result
    }

    /// Looks an image up as the kubelet does.
    pub(super) async fn find(&mut self, reference: &str) -> Result<Option<cri_api::v1::Image>, ImportError> {
        let found = self.cri.image_status(ImageStatusRequest { image: spec(reference), verbose: false }).await;
        Ok(found.map_err(|status| failed(&format!("failed to look up {reference}"), status))?.into_inner().image)
    }

    /// Polls until the CRI plugin finds the image under all its names. If `is_pinned` is set, the plugin must also
    /// report the image as pinned. The plugin learns of new names in the background, and sends no event.
    pub(super) async fn wait_until_found(&mut self, image: &Image, is_pinned: bool) -> Result<(), ImportError> {
        let deadline = tokio::time::Instant::now() + FOUND_WITHIN;
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));
        for name in image.records().into_keys() {
            loop {
                match self.find(&name).await {
                    // An image's ID is the digest of its config.
                    Ok(Some(found)) if found.id == image.root.config && (found.pinned || !is_pinned) => break,
                    _ if tokio::time::Instant::now() < deadline => tokio::time::sleep(backoff.next_delay()).await,
                    Ok(_) => return Err(failed("does not find the image", Status::deadline_exceeded(name))),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    pub(super) async fn remove(&mut self, id: &str) -> Result<(), ImportError> {
        let removed = self.cri.remove_image(RemoveImageRequest { image: spec(id) }).await;
        removed.map(drop).map_err(|status| failed(&format!("failed to remove {id}"), status))
    }

    pub(super) async fn remove_name(&mut self, name: &str) -> Result<(), ImportError> {
        let removed = self.images.delete(in_namespace(DeleteImageRequest { name: name.to_owned(), sync: false })).await;
        removed.map(drop).map_err(|status| failed(&format!("failed to remove {name}"), status))
    }

    /// Returns true if all names already point at their targets with the right pin, and all blobs exist.
    async fn is_complete(&mut self, image: &Image, pinned: &BTreeSet<String>) -> Result<bool, ImportError> {
        for (name, target) in image.records() {
            let found = match self.images.get(in_namespace(GetImageRequest { name: name.clone() })).await {
                Ok(found) => found.into_inner().image.unwrap_or_default(),
                Err(status) if status.code() == Code::NotFound => return Ok(false),
                Err(status) => return Err(failed("failed to look up an image", status)),
            };
            let lacks_pin = pinned.contains(&name) && !found.labels.contains_key(PINNED.0);
            if lacks_pin || found.target.is_none_or(|found| found.digest != target.digest) {
                return Ok(false);
            }
        }
        for blob in &image.content.blobs {
            if !self.has(&blob.digest).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn has(&mut self, digest: &str) -> Result<bool, ImportError> {
        match self.content.info(in_namespace(InfoRequest { digest: digest.to_owned() })).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::NotFound => Ok(false),
            Err(status) => Err(failed("failed to look up content", status)),
        }
    }

    async fn write(
        &mut self,
        archive: &Archive,
        image: &Image,
        pinned: &BTreeSet<String>,
        lease: &str,
    ) -> Result<(), ImportError> {
        for blob in &image.content.blobs {
            self.write_blob(archive, blob, lease).await?;
        }
        let unpacked = unpack(&self.channel, &image.root, lease).await;
        unpacked.map_err(|status| failed(&format!("failed to unpack {}", image.root.config), status))?;
        // The pinned names are created first, or the kubelet could garbage-collect the image before it is pinned.
        let (pinned_records, other_records): (Vec<_>, Vec<_>) =
            image.records().into_iter().partition(|(name, _)| pinned.contains(name));
        for (name, target) in pinned_records.into_iter().chain(other_records) {
            self.set_name(&name, target.into(), pinned.contains(&name)).await?;
        }
        Ok(())
    }

    async fn write_blob(&mut self, archive: &Archive, blob: &Blob, lease: &str) -> Result<(), ImportError> {
        let digest = &blob.digest;
        let (sender, receiver) = mpsc::channel(2);
        let reader = archive.open(&blob_path(digest))?;
        let reference = format!("{lease}-{digest}");
        let copy = blob.clone();
        let feeding = tokio::task::spawn_blocking(move || feed(reader, &copy, &reference, &sender));
        let result = self.send(receiver, lease).await;
        // `result` is the outcome of the RPC, and `fed` is the outcome of reading the archive. If containerd already
        // has the blob, a read error does not matter. If the RPC has failed for any other reason, a read error is
        // reported instead of the RPC's error, since it is the likely cause.
        let fed = feeding.await.map_err(|e| ImportError::Format(e.to_string()))?;
        match result {
            Ok(()) => fed,
            Err(status) if status.code() == Code::AlreadyExists => self.label(blob).await,
            Err(status) => {
                fed?;
                Err(failed(&format!("failed to store {digest}"), status))
            }
        }
    }

    /// Adds the labels that protect a blob's children from garbage collection, for a blob that containerd already has.
    /// For example, an index may have been imported before with fewer platforms.
    async fn label(&mut self, blob: &Blob) -> Result<(), ImportError> {
        // An empty mask would remove all labels.
        if blob.labels.is_empty() {
            return Ok(());
        }
        let update_mask = Some(FieldMask { paths: blob.labels.keys().map(|key| format!("labels.{key}")).collect() });
        let labels = blob.labels.clone().into_iter().collect();
        let info = Some(Info { digest: blob.digest.clone(), labels, ..Info::default() });
        let updated = self.content.update(in_namespace(UpdateRequest { info, update_mask })).await;
        updated.map(drop).map_err(|status| failed(&format!("failed to label {}", blob.digest), status))
    }

    /// Sends the write requests of one blob, and fails unless containerd commits the blob.
    async fn send(&mut self, receiver: mpsc::Receiver<WriteContentRequest>, lease: &str) -> Result<(), Status> {
        let mut responses = self.content.write(in_lease(ReceiverStream::new(receiver), lease)).await?.into_inner();
        let mut committed = false;
        while let Some(response) = responses.message().await? {
            committed |= response.action == i32::from(WriteAction::Commit);
        }
        if committed { Ok(()) } else { Err(Status::aborted("the content was not committed")) }
    }

    /// Creates the image record `name`, or points the existing record at `target`.
    async fn set_name(&mut self, name: &str, target: Descriptor, pinned: bool) -> Result<(), ImportError> {
        let labels = if pinned { [(PINNED.0.to_owned(), PINNED.1.to_owned())].into() } else { Default::default() };
        let stored = StoredImage { name: name.to_owned(), labels, target: Some(target), ..StoredImage::default() };
        let created = self.images.create(in_namespace(CreateImageRequest { image: Some(stored.clone()) })).await;
        match created {
            Ok(_) => Ok(()),
            Err(status) if status.code() == Code::AlreadyExists => {
                // Replacing all labels also drops the label with which the CRI plugin marks an image as known. The
                // plugin then registers the ID of the new target.
                let mask = FieldMask { paths: vec!["target".to_owned(), "labels".to_owned()] };
                let request = UpdateImageRequest { image: Some(stored), update_mask: Some(mask) };
                self.images
                    .update(in_namespace(request))
                    .await
                    .map(drop)
                    .map_err(|s| failed(&format!("failed to update {name}"), s))
            }
            Err(status) => Err(failed(&format!("failed to create {name}"), status)),
        }
    }
}

impl From<&content::Descriptor> for Descriptor {
    fn from(blob: &content::Descriptor) -> Self {
        let size = i64::try_from(blob.size).unwrap_or(i64::MAX);
        Self { media_type: blob.media_type.clone(), digest: blob.digest.clone(), size, ..Self::default() }
    }
}

/// Streams a blob as write requests. Only the last request commits, so a truncated blob is never stored.
fn feed(
    mut reader: impl Read,
    blob: &Blob,
    reference: &str,
    sender: &mpsc::Sender<WriteContentRequest>,
) -> Result<(), ImportError> {
    let total = i64::try_from(blob.size).unwrap_or(i64::MAX);
    let mut offset = 0i64;
    loop {
        let mut data = Vec::with_capacity(CHUNK.min(usize::try_from(blob.size).unwrap_or(CHUNK)));
        (&mut reader)
            .take(CHUNK as u64)
            .read_to_end(&mut data)
            .map_err(|e| ImportError::Format(format!("{}: {e}", blob.digest)))?;
        let length = data.len() as i64;
        let last = length == 0;
        let message = WriteContentRequest {
            action: if last { WriteAction::Commit } else { WriteAction::Write }.into(),
            r#ref: reference.to_owned(),
            total,
            expected: blob.digest.clone(),
            offset,
            data,
            labels: if last { blob.labels.clone().into_iter().collect() } else { Default::default() },
        };
        offset += length;
        // A closed channel means that the RPC has ended; its status has the reason.
        if sender.blocking_send(message).is_err() || last {
            return Ok(());
        }
    }
}

fn spec(reference: &str) -> Option<ImageSpec> {
    Some(ImageSpec { image: reference.to_owned(), ..ImageSpec::default() })
}

/// Builds an error that reads "the container runtime WHAT: MESSAGE".
pub(super) fn failed(what: &str, status: Status) -> ImportError {
    ImportError::Runtime { what: what.to_owned(), status: Box::new(status) }
}
