//! An HTTP client for servers outside the cluster, from which machined downloads configurations, upgrades and layers.

use std::io;

use daemon::Failure;
use daemon::tls::{SYSTEM_CA_BUNDLE, roots};
use daemon::web::Client;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::{Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::Bytes;
use pki::Roots;

use crate::machine::Paths;

/// Creates a client that trusts the PEM-encoded certificates `ca`, or else the public CAs. Plain HTTP needs neither.
pub(crate) fn client(paths: &Paths, ca: Option<&str>) -> Result<Client, pki::Error> {
    let roots = match ca {
        Some(ca) => Roots::from_pem(ca.as_bytes())?,
        None => roots(&paths.at(SYSTEM_CA_BUNDLE)).unwrap_or_default(),
    };
    Ok(Client::new(roots.client()))
}

pub(crate) type Chunks = BoxStream<'static, io::Result<Vec<u8>>>;

/// Starts to download a URL, and returns the chunks of the body. If `verify_tls` is set, an HTTPS server needs a
/// certificate from a public CA.
///
/// # Errors
/// The request fails, or the status after redirects is not 200.
pub(crate) async fn get(paths: &Paths, url: &Uri, verify_tls: bool) -> Result<Chunks, Failure> {
    let client = if verify_tls { client(paths, None)? } else { Client::new(pki::unverified_client()) };
    let response = client.follow(Request::get(url).body(Bytes::new())?).await?;
    match response.status() {
        StatusCode::OK => {
            Ok(response.into_body().into_data_stream().map_ok(Vec::from).map_err(io::Error::other).boxed())
        }
        status => Err(format!("the server answered {status}").into()),
    }
}

/// Gathers a small file in memory.
///
/// # Errors
/// The stream fails, or has more than `limit` bytes.
pub(crate) async fn collect(mut chunks: Chunks, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.next().await {
        bytes.extend(chunk?);
        if bytes.len() > limit {
            return Err(io::Error::other("length limit exceeded"));
        }
    }
    Ok(bytes)
}
