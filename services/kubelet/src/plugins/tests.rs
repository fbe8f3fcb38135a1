//! Tests the registry against plugins on real sockets.

use std::path::Path;

use cri_api::registration::registration_server::{Registration, RegistrationServer};
use cri_api::registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::*;

/// A plugin that forwards the registration status it receives.
struct Fake {
    info: PluginInfo,
    notified: mpsc::UnboundedSender<RegistrationStatus>,
}

#[tonic::async_trait]
impl Registration for Fake {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.info.clone()))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let _ = self.notified.send(request.into_inner());
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

fn serve(socket: &Path, kind: &str, endpoint: &str) -> mpsc::UnboundedReceiver<RegistrationStatus> {
    let (notified, notifications) = mpsc::unbounded_channel();
    let info = PluginInfo {
        r#type: kind.into(),
        name: "fake".into(),
        endpoint: endpoint.into(),
        supported_versions: vec!["1.0.0".into()],
    };
    let listener = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
    let server = RegistrationServer::new(Fake { info, notified });
    tokio::spawn(tonic::transport::Server::builder().add_service(server).serve_with_incoming(listener));
    notifications
}

/// Records registrations and deregistrations, and rejects the endpoint `/refused`.
struct RecordingHandler(mpsc::UnboundedSender<(bool, Plugin)>);

impl Handler for RecordingHandler {
    fn kind(&self) -> &'static str {
        "CSIPlugin"
    }

    fn register<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, Result<(), super::HandlerError>> {
        Box::pin(async move {
            if plugin.endpoint == Path::new("/refused") {
                return Err("not this one".into());
            }
            Ok(self.0.send((true, plugin.clone()))?)
        })
    }

    fn deregister<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, ()> {
        Box::pin(async move { drop(self.0.send((false, plugin.clone()))) })
    }
}

#[tokio::test]
async fn plugin_registration_tracks_sockets() {
    let dir = std::env::temp_dir().join(format!("kubelet-plugins-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let (book, mut lines) = mpsc::unbounded_channel();
    let table: Handlers = Arc::new(vec![Arc::new(RecordingHandler(book))]);
    let early = dir.join("early.sock");
    let mut notified = serve(&early, "CSIPlugin", "");
    let (_trigger, shutdown) = daemon::Shutdown::pair();
    let running = tokio::spawn(registry::run(dir.clone(), table, shutdown));

    let (came, plugin) = lines.recv().await.unwrap();
    assert!(came, "a plugin that predates the kubelet is registered");
    assert_eq!(plugin.endpoint, early, "a plugin without an endpoint serves on the same socket");
    assert!(notified.recv().await.unwrap().plugin_registered);

    std::fs::create_dir_all(dir.join("sub")).unwrap();
    let mut notified = serve(&dir.join("sub/late.sock"), "CSIPlugin", "/elsewhere");
    assert_eq!(lines.recv().await.unwrap().1.endpoint, Path::new("/elsewhere"));
    assert!(notified.recv().await.unwrap().plugin_registered);

    let mut notified = serve(&dir.join("unknown.sock"), "MagicPlugin", "");
    let status = notified.recv().await.unwrap();
    assert!(!status.plugin_registered && status.error.contains("no handler registered for plugin type: MagicPlugin"));
    let mut notified = serve(&dir.join("refused.sock"), "CSIPlugin", "/refused");
    assert_eq!(notified.recv().await.unwrap().error, "not this one");

    // A restarted plugin recreates its socket; deregistration must precede the new registration.
    std::fs::remove_file(&early).unwrap();
    let _told = serve(&early, "CSIPlugin", "");
    assert_eq!([lines.recv().await.unwrap().0, lines.recv().await.unwrap().0], [false, true]);
    std::fs::remove_dir_all(dir.join("sub")).unwrap();
    let (came, plugin) = lines.recv().await.unwrap();
    assert_eq!((came, plugin.endpoint.as_path()), (false, Path::new("/elsewhere")));
    running.abort();
    std::fs::remove_dir_all(dir).unwrap();
}
