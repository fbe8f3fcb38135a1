//! The RPCs that list, pull, import and remove container images, and ImageCatalog, through which other machines learn
//! of imported images in order to replicate them. The module `crate::images` does the work.

use std::sync::Arc;

use cri_api::v1::image_service_client::ImageServiceClient;
use cri_api::v1::{ImageSpec, ImageStatusRequest, ListImagesRequest};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use machine_api::v1::{Image, ImageCatalogResponse, ImageImportRequest, ImageImportResponse, ImageListResponse};
use tokio_stream::wrappers::WatchStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::images::{self, Origin};
use crate::machine::{Machine, RevocationSync};

pub(super) type Catalogs = BoxStream<'static, Result<ImageCatalogResponse, Status>>;

pub(super) async fn list(machine: &Machine) -> Result<ImageListResponse, Status> {
    let response = connect(machine).list_images(ListImagesRequest::default()).await.map_err(failed)?;
    let mut images: Vec<Image> = response.into_inner().images.into_iter().map(describe).collect();
    images.sort_by(|a, b| a.names.cmp(&b.names));
    Ok(ImageListResponse { images })
}

pub(super) async fn pull(machine: &Machine, reference: &str) -> Result<Image, Status> {
    let id = images::pull(machine, reference).await.map_err(failed)?;
    find(&mut connect(machine), &id).await
}

/// Receives an image archive and imports it. Replication pauses meanwhile, so that it does not fetch the same images.
pub(super) async fn import(
    machine: &Arc<Machine>,
    mut requests: Streaming<ImageImportRequest>,
) -> Result<ImageImportResponse, Status> {
    // Replication waits as long as this channel has a receiver.
    let _uploading = machine.images.uploads.subscribe();
    // The first message has the options and the first chunk. Of later messages, only the bytes are used.
    let ImageImportRequest { bytes, name, no_keep } = requests.message().await?.unwrap_or_default();
    let chunks = stream::iter([Ok(bytes)]).chain(requests.map_ok(|request| request.bytes));
    let file = images::spool(machine, chunks).await?;
    Ok(images::import(machine, file, name, Origin::Administrator { no_keep }).await?)
}

pub(super) async fn remove(machine: &Arc<Machine>, reference: &str) -> Result<Image, Status> {
    Ok(describe(images::remove(machine, reference).await?))
}

/// Streams the catalog of imported images after each change. The stream ends when machined stops, since an open call
/// would delay the shutdown.
pub(super) fn catalog(machine: &Machine) -> Catalogs {
    WatchStream::new(machine.images.catalog.subscribe()).map(Ok).take_until(stopped(machine)).boxed()
}

/// Completes when machined shuts down.
pub(super) fn stopped(machine: &Machine) -> impl Future<Output = ()> + Send + use<> {
    // The task that synchronizes revocations stops when machined shuts down, so its state serves as the signal.
    let mut revocation_sync = machine.revocation_sync.subscribe();
    async move { _ = revocation_sync.wait_for(|state| *state == RevocationSync::Stopped).await }
}

fn connect(machine: &Machine) -> ImageServiceClient<Channel> {
    cri_api::Runtime::connect(crate::crio::cri_socket(&machine.paths)).images
}

async fn find(runtime: &mut ImageServiceClient<Channel>, reference: &str) -> Result<Image, Status> {
    let request = ImageStatusRequest { image: spec(reference), verbose: false };
    let image = runtime.image_status(request).await.map_err(failed)?.into_inner().image;
    image.map(describe).ok_or_else(|| Status::not_found(format!("image {reference:?} not found")))
}

fn spec(reference: &str) -> Option<ImageSpec> {
    Some(ImageSpec { image: reference.to_owned(), ..ImageSpec::default() })
}

fn describe(image: cri_api::v1::Image) -> Image {
    let names = if image.repo_tags.is_empty() { image.repo_digests } else { image.repo_tags };
    Image { id: image.id, names, size_bytes: image.size, pinned: image.pinned }
}

fn failed(status: Status) -> Status {
    Status::new(status.code(), format!("the container runtime: {}", status.message()))
}
