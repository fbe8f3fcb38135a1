//! Tests the DRA manager against a driver on a real socket.

use std::time::Duration;

use cri_api::dra;
use cri_api::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use cri_api::dra_health::dra_resource_health_server::{DraResourceHealth, DraResourceHealthServer};
use cri_api::dra_health::{self, HealthStatus};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use serde_json::json;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_stream::wrappers::{UnixListenerStream, WatchStream};
use tonic::{Request, Response, Status};

use super::*;

/// A driver that records its calls and fails on demand.
#[derive(Clone, Default)]
struct Fake(Arc<Mutex<Vec<String>>>, Arc<Mutex<bool>>);

impl Fake {
    fn note(&self, call: &str, claims: &[dra::Claim]) {
        self.0.lock().extend(claims.iter().map(|c| format!("{call} {}", c.name)));
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }

    fn error(&self) -> String {
        if *self.1.lock() { "busy".into() } else { String::new() }
    }
}

#[tonic::async_trait]
impl DraPlugin for Fake {
    async fn node_prepare_resources(
        &self,
        request: Request<dra::NodePrepareResourcesRequest>,
    ) -> Result<Response<dra::NodePrepareResourcesResponse>, Status> {
        let claims = request.into_inner().claims;
        self.note("prepare", &claims);
        let device = dra::Device {
            pool_name: "pool".into(),
            device_name: "d1".into(),
            cdi_device_ids: vec!["v.com/c=1".into()],
            ..Default::default()
        };
        let response = dra::NodePrepareResourceResponse { devices: vec![device], error: self.error() };
        let claims = claims.into_iter().map(|c| (c.uid, response.clone())).collect();
        Ok(Response::new(dra::NodePrepareResourcesResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<dra::NodeUnprepareResourcesRequest>,
    ) -> Result<Response<dra::NodeUnprepareResourcesResponse>, Status> {
        let claims = request.into_inner().claims;
        self.note("unprepare", &claims);
        let response = dra::NodeUnprepareResourceResponse { error: self.error() };
        let claims = claims.into_iter().map(|c| (c.uid, response.clone())).collect();
        Ok(Response::new(dra::NodeUnprepareResourcesResponse { claims }))
    }
}

/// Reports the health of the one device, each time for a second.
struct Monitor(watch::Receiver<HealthStatus>);

#[tonic::async_trait]
impl DraResourceHealth for Monitor {
    type NodeWatchResourcesStream = BoxStream<'static, Result<dra_health::NodeWatchResourcesResponse, Status>>;

    async fn node_watch_resources(
        &self,
        _: Request<dra_health::NodeWatchResourcesRequest>,
    ) -> Result<Response<Self::NodeWatchResourcesStream>, Status> {
        let report = |health: HealthStatus| {
            let device = Some(dra_health::DeviceIdentifier { pool_name: "pool".into(), device_name: "d1".into() });
            let health = health.into();
            let one =
                dra_health::DeviceHealth { device, health, health_check_timeout_seconds: 1, ..Default::default() };
            Ok(dra_health::NodeWatchResourcesResponse { devices: vec![one] })
        };
        Ok(Response::new(WatchStream::from_changes(self.0.clone()).map(report).boxed()))
    }
}

fn pod(uid: &str) -> Pod {
    let spec = json!({
        "resourceClaims": [{"name": "own", "resourceClaimName": "shared"}],
        "containers": [{"name": "c", "resources": {"claims": [{"name": "own"}]}}],
    });
    Pod::from_value(&json!({"metadata": {"name": uid, "namespace": "n", "uid": uid}, "spec": spec})).unwrap()
}

fn object() -> Value {
    let holder = |uid: &str| json!({"resource": "pods", "name": uid, "uid": uid});
    let results = json!([{"driver": "d", "request": "r", "pool": "pool", "device": "d1"}]);
    json!({"metadata": {"name": "shared", "namespace": "n", "uid": "cu"},
        "status": {"reservedFor": [holder("a"), holder("b")], "allocation": {"devices": {"results": results}}}})
}

fn claims(root: &Path) -> Arc<DraManager> {
    Arc::new(DraManager::restore(root, crate::shared::unreachable_client(root), mpsc::unbounded_channel().0).unwrap())
}

#[tokio::test]
async fn pods_are_woken_with_the_health_of_their_devices() {
    let root = std::env::temp_dir().join(format!("kubelet-claim-health-{}", std::process::id()));
    std::fs::create_dir_all(&root).unwrap();
    let (reports, monitor) = watch::channel(HealthStatus::Unknown);
    let endpoint = root.join("dra.sock");
    let server = tonic::transport::Server::builder().add_service(DraPluginServer::new(Fake::default()));
    let server = server.add_service(DraResourceHealthServer::new(Monitor(monitor)));
    tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(UnixListener::bind(&endpoint).unwrap())));
    let versions = ["v1.DRAPlugin", "v1alpha1.DRAResourceHealth"].map(str::to_owned).to_vec();
    let plugin = Plugin { kind: "DRAPlugin".into(), name: "d".into(), endpoint, versions };
    let (wake, mut woken) = mpsc::unbounded_channel();
    let manager = Arc::new(DraManager::restore(&root, crate::shared::unreachable_client(&root), wake).unwrap());
    manager.register(&plugin).unwrap();
    assert!(manager.health(&pod("a"), "c").is_empty());
    manager.prepare_one(&pod("a"), ("n".into(), "shared".into()), &object()).await.unwrap();
    let health = || manager.health(&pod("a"), "c")["claim:own"]["v.com/c=1"].health;
    assert_eq!(health(), Health::Unknown);
    let mut woken_with = async || (woken.recv().await.unwrap() == "a").then(health);
    reports.send(HealthStatus::Unhealthy).unwrap();
    assert_eq!(woken_with().await, Some(Health::Unhealthy));
    assert_eq!(woken_with().await, Some(Health::Unknown), "the report expires");
    reports.send(HealthStatus::Healthy).unwrap();
    assert_eq!(woken_with().await, Some(Health::Healthy));
    Registration(Arc::clone(&manager)).deregister(&plugin).await;
    assert_eq!(woken_with().await, Some(Health::Unknown));
    let _ = std::fs::remove_dir_all(root);
}

