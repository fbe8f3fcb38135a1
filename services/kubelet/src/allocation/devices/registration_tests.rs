//! Tests a plugin on a real socket: registration, health, allocation, pre-start, disconnect and kubelet restart.

use std::collections::BTreeMap;
use std::pin::Pin;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use cri_api::device_plugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use cri_api::device_plugin::registration_client::RegistrationClient;
use cri_api::v1;
use futures_util::Stream;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::WatchStream;

use super::super::Reusable;
use super::*;
use crate::allocation::health::Health;
use crate::pod::Pod;

const GPU: &str = "example.com/gpu";

/// Device IDs and whether they are healthy.
type List = Vec<(&'static str, bool)>;

#[derive(Clone)]
struct Fake {
    devices: watch::Receiver<List>,
    calls: Arc<Mutex<Vec<String>>>,
}

#[tonic::async_trait]
impl DevicePlugin for Fake {
    type ListAndWatchStream = Pin<Box<dyn Stream<Item = Result<api::ListAndWatchResponse, Status>> + Send>>;

    async fn get_device_plugin_options(
        &self,
        _: Request<api::Empty>,
    ) -> Result<Response<api::DevicePluginOptions>, Status> {
        Ok(Response::new(api::DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    async fn list_and_watch(&self, _: Request<api::Empty>) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let lists = WatchStream::new(self.devices.clone()).map(|list| {
            let one = |(id, healthy): &(&str, bool)| api::Device {
                id: (*id).into(),
                health: if *healthy { "Healthy" } else { "Unhealthy" }.into(),
                topology: None,
            };
            Ok(api::ListAndWatchResponse { devices: list.iter().map(one).collect() })
        });
        Ok(Response::new(Box::pin(lists)))
    }

    async fn get_preferred_allocation(
        &self,
        call: Request<api::PreferredAllocationRequest>,
    ) -> Result<Response<api::PreferredAllocationResponse>, Status> {
        let request = call.into_inner().container_requests.remove(0);
        let mut ids = request.available_device_i_ds;
        ids.sort_by(|a, b| b.cmp(a));
        ids.truncate(usize::try_from(request.allocation_size).unwrap());
        let one = api::ContainerPreferredAllocationResponse { device_i_ds: ids };
        Ok(Response::new(api::PreferredAllocationResponse { container_responses: vec![one] }))
    }

    async fn allocate(&self, call: Request<api::AllocateRequest>) -> Result<Response<api::AllocateResponse>, Status> {
        let ids = call.into_inner().container_requests.remove(0).devices_ids.join(",");
        self.calls.lock().push(format!("allocate {ids}"));
        let envs = [("GPUS".to_owned(), ids)].into();
        let one = api::ContainerAllocateResponse { envs, ..Default::default() };
        Ok(Response::new(api::AllocateResponse { container_responses: vec![one] }))
    }

    async fn pre_start_container(
        &self,
        call: Request<api::PreStartContainerRequest>,
    ) -> Result<Response<api::PreStartContainerResponse>, Status> {
        self.calls.lock().push(format!("start {}", call.into_inner().devices_ids.join(",")));
        Ok(Response::new(api::PreStartContainerResponse {}))
    }
}

fn dir(name: &str) -> std::path::PathBuf {
    let dir = std::env::temp_dir().join(format!("kubelet-devices-{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).unwrap();
    dir
}

/// Starts the kubelet's side, and returns it with the UIDs of the pods that it wakes.
fn kubelet(dir: &Path) -> (Arc<DeviceManager>, mpsc::UnboundedReceiver<String>) {
    let (wake, woken) = mpsc::unbounded_channel();
    let devices = Arc::new(DeviceManager::restore(dir, wake));
    let server = Server::builder().add_service(RegistrationServer::new(RegistrationService(Arc::clone(&devices))));
    tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(prepare(dir).unwrap())));
    (devices, woken)
}

/// Starts a plugin, and returns the sender of its lists and the record of its calls.
fn plugin(dir: &Path, endpoint: &str, list: List) -> (watch::Sender<List>, Arc<Mutex<Vec<String>>>) {
    let (lists, devices) = watch::channel(list);
    let calls = Arc::default();
    let server = Server::builder().add_service(DevicePluginServer::new(Fake { devices, calls: Arc::clone(&calls) }));
    tokio::spawn(server.serve_with_incoming(UnixListenerStream::new(UnixListener::bind(dir.join(endpoint)).unwrap())));
    (lists, calls)
}

async fn until(devices: &DeviceManager, expected: (&str, &str)) {
    let mut changes = devices.changes();
    loop {
        let (capacity, allocatable) = devices.amounts();
        let found = |m: &BTreeMap<String, String>| m.get(GPU).cloned().unwrap_or_default();
        if (found(&capacity).as_str(), found(&allocatable).as_str()) == expected {
            return;
        }
        changes.changed().await.unwrap();
    }
}

async fn call(dir: &Path, endpoint: &str, version: &str, resource: &str) -> Result<(), String> {
    let mut client = RegistrationClient::new(cri_api::connect_unix(dir.join(SOCKET)));
    let call = api::RegisterRequest {
        version: version.into(),
        endpoint: endpoint.into(),
        resource_name: resource.into(),
        options: None,
    };
    client.register(call).await.map(drop).map_err(|e| e.message().to_owned())
}

fn pod(count: u32) -> Pod {
    let limits = json!({"limits": {GPU: count.to_string()}});
    let spec = json!({
        "initContainers": [{"name": "init", "resources": limits}],
        "containers": [{"name": "main", "resources": limits}, {"name": "plain"}],
    });
    Pod::from_value(&json!({"metadata": {"uid": "u"}, "spec": spec})).unwrap()
}

#[tokio::test]
async fn a_plugin_registers_serves_and_leaves() {
    let dir = dir("life");
    let (devices, mut woken) = kubelet(&dir);
    let (lists, calls) = plugin(&dir, "fake.sock", vec![("a", true), ("b", true), ("c", false)]);
    let refused = call(&dir, "fake.sock", "v2", GPU).await.unwrap_err();
    assert_eq!(refused, r#"requested API version "v2" is not supported by kubelet. Supported version is ["v1beta1"]"#);
    assert_eq!(call(&dir, "fake.sock", "v1beta1", "cpu").await.unwrap_err(), r#"the ResourceName "cpu" is invalid"#);
    call(&dir, "fake.sock", "v1beta1", GPU).await.unwrap();
    until(&devices, ("3", "2")).await;

    // The main container reuses the init container's device.
    let pod = pod(1);
    let mut reusable = Reusable::new();
    for container in pod.init_and_main_containers() {
        devices.allocate(&pod, container, None, &mut reusable).await.unwrap();
    }
    let mut config = v1::ContainerConfig::default();
    devices.configure_container("u", "main", &mut config).await.unwrap();
    assert_eq!((config.envs[0].key.as_str(), config.envs[0].value.as_str()), ("GPUS", "b"));
    assert_eq!(*calls.lock(), ["allocate b", "allocate b", "start b"]);
    let second = Pod::from_value(&json!({"metadata": {"uid": "v"}, "spec": {"containers": [
        {"name": "c", "resources": {"limits": {GPU: "2"}}}]}}));
    let second = second.unwrap();
    let refused = devices.allocate(&second, &second.spec.containers[0], None, &mut Reusable::new()).await;
    assert!(refused.unwrap_err().to_string().ends_with("Requested: 2, Available: 1"));

    // After a restart the allocations are restored, but there are no devices until the plugin re-registers.
    let restarted = DeviceManager::restore(&dir, mpsc::unbounded_channel().0);
    assert_eq!(restarted.snapshot().allocations, devices.snapshot().allocations);
    assert_eq!(restarted.amounts().0[GPU], "0");

    lists.send(vec![("a", false), ("b", true)]).unwrap();
    until(&devices, ("2", "1")).await;
    assert!(woken.is_empty(), "the pod's device is unchanged");
    lists.send(vec![("a", true), ("b", false)]).unwrap();
    assert_eq!(
        (woken.recv().await.unwrap().as_str(), devices.health("u", "main")[GPU]["b"].health),
        ("u", Health::Unhealthy)
    );
    // Closing the stream simulates a plugin crash.
    drop(lists);
    until(&devices, ("2", "0")).await;
    assert_eq!(
        (woken.recv().await.unwrap().as_str(), devices.health("u", "main")[GPU]["b"].health),
        ("u", Health::Unknown)
    );
    devices.remove_stale(&|_| false);
    assert!(DeviceManager::restore(&dir, mpsc::unbounded_channel().0).snapshot().allocations.is_empty());
    // A checkpoint may still be moving.
    let _ = fs::remove_dir_all(dir);
}

#[tokio::test]
async fn a_replaced_plugin_neither_lists_nor_disconnects() {
    let dir = dir("two");
    let (devices, _) = kubelet(&dir);
    let mut lists = Vec::new();
    for (endpoint, listed, count) in [("a", 1, "1"), ("b", 2, "2"), ("c", 3, "3")] {
        lists.push(plugin(&dir, endpoint, [("x", true), ("y", true), ("z", true)][..listed].to_vec()).0);
        call(&dir, endpoint, VERSION, GPU).await.unwrap();
        until(&devices, (count, count)).await;
    }
    // One sends a list and the other ends its stream. Each then loses the task that holds the manager.
    let tasks = Arc::strong_count(&devices);
    let mut changes = devices.changes();
    lists[0].send(Vec::new()).unwrap();
    drop(lists.remove(1));
    while Arc::strong_count(&devices) > tasks - 2 {
        changes.changed().await.unwrap();
    }
    assert_eq!(devices.amounts().1[GPU], "3");
    let _ = fs::remove_dir_all(dir);
}

#[tokio::test]
async fn pods_wait_for_a_plugin_that_is_expected_back() {
    let dir = dir("wait");
    let pod = pod(1);
    let (before, _) = kubelet(&dir);
    before.check_plugins(&pod).expect("the resource may not be a plugin's");
    let _old = plugin(&dir, "fake.sock", vec![("a", true)]);
    call(&dir, "fake.sock", VERSION, GPU).await.unwrap();
    until(&before, ("1", "1")).await;

    fs::write(dir.join("other"), "").unwrap();
    let (devices, mut woken) = kubelet(&dir);
    assert!(!dir.join("fake.sock").exists() && dir.join("other").exists(), "only sockets are removed");
    let error = devices.check_plugins(&pod).unwrap_err();
    assert_eq!(error.to_string(), "waiting for the device plugin of example.com/gpu");
    let _new = plugin(&dir, "fake.sock", vec![("a", true)]);
    call(&dir, "fake.sock", VERSION, GPU).await.unwrap();
    assert_eq!(woken.recv().await.unwrap(), "u");
    devices.check_plugins(&pod).unwrap();
    assert!(devices.lacks_allocation("u", &pod.spec.containers[0]));
    let _ = fs::remove_dir_all(dir);
}
