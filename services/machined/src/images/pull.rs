//! Pulls an image through CRI, as the kubelet does for a pod without pull Secrets. The mirrors and credentials of the
//! machine configuration therefore apply.

use cri_api::logins;
use cri_api::v1::{ImageSpec, PullImageRequest};
use tonic::Status;

use crate::machine::Machine;

/// Tries each of the configured credentials in order. Returns the image's ID, or the error of the first attempt.
pub(crate) async fn pull(machine: &Machine, reference: &str) -> Result<String, Status> {
    let mut runtime = cri_api::Runtime::connect(machine.paths.containerd()).images;
    let mut first_error = None;
    for auth in logins::attempts(&machine.paths.at(logins::FILE), reference)? {
        let image = Some(ImageSpec { image: reference.to_owned(), ..ImageSpec::default() });
        match runtime.pull_image(PullImageRequest { image, auth, sandbox_config: None }).await {
            Ok(response) => return Ok(response.into_inner().image_ref),
            Err(status) => first_error = first_error.or(Some(status)),
        }
    }
    Err(first_error.unwrap_or_else(|| Status::internal("no attempt was made")))
}
