//! Starts a plugin for each resource, and registers it again whenever the kubelet has dropped its stream.
//!
//! The end of the stream covers every case: a kubelet that restarts and deletes the sockets, and one that cuts us off
//! because another plugin of the same name has ended.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cri_api::device_plugin as api;
use cri_api::device_plugin::device_plugin_server::DevicePluginServer;
use cri_api::device_plugin::registration_client::RegistrationClient;
use daemon::backoff::Backoff;
use daemon::fs::{Events, Watcher, with_path};
use daemon::{Failure, Outcome, task};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tonic::service::Routes;
use tracing::info;

use super::{ListSender, OPTIONS, Plugin, list};
use crate::{Context, files};

const KUBELET_SOCKET: &str = "kubelet.sock";
/// From the request until the kubelet has opened its stream.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Starts low, because the kubelet's socket appears a moment before it accepts connections.
const RETRIES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));

/// Serves all resources. A plugin whose devices have gone stays, with an empty list.
pub async fn serve(context: Arc<Context>) -> Outcome {
    let directory = context.flags.kubelet_root_dir.join("device-plugins");
    files::create_directory(&directory).map_err(with_path(&directory))?;
    let sockets = Watcher::new(&directory, Events::Entries)?;
    let kubelet_starts = watch::Sender::new(());
    let mut views = context.manager.subscribe();
    let mut served = BTreeSet::new();
    loop {
        let view = views.latest();
        let configured = context.settings.classes.iter().map(|class| &class.resource_name);
        for resource in configured.chain(view.entries.iter().filter_map(|e| Some(&e.class.as_ref()?.resource_name))) {
            if served.insert(resource.clone()) {
                // The name of a resource can be too long for a socket.
                let directory = directory.clone();
                let endpoint = format!("corten-{}.sock", served.len());
                let server = Server { context: Arc::clone(&context), resource: resource.clone(), directory, endpoint };
                tokio::spawn(task::lasting("plugin registration", server.stay_registered(kubelet_starts.subscribe())));
            }
        }
        tokio::select! {
            () = views.changed() => {}
            changed = sockets.entry_changed(KUBELET_SOCKET) => {
                changed?;
                kubelet_starts.send_replace(());
            }
        }
    }
}

struct Server {
    context: Arc<Context>,
    resource: String,
    directory: PathBuf,
    endpoint: String,
}

impl Server {
    async fn stay_registered(self, mut kubelet_starts: watch::Receiver<()>) {
        let mut backoff = RETRIES;
        loop {
            let began = tokio::time::Instant::now();
            match self.serve_one_registration().await {
                Ok(()) => info!(resource = self.resource, "the kubelet has ended its stream"),
                Err(error) => info!(resource = self.resource, %error, "cannot register with the kubelet"),
            }
            if began.elapsed() > 2 * REGISTRATION_TIMEOUT {
                backoff.reset();
            }
            tokio::select! {
                Ok(()) = kubelet_starts.changed() => backoff.reset(),
                () = tokio::time::sleep(backoff.next_delay()) => {}
            }
        }
    }

    async fn serve_one_registration(&self) -> Result<(), Failure> {
        let listener = files::listen(&self.directory.join(&self.endpoint))?;
        let (watcher, stream) = oneshot::channel();
        let context = Arc::clone(&self.context);
        let resource = self.resource.clone();
        let plugin = DevicePluginServer::new(Plugin { context, resource, watcher: Mutex::new(Some(watcher)) });
        // The kubelet calls the plugin before it answers the registration.
        let conversation = async {
            let registered = async {
                self.register(&self.directory.join(KUBELET_SOCKET)).await?;
                Ok::<_, Failure>(stream.await?)
            };
            self.send_lists(tokio::time::timeout(REGISTRATION_TIMEOUT, registered).await??).await;
            Ok(())
        };
        tokio::select! {
            ended = conversation => ended,
            ended = cri_api::serve(Routes::new(plugin), listener) => Ok(ended?),
        }
    }

    async fn register(&self, socket: &Path) -> Result<(), tonic::Status> {
        let request = api::RegisterRequest {
            version: "v1beta1".to_owned(),
            endpoint: self.endpoint.clone(),
            resource_name: self.resource.clone(),
            options: Some(OPTIONS),
        };
        RegistrationClient::new(cri_api::connect_unix(socket)).register(request).await.map(drop)
    }

    /// Sends the list whenever it changes, until the kubelet stops listening.
    async fn send_lists(&self, stream: ListSender) {
        let mut views = self.context.manager.subscribe();
        let mut sent = None;
        loop {
            let devices = list(&views.latest(), &self.resource);
            if sent.as_ref() != Some(&devices) {
                sent = Some(devices.clone());
                // A closed stream is detected below.
                let _ = stream.send(Ok(api::ListAndWatchResponse { devices })).await;
            }
            tokio::select! {
                () = views.changed() => {}
                () = stream.closed() => return,
            }
        }
    }
}
