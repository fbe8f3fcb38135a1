//! The route through which containerd gets blobs and manifests from other nodes. After a 404, it asks the next host.

use std::sync::{Arc, LazyLock};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use daemon::Failure;
use daemon::web::Body;
use futures_util::{TryStreamExt as _, stream};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use tokio_util::io::ReaderStream;

use super::path::{Target, is_digest};
use super::{status, streamed};
use crate::images::peers;
use crate::machine::Machine;

/// The header in which containerd sends [`SECRET`].
pub(crate) const SECRET_HEADER: &str = "x-corten-secret";
/// Tells containerd from the pods on the host network. It reaches containerd in hosts.toml, which only root can read.
pub(crate) static SECRET: LazyLock<String> = LazyLock::new(|| hex::encode(rand::random::<[u8; 32]>()));

const CHUNK_BYTES: usize = 256 << 10;

pub(super) async fn serve(machine: &Arc<Machine>, request: &Parts, target: Target) -> Response<Body> {
    let Target { repository, reference: digest, .. } = target;
    if !may_ask_peers(request, &digest) {
        return status(StatusCode::NOT_FOUND);
    }
    let holders = peers::locate(machine, &repository, &digest).await;
    if holders.is_empty() {
        return status(StatusCode::NOT_FOUND);
    }
    // The headers go out before the download, since some releases of containerd wait only 30 seconds for them. If the
    // download fails, the body breaks off, and containerd asks all hosts again. A `Range` is ignored, as HTTP allows.
    let machine = machine.clone();
    let chunks = async move {
        let file = tokio::fs::File::from_std(peers::download_blob(&machine, holders, &repository, &digest).await?);
        Ok::<_, Failure>(ReaderStream::with_capacity(file, CHUNK_BYTES).err_into::<Failure>())
    };
    Response::new(streamed(stream::once(chunks).try_flatten()))
}

/// containerd resolves a reference by digest at any host that may serve pulls, with a HEAD. Answering that would skip
/// the registry's authorization.
fn may_ask_peers(request: &Parts, reference: &str) -> bool {
    let secret = request.headers.get(SECRET_HEADER);
    let is_containerd =
        secret.is_some_and(|secret| verify_slices_are_equal(secret.as_bytes(), SECRET.as_bytes()).is_ok());
    is_containerd && request.method == Method::GET && is_digest(reference)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn only_containerd_may_read_and_nobody_may_resolve() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        for (method, secret, reference, expected) in [
            ("GET", SECRET.as_str(), digest.as_str(), true),
            ("HEAD", &SECRET, &digest, false),
            ("GET", &SECRET, "latest", false),
            ("GET", "", &digest, false),
        ] {
            let request = Request::builder().method(method).header(SECRET_HEADER, secret).body(()).unwrap();
            assert_eq!(may_ask_peers(&request.into_parts().0, reference), expected, "{method} {reference}");
        }
    }
}
