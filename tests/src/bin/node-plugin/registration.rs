//! Plugin registration through a socket in the kubelet's `plugins_registry` directory.

use std::error::Error;
use std::path::Path;

use clap::Args;
use cri_api::registration::registration_server::{Registration, RegistrationServer};
use cri_api::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use tonic::{Request, Response, Status};

use super::listen;

/// Flags shared by the plugins that register this way.
#[derive(Clone, Args)]
pub struct Arguments {
    /// Root directory of the kubelet
    #[arg(long, default_value = "/var/lib/kubelet")]
    pub kubelet: std::path::PathBuf,
}

struct Registrar(PluginInfo);

#[tonic::async_trait]
impl Registration for Registrar {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        println!("{:?}", request.into_inner());
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

/// Creates a plugin's socket directory and returns the socket path.
pub fn endpoint(arguments: &Arguments, name: &str) -> std::io::Result<std::path::PathBuf> {
    let own = arguments.kubelet.join("plugins").join(name);
    std::fs::create_dir_all(&own)?;
    Ok(own.join("plugin.sock"))
}

/// Serves the registration of a plugin that already listens on `endpoint`.
pub async fn register(
    arguments: &Arguments,
    kind: &str,
    name: &str,
    version: &str,
    endpoint: &Path,
) -> Result<(), Box<dyn Error>> {
    let info = PluginInfo {
        r#type: kind.into(),
        name: name.into(),
        endpoint: endpoint.display().to_string(),
        supported_versions: vec![version.into()],
    };
    let socket = arguments.kubelet.join("plugins_registry").join(format!("{name}-reg.sock"));
    let server = tonic::transport::Server::builder().add_service(RegistrationServer::new(Registrar(info)));
    server.serve_with_incoming(listen(&socket)?).await?;
    Ok(())
}
