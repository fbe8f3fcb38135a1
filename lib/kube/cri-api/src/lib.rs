//! gRPC bindings for the container runtime: CRI ([`v1`]) and the [`containerd`] APIs needed to import images. Also
//! covers kubelet plugins ([`registration`], [`csi`], [`device_plugin`], [`dra`], [`dra_health`]) and
//! [`pod_resources`].
//!
//! Owns the messages, the file of the machine's [`logins`], and one way to connect to a Unix socket or to serve one. It
//! must never decide anything about pods or images, and it must never hold state. Start reading at [`Runtime`].

mod authority;
pub mod logins;

use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint, Server};

pub use authority::with_valid_authority;

/// The subset of CRI v1 that Corten uses.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod v1 {
    tonic::include_proto!("runtime.v1");
}

/// The pulls that the kubelet hands to machined while nodes share their images.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod peer_pulls {
    tonic::include_proto!("corten.peerpulls.v1");

    /// Exists only while `machine.registries.peers.enabled` is set.
    pub const SOCKET: &str = "/run/corten/peer-pulls.sock";
}

/// Device plugins, v1beta1; the kubelet serves the registration.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod device_plugin {
    tonic::include_proto!("v1beta1");
}

/// The DRA driver API v1.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod dra {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
}

/// The health of a DRA driver's devices, v1alpha1. A driver serves it on the socket of [`dra`], and adds the
/// `SERVICE_NAME` of the server module to the versions with which it registers.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod dra_health {
    tonic::include_proto!("v1alpha1");
}

/// podresources v1, which the kubelet serves.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod pod_resources {
    tonic::include_proto!("v1");
}

/// containerd's own services, for images, what they consist of, and events.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod containerd {
    pub mod types {
        tonic::include_proto!("containerd.types");
    }
    pub mod services {
        pub mod content {
            pub mod v1 {
                tonic::include_proto!("containerd.services.content.v1");
            }
        }
        pub mod diff {
            pub mod v1 {
                tonic::include_proto!("containerd.services.diff.v1");
            }
        }
        pub mod events {
            pub mod v1 {
                tonic::include_proto!("containerd.services.events.v1");
            }
        }
        pub mod images {
            pub mod v1 {
                tonic::include_proto!("containerd.services.images.v1");
            }
        }
        pub mod leases {
            pub mod v1 {
                tonic::include_proto!("containerd.services.leases.v1");
            }
        }
        pub mod namespaces {
            pub mod v1 {
                tonic::include_proto!("containerd.services.namespaces.v1");
            }
        }
        pub mod snapshots {
            pub mod v1 {
                tonic::include_proto!("containerd.services.snapshots.v1");
            }
        }
    }
}

/// The Container Storage Interface.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// The kubelet plugin registration API v1.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// The containerd namespace used by Kubernetes.
pub const NAMESPACE: &str = "k8s.io";

/// The start of a DRA driver's error for a claim that needs another allocation. Corten's kubelet then fails the pod if
/// the claim is from a template, whereas upstream's retries, as the API has no errors that are final.
pub const ALLOCATION_LOST: &str = "the claim has lost its device to an extended resource";

/// Image lists and exec output can be far larger than tonic's default of 4 MiB.
pub const MAX_MESSAGE: usize = 16 * 1024 * 1024;

/// Creates a lazy channel to a gRPC server on a Unix socket. It reconnects automatically; calls fail with `Unavailable`
/// while the server is down.
pub fn connect_unix(path: impl AsRef<Path>) -> Channel {
    let path: PathBuf = path.as_ref().to_owned();
    // The authority is never resolved: the connector below ignores it.
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(move |_| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    }))
}

/// Serves a plugin's socket, also to upstream's kubelet.
///
/// # Errors
/// The server cannot go on.
pub async fn serve(routes: Routes, listener: UnixListener) -> Result<(), tonic::transport::Error> {
    serve_until(routes, listener, Box::pin(std::future::pending())).await
}

/// Like [`serve`], but once `shutdown` completes, it finishes the running calls and returns. The futures are boxed so
/// that all callers share one copy of the server.
pub fn serve_until(
    routes: Routes,
    listener: UnixListener,
    shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), tonic::transport::Error>> {
    let incoming = UnixListenerStream::new(listener).map(|accepted| accepted.map(with_valid_authority));
    Box::pin(Server::builder().serve_with_incoming_shutdown(routes, incoming, shutdown))
}

/// Strips the `unix://` that `--container-runtime-endpoint` carries.
pub fn socket_path(endpoint: &str) -> &Path {
    Path::new(endpoint.strip_prefix("unix://").unwrap_or(endpoint))
}

/// Adds the namespace header that containerd's native services require.
pub fn in_namespace<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("containerd-namespace", tonic::metadata::MetadataValue::from_static(NAMESPACE));
    request
}

/// Like [`in_namespace`], plus a lease that protects written content from garbage collection.
pub fn in_lease<T>(message: T, lease: &str) -> tonic::Request<T> {
    let mut request = in_namespace(message);
    if let Ok(value) = lease.parse() {
        request.metadata_mut().insert("containerd-lease", value);
    }
    request
}

/// Both CRI services on one channel.
#[derive(Clone, Debug)]
pub struct Runtime {
    pub runtime: v1::runtime_service_client::RuntimeServiceClient<Channel>,
    pub images: v1::image_service_client::ImageServiceClient<Channel>,
    /// The channel itself, for containerd's own services.
    pub channel: Channel,
}

impl Runtime {
    /// Creates the clients, which connect lazily (see [`connect_unix`]).
    pub fn connect(path: impl AsRef<Path>) -> Self {
        let channel = connect_unix(path);
        Self {
            runtime: v1::runtime_service_client::RuntimeServiceClient::new(channel.clone())
                .max_decoding_message_size(MAX_MESSAGE),
            images: v1::image_service_client::ImageServiceClient::new(channel.clone())
                .max_decoding_message_size(MAX_MESSAGE),
            channel,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_may_carry_the_scheme() {
        assert_eq!(socket_path("unix:///run/c.sock"), Path::new("/run/c.sock"));
        assert_eq!(socket_path("/run/c.sock"), Path::new("/run/c.sock"));
    }

    #[test]
    fn requests_name_the_namespace_and_the_lease() {
        let request = in_lease((), "import-1");
        assert_eq!(request.metadata().get("containerd-namespace").map(|v| v.as_bytes()), Some(&b"k8s.io"[..]));
        assert_eq!(request.metadata().get("containerd-lease").map(|v| v.as_bytes()), Some(&b"import-1"[..]));
    }
}
