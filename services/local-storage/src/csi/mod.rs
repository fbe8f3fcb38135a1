//! Serves the [`Driver`] over the Container Storage Interface (CSI), and registers it with the kubelet.
//!
//! The kubelet calls only the Node service. The Controller service lets the standard CSI sidecars and test suites
//! manage the volumes of this one node. This module validates the requests, and the driver holds all state.

mod controller;
mod node;
mod request;
#[cfg(test)]
mod tests;

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cri_api::csi::controller_server::ControllerServer;
use cri_api::csi::identity_server::{Identity, IdentityServer};
use cri_api::csi::node_server::NodeServer;
use cri_api::csi::plugin_capability::{self as capability, service, volume_expansion};
use cri_api::csi::{self, Topology};
use cri_api::registration::registration_server::{Registration, RegistrationServer};
use cri_api::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use daemon::fs::{remove_if_exists, with_path};
use storage_api::{DRIVER, TOPOLOGY_KEY};
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::driver::Driver;

type Reply<T> = Result<Response<T>, Status>;

/// Implements all gRPC services.
struct Plugin {
    driver: Arc<Driver>,
    node: String,
    endpoint: PathBuf,
}

impl Plugin {
    fn topology(&self) -> Topology {
        Topology { segments: [(TOPOLOGY_KEY.to_owned(), self.node.clone())].into() }
    }

    /// Returns true if `topology` names this node, or does not restrict the node at all.
    fn is_in(&self, topology: &Topology) -> bool {
        topology.segments.get(TOPOLOGY_KEY).is_none_or(|node| *node == self.node)
    }
}

/// Serves the CSI socket and the registration socket, and returns only if one of them fails. A restarted kubelet finds
/// the sockets by itself.
pub async fn serve(driver: Arc<Driver>, node: String, kubelet_root: PathBuf) -> daemon::Outcome {
    let endpoint = kubelet_root.join("plugins").join(DRIVER).join("csi.sock");
    let csi_listener = listen(&endpoint)?;
    let registration_socket =
        RegistrationSocket(kubelet_root.join("plugins_registry").join(format!("{DRIVER}-reg.sock")));
    let registration_listener = listen(&registration_socket.0)?;
    let plugin = Arc::new(Plugin { driver, node, endpoint });
    let routes = Routes::new(IdentityServer::from_arc(Arc::clone(&plugin)))
        .add_service(ControllerServer::from_arc(Arc::clone(&plugin)))
        .add_service(NodeServer::from_arc(Arc::clone(&plugin)));
    let registration = Routes::new(RegistrationServer::from_arc(plugin));
    tokio::try_join!(cri_api::serve(routes, csi_listener), cri_api::serve(registration, registration_listener))?;
    Ok(())
}

/// Removes the registration socket when the service stops, so that the kubelet removes the driver from its CSINode.
struct RegistrationSocket(PathBuf);

impl Drop for RegistrationSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Binds a Unix socket, replacing any stale one, in a directory that other users cannot enter.
fn listen(path: &Path) -> io::Result<UnixListener> {
    if let Some(parent) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o750).create(parent).map_err(with_path(path))?;
    }
    remove_if_exists(path).map_err(with_path(path))?;
    UnixListener::bind(path).map_err(with_path(path))
}

#[tonic::async_trait]
impl Registration for Plugin {
    async fn get_info(&self, _: Request<InfoRequest>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: DRIVER.to_owned(),
            endpoint: self.endpoint.display().to_string(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Reply<RegistrationStatusResponse> {
        if let RegistrationStatus { plugin_registered: false, error } = request.into_inner() {
            tracing::warn!(error, "the kubelet has refused the CSI driver");
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(&self, _: Request<csi::GetPluginInfoRequest>) -> Reply<csi::GetPluginInfoResponse> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(csi::GetPluginInfoResponse { name: DRIVER.to_owned(), vendor_version }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Reply<csi::GetPluginCapabilitiesResponse> {
        let service = |kind: service::Type| capability::Type::Service(capability::Service { r#type: kind.into() });
        let online = capability::VolumeExpansion { r#type: volume_expansion::Type::Online.into() };
        let kinds = [
            service(service::Type::ControllerService),
            service(service::Type::VolumeAccessibilityConstraints),
            capability::Type::VolumeExpansion(online),
        ];
        let capabilities = kinds.map(|kind| csi::PluginCapability { r#type: Some(kind) }).into();
        Ok(Response::new(csi::GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<csi::ProbeRequest>) -> Reply<csi::ProbeResponse> {
        Ok(Response::new(csi::ProbeResponse { ready: Some(true) }))
    }
}
