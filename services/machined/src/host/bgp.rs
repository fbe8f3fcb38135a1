//! A client for the status socket of the service `bgp-speaker`, which reports its sessions and routes.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::machine::Paths;

/// Shorter than the timeout of a health check, so that a silent service causes a warning instead of a failed check.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Returns a [`bgp_api::Status`] as JSON.
pub(crate) async fn status(paths: &Paths, with_routes: bool) -> io::Result<Vec<u8>> {
    let mut json = Vec::new();
    let ask = async {
        let mut stream = UnixStream::connect(paths.at(bgp_api::STATUS_SOCKET)).await?;
        // The request is a single byte, which says whether to include the routes.
        stream.write_u8(with_routes.into()).await?;
        stream.read_to_end(&mut json).await
    };
    let outcome = tokio::time::timeout(TIMEOUT, ask).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    match outcome {
        Ok(_) => Ok(json),
        Err(error) => Err(io::Error::other(format!("bgp-speaker does not answer: {error}"))),
    }
}
