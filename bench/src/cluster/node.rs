//! Simulates a worker node (a *hollow node*) that puts the same load on the control plane as a real one.
//!
//! Each node has two connections. One belongs to the *watch proxy*, through which all services of a real node share
//! their [`watches`]. The other belongs to the kubelet, which registers the Node, renews its Lease, reports its status
//! and runs [`pod`]s.

use std::collections::{BTreeMap, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use apimachinery::field_mask::FieldMask;
use apimachinery::time::{now_rfc3339, now_rfc3339_micro};
use client::resource::{LEASES, NODES};
use client::{Client, Patch};
use daemon::backoff::{Backoff, jitter};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use node_services::WATCH_PROXY;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tests::support::shapes;
use tests::support::stack::Stack;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::pod::Kubelet;
use super::watches::{self, COLLECTIONS, VIEWS};

/// Connections per node: one for the kubelet and one for the watch proxy. The other services of a real node open a
/// connection only while they write, so they are not counted.
const CONNECTIONS: usize = 2;
const STATUS_PERIOD: Duration = Duration::from_secs(300);
/// The most images that a kubelet reports.
const IMAGES: usize = 50;

/// Settings and statistics that all hollow nodes share.
#[derive(Default)]
pub struct Fleet {
    pub lease_period: Duration,
    /// Whether the nodes watch all pods, as real nodes do while any NetworkPolicy exists.
    pub has_policies: bool,
    /// With `--late-watches`, limits how many watches receive their initial objects at the same time.
    pub late_watches: Option<Semaphore>,
    /// The number of nodes that have been assigned a pod CIDR.
    pub joined: AtomicUsize,
    /// The number of running pods.
    pub running: AtomicUsize,
    /// The number of pods that were deleted while they were running.
    pub ended: AtomicUsize,
    /// Bytes received from lists and watches, without HTTP and TLS overhead.
    pub received_bytes: AtomicU64,
    /// The number of watches that requested all existing objects first.
    pub lists: AtomicU64,
    /// Seconds from each pod's creation until its node's watch showed it running.
    pub startups: Mutex<Vec<f64>>,
    /// The number of failed requests and the last message, by status. 0 stands for no response.
    pub failures: Mutex<BTreeMap<u16, (u64, String)>>,
}

impl Fleet {
    /// Returns the retry backoff. The maximum delay is 70 % of the Lease period, as in a real kubelet (7 s of 10 s).
    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_millis(100), self.lease_period.mul_f64(0.7)).jitter(1.0)
    }

    /// Records a failed request in `failures`.
    pub fn failed(&self, error: &client::Error) {
        let mut failures = self.failures.lock();
        let (count, message) = failures.entry(error.status().map_or(0, |status| status.code)).or_default();
        *count += 1;
        *message = error.to_string();
    }

    /// Retries a request until it succeeds. Returns `None` if it fails with NotFound, Conflict or AlreadyExists.
    pub async fn retrying<F>(&self, request: impl Fn() -> F) -> Option<Value>
    where
        F: Future<Output = Result<Value, client::Error>>,
    {
        let mut retry = self.backoff();
        loop {
            match request().await {
                Ok(response) => return Some(response),
                Err(error) if error.is_not_found() || error.is_conflict() || error.is_already_exists() => return None,
                Err(error) => self.failed(&error),
            }
            tokio::time::sleep(retry.next_delay()).await;
        }
    }
}

/// Raises the limit of open files, which the control plane inherits.
pub fn reserve_descriptors(nodes: usize) -> Result<()> {
    // The extra 1000 are headroom for files and for connections other than those of the nodes.
    let needed = (nodes * CONNECTIONS + 1000) as u64;
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    ensure!(needed <= hard_limit, "{nodes} nodes need {needed} open files, but `ulimit -Hn` is {hard_limit}");
    Ok(setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?)
}

/// Starts the tasks of a node. Dropping the returned set stops them.
pub fn start(stack: &Stack, number: usize, fleet: &Arc<Fleet>) -> Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    let node = object(number);
    let name = apimachinery::meta::name(&node).to_owned();
    let kubelet = stack.client_as(&format!("system:node:{name}"), "system:nodes")?.with_serial_resumption();
    let proxy = stack.client_as(&format!("{WATCH_PROXY}:{name}"), WATCH_PROXY)?.with_serial_resumption();
    // Start one watch for each path. The paths in `VIEWS` are watched in the *node view*, in which the API server sends
    // only the fields that nodes need. The other paths are watched with all fields.
    let views = VIEWS.map(|path| (proxy.with_node_view(), path));
    let mut full_paths = COLLECTIONS.to_vec();
    if fleet.has_policies {
        full_paths.push(watches::ALL_PODS);
    }
    let collections = full_paths.into_iter().map(|path| (proxy.clone(), path));
    for (client, path) in views.into_iter().chain(collections) {
        let (path, fleet) = (path.replace("{node}", &name), Arc::clone(fleet));
        tasks.spawn(async move { watches::reflect_and_discard(client, path, &fleet).await });
    }
    tasks.spawn(run_kubelet(kubelet, proxy, node, Arc::clone(fleet)));
    Ok(tasks)
}

