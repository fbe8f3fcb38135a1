//! Simulates the pod lifecycle on a hollow (simulated) node of the load test. No containers run, but the API server
//! gets the same requests as from a real kubelet: watches of mounted ConfigMaps and Secrets, a token request, Events,
//! status updates and the final deletion.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use apimachinery::time::now_rfc3339;
use client::resource::{EVENTS, PODS, SERVICEACCOUNTS};
use client::{Client, DeleteParams, Patch};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::node::Fleet;
use super::watches::{self, OWN_PODS};

/// The simulated kubelet of one node.
pub struct Kubelet {
    pub client: Client,
    /// The settings and statistics that all hollow nodes share.
    pub fleet: Arc<Fleet>,
    pub node: String,
    pub address: Value,
    /// The first address of the node's /24.
    pub pod_network: Ipv4Addr,
    /// The active watches of ConfigMaps and Secrets, by request path.
    pub mounts: Mutex<HashMap<String, Weak<Mount>>>,
}

/// The watch of a ConfigMap or Secret. The watch ends when the last pod that mounts the object is gone.
pub struct Mount {
    /// Becomes true when the watch has received its first event.
    is_listed: watch::Receiver<bool>,
    _task: JoinSet<()>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Pod {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    creation_timestamp: Option<String>,
    deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    containers: Option<Vec<Container>>,
    volumes: Value,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    image: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    phase: String,
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    object: Pod,
}

/// The state of a pod for which a `run_pod` task has been started.
struct KnownPod {
    is_deleted: watch::Sender<bool>,
    was_running: bool,
}

impl Kubelet {
    /// Runs the pods that are bound to the node, until dropped.
    pub async fn run(self: Arc<Self>, watch_proxy: Client) {
        let mut known: HashMap<String, KnownPod> = HashMap::new();
        let mut tasks = JoinSet::new();
        // The host parts of pod addresses in the /24, without the network, gateway and broadcast addresses.
        let mut hosts = (2..255).cycle();
        let mut observe = |kind: &str, pod: Pod| {
            // Free the tasks that have finished.
            while tasks.try_join_next().is_some() {}
            // An event without a UID is a bookmark and describes no pod.
            if kind == "DELETED" || pod.metadata.uid.is_empty() {
                known.remove(&pod.metadata.uid);
                return;
            }
            let fresh = || KnownPod { is_deleted: watch::Sender::new(false), was_running: false };
            let is_new = !known.contains_key(&pod.metadata.uid);
            let entry = known.entry(pod.metadata.uid.clone()).or_insert_with(fresh);
            entry.is_deleted.send_replace(pod.metadata.deletion_timestamp.is_some());
            // Record the pod's startup latency when it is first seen running.
            if pod.status.phase == "Running" && !entry.was_running {
                entry.was_running = true;
                if let Some(created) = pod.metadata.creation_timestamp.as_ref().and_then(|text| text.parse().ok()) {
                    self.fleet.startups.lock().push(Timestamp::now().duration_since(created).as_secs_f64());
                }
            }
            if is_new {
                let address = Ipv4Addr::from_bits(self.pod_network.to_bits() + hosts.next().unwrap_or_default());
                tasks.spawn(Arc::clone(&self).run_pod(pod, address, entry.is_deleted.subscribe()));
            }
        };
        let receive = |lines: &[u8]| {
            // The last event may be an ERROR, whose object is not a pod.
            let events = serde_json::Deserializer::from_slice(lines).into_iter::<Event>().map_while(Result::ok);
            for event in events {
                observe(&event.kind, event.object);
            }
        };
        watches::reflect(watch_proxy, OWN_PODS.replace("{node}", &self.node), &self.fleet, receive).await;
    }

    async fn run_pod(self: Arc<Self>, pod: Pod, address: Ipv4Addr, mut is_deleted: watch::Receiver<bool>) {
        // The sender is dropped when a pod is force-deleted, so an error from `wait_for` also means a deletion.
        let mut deleted = std::pin::pin!(async { drop(is_deleted.wait_for(|is_set| *is_set).await) });
        let mounts = self.mount(&pod);
        tokio::select! {
            biased;
            () = &mut deleted => {}
            () = self.start(&pod, address, &mounts) => {
                self.fleet.running.fetch_add(1, Ordering::Relaxed);
                tokio::join!(self.record(&pod, &["Pulled", "Created", "Started"]), deleted);
                self.fleet.running.fetch_sub(1, Ordering::Relaxed);
                self.fleet.ended.fetch_add(1, Ordering::Relaxed);
                self.record(&pod, &["Killing"]).await;
            }
        }
        let now = now_rfc3339();
        let ended = json!({"terminated": {"exitCode": 0, "reason": "Completed", "startedAt": now, "finishedAt": now}});
        // Report Failed, because a Job would count a Succeeded pod as a completion.
        self.report(&pod, "Failed", ended, None).await;
        let Metadata { namespace, name, uid, .. } = &pod.metadata;
        let params = DeleteParams { grace_period_seconds: Some(0), uid: Some(uid.clone()), ..DeleteParams::default() };
        self.fleet.retrying(|| self.client.delete(PODS, Some(namespace), name, &params)).await;
    }

