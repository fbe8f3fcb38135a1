//! ImageList, ImagePull and ImageRemove. They use CRI, like the kubelet, so the machine's registry settings apply.

use cri_api::v1::image_service_client::ImageServiceClient;
use cri_api::v1::{ImageSpec, ImageStatusRequest, ListImagesRequest, PullImageRequest, RemoveImageRequest};
use machine_api::v1::{Image, ImageListResponse};
use tonic::Status;
use tonic::transport::Channel;

use crate::machine::Machine;

pub(super) async fn list(machine: &Machine) -> Result<ImageListResponse, Status> {
    let response = connect(machine).list_images(ListImagesRequest::default()).await.map_err(failed)?;
    let mut images: Vec<Image> = response.into_inner().images.into_iter().map(describe).collect();
    images.sort_by(|a, b| a.names.cmp(&b.names));
    Ok(ImageListResponse { images })
}

pub(super) async fn pull(machine: &Machine, reference: &str) -> Result<Image, Status> {
    let mut runtime = connect(machine);
    let request = PullImageRequest { image: spec(reference), ..PullImageRequest::default() };
    let id = runtime.pull_image(request).await.map_err(failed)?.into_inner().image_ref;
    find(&mut runtime, &id).await
}

pub(super) async fn remove(machine: &Machine, reference: &str) -> Result<Image, Status> {
    let mut runtime = connect(machine);
    let image = find(&mut runtime, reference).await?;
    if image.pinned {
        let reason = format!("image {reference:?} is pinned: it is part of the operating system, and pods need it");
        return Err(Status::failed_precondition(reason));
    }
    // By ID, in case the name has moved to another image since it was checked.
    let request = RemoveImageRequest { image: spec(&image.id) };
    // In a task of its own, so that a client that hangs up cannot cancel it halfway.
    let removal = tokio::spawn(async move { runtime.remove_image(request).await });
    removal.await.map_err(|error| Status::internal(error.to_string()))?.map_err(failed)?;
    Ok(image)
}

fn connect(machine: &Machine) -> ImageServiceClient<Channel> {
    cri_api::Runtime::connect(machine.paths.containerd()).images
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
