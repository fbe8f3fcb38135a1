//! The device plugin registration server and the `ListAndWatch` task of each plugin.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::Arc;

use component_helpers::resource::is_extended_resource;
use cri_api::device_plugin as api;
use cri_api::device_plugin::device_plugin_client::DevicePluginClient;
use cri_api::device_plugin::registration_server::{Registration, RegistrationServer};
use daemon::{Shutdown, task};
use futures_util::StreamExt as _;
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::pool::Resource;
use super::{DeviceManager, request, uptime};
use crate::allocation::error::{DeviceError, PluginRpcError};
use crate::path_error::PathError;

/// Well-known name that plugins hard-code.
const SOCKET: &str = "kubelet.sock";
const VERSION: &str = "v1beta1";

struct RegistrationService(Arc<DeviceManager>);

/// Serves registrations until shutdown.
pub async fn serve(devices: Arc<DeviceManager>, shutdown: Shutdown) -> daemon::Outcome {
    let dir = devices.dir.clone();
    let listener = prepare(&dir).map_err(|e| PathError::new(&dir, e))?;
    let routes = Routes::new(RegistrationServer::new(RegistrationService(devices)));
    Ok(cri_api::serve_until(routes, listener, Box::pin(shutdown.wait())).await?)
}

/// Removes old sockets and binds ours. Plugins watch the directory and take this as the signal to re-register.
fn prepare(dir: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(dir)?;
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.file_type()?.is_socket() {
            fs::remove_file(entry.path())?;
        }
    }
    UnixListener::bind(dir.join(SOCKET))
}

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(&self, call: Request<api::RegisterRequest>) -> Result<Response<api::Empty>, Status> {
        let call = call.into_inner();
        let refuse = |error: DeviceError| {
            tracing::info!(resource = call.resource_name, %error, "device plugin registration rejected");
            Status::unknown(error.to_string())
        };
        if call.version != VERSION {
            return Err(refuse(DeviceError::UnsupportedVersion { version: call.version.clone(), supported: VERSION }));
        }
        if !is_extended_resource(&call.resource_name) {
            return Err(refuse(DeviceError::InvalidResourceName { resource_name: call.resource_name.clone() }));
        }
        if Path::new(&call.endpoint).components().count() != 1 || call.endpoint.contains("..") {
            return Err(refuse(DeviceError::InvalidEndpoint { endpoint: call.endpoint.clone() }));
        }
        connect(&self.0, &call).await.map_err(refuse)?;
        Ok(Response::new(api::Empty {}))
    }
}

/// Connects to the plugin and starts watching its devices. Replaces any earlier registration of the resource.
async fn connect(devices: &Arc<DeviceManager>, call: &api::RegisterRequest) -> Result<(), DeviceError> {
    let name = call.resource_name.clone();
    let mut plugin = DevicePluginClient::new(cri_api::connect_unix(devices.dir.join(&call.endpoint)));
    let options = plugin.get_device_plugin_options(request(api::Empty {})).await;
    let options = options.map_err(|e| DeviceError::Options(e.into()))?.into_inner();
    let registration = {
        let mut pool = devices.pool.lock();
        let unlisted = || Resource { disconnected_at: Some(uptime()), ..Resource::default() };
        let resource = pool.resources.entry(name.clone()).or_insert_with(unlisted);
        resource.registration += 1;
        resource.options = options;
        // Under the same lock, so that of two plugins with one name the same one lists and allocates.
        devices.plugins.lock().insert(name.clone(), plugin.clone());
        resource.registration
    };
    tracing::info!(resource = name, "device plugin registered");
    let devices = Arc::clone(devices);
    tokio::spawn(task::finite("device plugin", async move {
        let end = list_and_watch(&devices, plugin, &name, registration).await;
        devices.update(|pool| pool.mark_disconnected(&name, registration, uptime()));
        tracing::info!(resource = name, %end, "device plugin disconnected");
    }));
    Ok(())
}

/// Applies device updates until the plugin disconnects or is replaced, and returns the reason.
async fn list_and_watch(
    devices: &DeviceManager,
    mut plugin: DevicePluginClient<tonic::transport::Channel>,
    name: &str,
    registration: u64,
) -> String {
    let mut lists = match plugin.list_and_watch(api::Empty {}).await {
        Ok(response) => response.into_inner(),
        Err(error) => return PluginRpcError::from(error).to_string(),
    };
    loop {
        let list = match lists.next().await {
            Some(Ok(list)) => list,
            Some(Err(error)) => return PluginRpcError::from(error).to_string(),
            None => return "it ended its list".into(),
        };
        devices.update(|pool| pool.list(name, registration, list.devices));
        if let Err(error) = devices.write_checkpoint() {
            tracing::error!(%error, "failed to write the device manager checkpoint");
        }
        let current = devices.pool.lock().resources.get(name).map(|r| r.registration);
        if current != Some(registration) {
            return "it registered again".into();
        }
    }
}

#[cfg(test)]
#[path = "registration_tests.rs"]
mod tests;