    /// Returns a watch for each ConfigMap and Secret that the pod mounts. Pods on the same node share these watches.
    fn mount(&self, pod: &Pod) -> Vec<Arc<Mount>> {
        let mut sources = Vec::new();
        for volume in pod.spec.volumes.as_array().into_iter().flatten() {
            sources.push(volume);
            sources.extend(volume["projected"]["sources"].as_array().into_iter().flatten());
        }
        let mut mounts = self.mounts.lock();
        mounts.retain(|_, mount| mount.strong_count() > 0);
        let namespace = &pod.metadata.namespace;
        let mut pod_mounts = Vec::new();
        for source in sources {
            let (plural, name) = if let Some(name) = source["configMap"]["name"].as_str() {
                ("configmaps", name)
            } else if let Some(name) = source["secret"]["secretName"].as_str() {
                ("secrets", name)
            } else {
                continue;
            };
            let path = format!("/api/v1/namespaces/{namespace}/{plural}?fieldSelector=metadata.name%3D{name}");
            let mount = mounts.get(&path).and_then(Weak::upgrade).unwrap_or_else(|| self.watch(path.clone()));
            mounts.insert(path, Arc::downgrade(&mount));
            pod_mounts.push(mount);
        }
        pod_mounts
    }

    fn watch(&self, path: String) -> Arc<Mount> {
        let (listed, is_listed) = watch::channel(false);
        let (client, fleet) = (self.client.clone(), Arc::clone(&self.fleet));
        let mut task = JoinSet::new();
        task.spawn(async move { watches::reflect(client, path, &fleet, |_| _ = listed.send_replace(true)).await });
        Arc::new(Mount { is_listed, _task: task })
    }

    async fn start(&self, pod: &Pod, address: Ipv4Addr, mounts: &[Arc<Mount>]) {
        self.report(pod, "Pending", json!({"waiting": {"reason": "ContainerCreating"}}), None).await;
        for mount in mounts {
            // This cannot fail, because the sender lives as long as the mount.
            let _ = mount.is_listed.clone().wait_for(|is_set| *is_set).await;
        }
        let Metadata { namespace, name, uid, .. } = &pod.metadata;
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid});
        // 3607 seconds is the lifetime that the default service account token volume requests.
        let request = json!({"spec": {"expirationSeconds": 3607, "boundObjectRef": bound}});
        self.fleet
            .retrying(|| self.client.create_sub(SERVICEACCOUNTS, Some(namespace), "default", "token", &request))
            .await;
        self.report(pod, "Running", json!({"running": {"startedAt": now_rfc3339()}}), Some(address)).await;
    }

    /// Patches the pod's status, giving all containers the same `state`.
    async fn report(&self, pod: &Pod, phase: &str, state: Value, address: Option<Ipv4Addr>) {
        let Metadata { namespace, name, uid, .. } = &pod.metadata;
        let (now, is_ready) = (now_rfc3339(), phase == "Running");
        let ready = if is_ready { "True" } else { "False" };
        let conditions = [
            ("PodReadyToStartContainers", ready),
            ("Initialized", "True"),
            ("ContainersReady", ready),
            ("Ready", ready),
        ]
        .map(|(kind, status)| json!({"type": kind, "status": status, "lastTransitionTime": now}));
        // The IDs are made up, but have the real length of 64 hexadecimal digits.
        let container = |Container { name, image }: &Container| {
            json!({"name": name, "image": image, "imageID": format!("{image}@sha256:{:064}", 0), "state": state,
                "containerID": format!("containerd://{0}{0}", uid.replace('-', "")), "restartCount": 0,
                "ready": is_ready, "started": is_ready})
        };
        let mut status = json!({"phase": phase, "conditions": conditions, "startTime": pod.metadata.creation_timestamp,
            "hostIP": self.address, "hostIPs": [{"ip": self.address}],
            "containerStatuses": pod.spec.containers.iter().flatten().map(container).collect::<Vec<_>>()});
        if let Some(address) = address {
            status["podIP"] = json!(address);
            status["podIPs"] = json!([{"ip": address}]);
        }
        let patch = Patch::Strategic(json!({"metadata": {"uid": uid}, "status": status}));
        self.fleet.retrying(|| self.client.patch(PODS, Some(namespace), name, Some("status"), &patch)).await;
    }

    /// Records Events about each container. An Event that cannot be written is dropped, as a real kubelet eventually
    /// does.
    async fn record(&self, pod: &Pod, reasons: &[&str]) {
        let Metadata { namespace, name, uid, .. } = &pod.metadata;
        for container in pod.spec.containers.iter().flatten() {
            for reason in reasons {
                let now = now_rfc3339();
                let event = json!({"metadata": {"name": format!("{name}.{:x}", Timestamp::now().as_nanosecond())},
                    "involvedObject": {"apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": name,
                        "uid": uid, "fieldPath": format!("spec.containers{{{}}}", container.name)},
                    "type": "Normal", "reason": reason, "message": format!("{reason} container {}", container.name),
                    "source": {"component": "kubelet", "host": self.node},
                    "firstTimestamp": now, "lastTimestamp": now, "count": 1});
                if let Err(error) = self.client.create(EVENTS, Some(namespace), &event).await {
                    self.fleet.failed(&error);
                }
            }
        }
    }
}