#[tokio::test]
async fn the_slices_of_a_killed_driver_are_due_unless_it_returns() {
    let root = std::env::temp_dir().join(format!("kubelet-claim-kill-{}", std::process::id()));
    std::fs::create_dir_all(&root).unwrap();
    let manager = claims(&root);
    let socket = root.join("dra.sock");
    let versions = vec!["v1.DRAPlugin".into()];
    let plugin = Plugin { kind: "DRAPlugin".into(), name: "d".into(), endpoint: socket.clone(), versions };
    let mut wipes = manager.wipes.subscribe();
    let is_doomed = |schedule: &wipe::Schedule| schedule.is_due("d", Instant::now() + Duration::from_secs(30));
    manager.register(&plugin).unwrap();
    let story = async {
        wipes.wait_for(is_doomed).await.map(drop).unwrap();
        for _ in 0..2 {
            let listener = UnixListener::bind(&socket).unwrap();
            let connection = listener.accept().await.unwrap();
            wipes.wait_for(|schedule| !is_doomed(schedule)).await.map(drop).unwrap();
            drop((listener, connection));
            wipes.wait_for(is_doomed).await.map(drop).unwrap();
            std::fs::remove_file(&socket).unwrap();
        }
    };
    tokio::time::timeout(Duration::from_secs(20), story).await.unwrap();
    let _ = std::fs::remove_dir_all(root);
}

#[tokio::test]
async fn the_old_endpoint_serves_again_when_an_update_fails() {
    let root = std::env::temp_dir().join(format!("kubelet-claim-update-{}", std::process::id()));
    std::fs::create_dir_all(&root).unwrap();
    let manager = claims(&root);
    let [old, new] = ["old.sock", "new.sock"].map(|socket| {
        let versions = vec!["v1.DRAPlugin".into()];
        Plugin { kind: "DRAPlugin".into(), name: "d".into(), endpoint: root.join(socket), versions }
    });
    let start = async |plugin: &Plugin| {
        let listener = UnixListener::bind(&plugin.endpoint).unwrap();
        manager.register(plugin).unwrap();
        let connection = listener.accept().await.unwrap();
        (listener, connection)
    };
    let is_doomed = || manager.wipes.borrow().is_due("d", Instant::now() + Duration::from_secs(30));
    let until_called = async |plugin: &Plugin, is_connected: bool| {
        let mut wipes = manager.wipes.subscribe();
        while !manager.driver("d").is_ok_and(|d| d.endpoint == plugin.endpoint && d.is_connected() == is_connected) {
            wipes.changed().await.unwrap();
        }
        assert_eq!(is_doomed(), !is_connected);
    };
    let registration = Registration(Arc::clone(&manager));
    let story = async {
        let old_process = start(&old).await;
        until_called(&old, true).await;
        let new_process = start(&new).await;
        until_called(&new, true).await;
        drop(new_process);
        until_called(&old, true).await;
        registration.deregister(&new).await;
        until_called(&old, true).await;
        drop(old_process);
        until_called(&old, false).await;
        registration.deregister(&old).await;
    };
    tokio::time::timeout(Duration::from_secs(20), story).await.unwrap();
    assert!(manager.driver("d").is_err() && is_doomed());
    let _ = std::fs::remove_dir_all(&root);
}

