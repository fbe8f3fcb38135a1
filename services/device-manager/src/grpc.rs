//! The gRPC server for every socket that the kubelet calls. One concrete type keeps the code small.

use futures_util::TryStreamExt as _;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::{Error, Server};

pub async fn serve(routes: Routes, listener: UnixListener) -> Result<(), Error> {
    let incoming = UnixListenerStream::new(listener).map_ok(cri_api::with_valid_authority);
    Server::builder().serve_with_incoming(routes, incoming).await
}
