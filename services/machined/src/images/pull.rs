//! Pulls an image through CRI, as the kubelet does for a pod without pull Secrets. The mirrors and credentials of the
//! machine configuration therefore apply.

use std::path::Path;

use cri_api::logins;
use cri_api::v1::{ImageSpec, PullImageRequest};
use tonic::Status;

use crate::crio;
use crate::machine::Machine;

/// Pulls an image for pods, and returns its ID.
pub(crate) async fn pull(machine: &Machine, reference: &str) -> Result<String, Status> {
    if machine.peers.config.borrow().is_some() {
        let attempts = attempts(&machine.paths.at(logins::FILE), reference)?;
        let is_registry_optional = false;
        return Ok(super::peers::pull(machine, &attempts, is_registry_optional).await?.id);
    }
    pull_with(&crio::cri_socket(&machine.paths), &machine.paths.at(logins::FILE), reference).await
}

/// Pulls an image into containerd's content store, whichever runtime runs the pods, and returns its ID.
pub(crate) async fn pull_content(machine: &Machine, reference: &str) -> Result<String, Status> {
    let file = if crio::is_selected(&machine.paths) { crio::CONTAINERD_LOGINS } else { logins::FILE };
    pull_with(&machine.paths.containerd(), &machine.paths.at(file), reference).await
}

/// Tries each of the credentials in `logins_file` in order. If all fail, returns the error of the first attempt.
async fn pull_with(socket: &Path, logins_file: &Path, reference: &str) -> Result<String, Status> {
    Ok(try_each(socket, &attempts(logins_file, reference)?).await?.id)
}

fn attempts(logins_file: &Path, reference: &str) -> std::io::Result<Vec<PullImageRequest>> {
    let image = Some(ImageSpec { image: reference.to_owned(), ..ImageSpec::default() });
    let attempt = |auth| PullImageRequest { image: image.clone(), auth, sandbox_config: None };
    Ok(logins::attempts(logins_file, reference)?.into_iter().map(attempt).collect())
}

#[derive(Debug)]
pub(crate) struct Pulled {
    /// The position of the attempt that has succeeded.
    pub(super) attempt: usize,
    /// The image's ID.
    pub(super) id: String,
}

/// Sends the attempts to the runtime at `socket` until one succeeds. If all fail, returns the error of the first.
pub(super) async fn try_each(socket: &Path, attempts: &[PullImageRequest]) -> Result<Pulled, Status> {
    let mut runtime = cri_api::Runtime::connect(socket).images;
    let mut first_error = None;
    for (attempt, request) in attempts.iter().enumerate() {
        match runtime.pull_image(request.clone()).await {
            Ok(response) => return Ok(Pulled { attempt, id: response.into_inner().image_ref }),
            Err(status) => first_error = first_error.or(Some(status)),
        }
    }
    Err(first_error.unwrap_or_else(|| Status::internal("no attempt was made")))
}
