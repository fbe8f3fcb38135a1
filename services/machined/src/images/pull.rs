//! Pulls an image through CRI, as the kubelet does for a pod without pull Secrets. The mirrors and credentials of the
//! machine configuration therefore apply.

use std::path::Path;

use cri_api::logins;
use cri_api::v1::{ImageSpec, PullImageRequest};
use tonic::Status;

use crate::machine::Machine;

/// Tries each of the configured credentials in order. Returns the image's ID, or the error of the first attempt.
pub(crate) async fn pull(machine: &Machine, reference: &str) -> Result<String, Status> {
    let attempts = attempts(&machine.paths.at(logins::FILE), reference)?;
    let is_registry_optional = false;
    Ok(super::peers::pull(machine, &attempts, is_registry_optional).await?.id)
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