#[tokio::test]
async fn a_claim_is_prepared_once_and_unprepared_after_its_last_pod() {
    let root = std::env::temp_dir().join(format!("kubelet-claims-{}", std::process::id()));
    std::fs::create_dir_all(&root).unwrap();
    let fake = Fake::default();
    let endpoint = root.join("dra.sock");
    let listener = UnixListenerStream::new(UnixListener::bind(&endpoint).unwrap());
    let server = DraPluginServer::new(fake.clone());
    tokio::spawn(tonic::transport::Server::builder().add_service(server).serve_with_incoming(listener));
    let plugin = Plugin { kind: "DRAPlugin".into(), name: "d".into(), endpoint, versions: vec!["v1.DRAPlugin".into()] };
    let key = || ("n".to_owned(), "shared".to_owned());

    let first = claims(&root);
    let error = first.prepare_one(&pod("a"), key(), &object()).await.unwrap_err().to_string();
    assert_eq!(error, "DRA driver d is not registered");
    assert_eq!(first.waiting.lock().len(), 1);
    assert!(first.uids().is_empty(), "the pod can be deleted without that driver");
    for (version, is_supported) in [("1.0.0", false), ("v1", false), ("v1beta1.DRAPlugin", true)] {
        let other = Plugin { versions: vec![version.into()], ..plugin.clone() };
        assert_eq!(first.register(&other).is_ok(), is_supported, "{version}");
    }
    first.register(&plugin).unwrap();
    assert!(first.waiting.lock().is_empty(), "woken");
    *fake.1.lock() = true;
    let error = first.prepare_one(&pod("a"), key(), &object()).await.unwrap_err().to_string();
    assert_eq!(error, "prepare ResourceClaim shared: NodePrepareResources failed: busy");
    assert!(!first.has_prepared(&pod("a")), "it is in the checkpoint, but its driver has failed");
    *fake.1.lock() = false;
    first.prepare_one(&pod("a"), key(), &object()).await.unwrap();
    first.prepare_one(&pod("b"), key(), &object()).await.unwrap();
    assert_eq!(fake.calls(), ["prepare shared", "prepare shared"], "the second pod finds it prepared");
    let mut config = v1::ContainerConfig::default();
    first.configure_container(&pod("a"), "c", &mut config).unwrap();
    assert_eq!(config.cdi_devices[0].name, "v.com/c=1");
    assert_eq!(first.describe(&pod("a"), "c")[0].claim_resources[0].device_name, "d1");

    first.release("a").await.unwrap();
    assert!(fake.calls().is_empty());
    let second = claims(&root);
    assert_eq!(second.uids().into_iter().collect::<Vec<_>>(), ["b"]);
    assert_eq!(["a", "b"].map(|uid| second.has_prepared(&pod(uid))), [false, true]);
    assert_eq!(second.release("b").await.unwrap_err().to_string(), "DRA driver d is not registered");
    let second = claims(&root);
    second.register(&plugin).unwrap();
    second.prepare_one(&pod("b"), key(), &object()).await.unwrap();
    assert_eq!(fake.calls(), ["prepare shared"], "a reboot may have undone it");
    second.release("b").await.unwrap();
    assert_eq!(fake.calls(), ["unprepare shared"]);
    assert!(claims(&root).uids().is_empty());
    // A checkpoint may still be moving.
    let _ = std::fs::remove_dir_all(root);
}