async fn run_kubelet(client: Client, proxy: Client, node: Value, fleet: Arc<Fleet>) {
    let name = apimachinery::meta::name(&node);
    fleet.retrying(|| client.create(NODES, None, &node)).await;
    let report = async {
        loop {
            tokio::time::sleep(jitter(STATUS_PERIOD, 0.5)).await;
            let patch = Patch::Strategic(json!({"status": {"conditions": conditions()}}));
            fleet.retrying(|| client.patch(NODES, None, name, Some("status"), &patch)).await;
        }
    };
    let run_pods = async {
        // Poll until the Node has a pod CIDR. A real kubelet learns its pod CIDR from a watch instead.
        let mut retry = fleet.backoff();
        let pod_network = loop {
            tokio::time::sleep(retry.next_delay()).await;
            let node = fleet.retrying(|| client.get(NODES, None, name)).await.unwrap_or_default();
            let Some(cidr) = node["spec"]["podCIDR"].as_str() else { continue };
            if let Ok(network_address) = cidr.split('/').next().unwrap_or_default().parse::<Ipv4Addr>() {
                break network_address;
            }
        };
        fleet.joined.fetch_add(1, Ordering::Relaxed);
        // The responses to pod requests are not used, so ask for none of their fields.
        let (client, fleet) = (client.with_mask(&FieldMask::Only(&[])), Arc::clone(&fleet));
        let address = node["status"]["addresses"][0]["address"].clone();
        let mounts = Mutex::new(HashMap::new());
        Arc::new(Kubelet { client, fleet, node: name.to_owned(), address, pod_network, mounts }).run(proxy).await;
    };
    tokio::join!(renew_lease(&client, name, &fleet), report, run_pods);
}

async fn renew_lease(client: &Client, name: &str, fleet: &Fleet) {
    let namespace = Some("kube-node-lease");
    // The duration of 40 seconds and the jitter of 4 % below are those of a real kubelet.
    let mut lease = json!({"metadata": {"name": name}, "spec": {"holderIdentity": name, "leaseDurationSeconds": 40}});
    loop {
        lease["spec"]["renewTime"] = now_rfc3339_micro().into();
        // The Lease has no UID until it has been created.
        let written = if lease["metadata"]["uid"].is_null() {
            fleet.retrying(|| client.create(LEASES, namespace, &lease)).await
        } else {
            fleet.retrying(|| client.update(LEASES, namespace, name, &lease)).await
        };
        if let Some(written) = written {
            lease = written;
            tokio::time::sleep(jitter(fleet.lease_period, 0.04)).await;
        } else if let Some(found) = fleet.retrying(|| client.get(LEASES, namespace, name)).await {
            // A conflict means that an earlier write succeeded but its response was lost. Continue from the stored
            // Lease.
            lease = found;
        }
    }
}

/// Returns a Node object that is about as large as that of a busy real node.
fn object(number: usize) -> Value {
    let mut node = shapes::node(number);
    let name = node["metadata"]["name"].clone();
    node["metadata"]["labels"]["kubernetes.io/os"] = "linux".into();
    node["metadata"]["labels"]["kubernetes.io/arch"] = "amd64".into();
    let image = |n: usize| {
        let repository = format!("registry.example.com/team/image-{n}");
        json!({"names": [format!("{repository}@sha256:{n:064x}"), format!("{repository}:1.0.0")], "sizeBytes": 100_000_000})
    };
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 1).to_bits() + number as u32);
    let status = &mut node["status"];
    status["addresses"] = json!([{"type": "InternalIP", "address": address}, {"type": "Hostname", "address": name}]);
    status["conditions"] = conditions();
    status["images"] = (0..IMAGES).map(image).collect();
    status["daemonEndpoints"] = json!({"kubeletEndpoint": {"Port": 10250}});
    status["nodeInfo"] = json!({"architecture": "amd64", "operatingSystem": "linux", "osImage": "Corten",
        "kernelVersion": "6.12.0", "kubeletVersion": client::metrics::GIT_VERSION,
        "containerRuntimeVersion": "containerd://2.1.0", "machineID": format!("{number:032x}")});
    node
}

fn conditions() -> Value {
    let now = now_rfc3339();
    let condition = |(kind, status, reason)| {
        json!({"type": kind, "status": status, "reason": reason, "message": "the kubelet is healthy",
            "lastHeartbeatTime": now, "lastTransitionTime": "2026-01-01T00:00:00Z"})
    };
    let all = [
        ("MemoryPressure", "False", "KubeletHasSufficientMemory"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID"),
        ("Ready", "True", "KubeletReady"),
    ];
    all.into_iter().map(condition).collect()
}
