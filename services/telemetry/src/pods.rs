//! The pods of this node, with only what the other modules read.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use apimachinery::meta;
use apimachinery::tree::{items, str_at};
use client::Client;
use client::resource::PODS;
use controller::{Change, Informer, InformerParams};
use jiff::Timestamp;
use parking_lot::RwLock;
use serde_json::{Map, Value, json};
use telemetry_api::series::Labels;
use tokio::sync::watch;

const SCRAPE_PREFIX: &str = "prometheus.io/";
/// Labels and owners are written beside a pod's logs, and the API limits them only by the size of the object.
const MAX_LABELS: usize = 64;
/// The longest kind and name that an object can have.
const MAX_OWNER: usize = 63 + 1 + 253;
const MIRROR: &str = "kubernetes.io/config.mirror";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    /// The UID that the kubelet uses. A static pod's differs from that of its mirror in the API.
    pub uid: String,
    pub labels: Labels,
    /// Only those that begin with `prometheus.io/`.
    pub annotations: Labels,
    /// The controller, as in `replicaset/web-5d8f`.
    pub owner: Option<String>,
    /// What users manage, as in `deployment/web`.
    pub workload: Option<String>,
    /// Absent unless the pod runs.
    pub ip: Option<IpAddr>,
    /// The TCP ports that its containers declare, with their names.
    pub ports: Vec<(String, u16)>,
    /// Of the containers that have been restarted and are to run again.
    pub crashes: Vec<Crash>,
}

/// The last run of a container that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Crash {
    pub container: String,
    pub restarts: i64,
    /// Such as `exit code 1` or `OOMKilled`.
    pub exit: String,
    pub started: Timestamp,
    pub finished: Timestamp,
}

#[derive(Debug, Default)]
pub struct Pods {
    is_synced: AtomicBool,
    by_uid: RwLock<HashMap<String, Arc<Pod>>>,
    changes: watch::Sender<()>,
}

impl Pods {
    pub fn all(&self) -> Vec<Arc<Pod>> {
        self.by_uid.read().values().cloned().collect()
    }

    pub fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.by_uid.read().get(uid).cloned()
    }

    /// Until then, a pod that is missing may still exist.
    pub fn is_synced(&self) -> bool {
        self.is_synced.load(Ordering::Relaxed)
    }

    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub fn insert(&self, pod: Pod) {
        let pod = Arc::new(pod);
        if self.by_uid.write().insert(pod.uid.clone(), Arc::clone(&pod)) != Some(pod) {
            self.changes.send_replace(());
        }
    }

    pub fn remove(&self, uid: &str) {
        self.by_uid.write().remove(uid);
        self.changes.send_replace(());
    }

    /// Keeps the pods current, for the life of the process.
    pub async fn follow(self: Arc<Self>, client: Client, node: String) {
        let field_selector = format!("spec.nodeName={node}");
        let params = InformerParams { field_selector, trim: Some(trim), compact: true, ..InformerParams::default() };
        let informer = Informer::start(client.with_watch_proxy(), PODS, params);
        informer.synced().await;
        let mut changes = informer.subscribe();
        informer.iter().for_each(|pod| self.insert(Pod::read(&pod)));
        self.is_synced.store(true, Ordering::Relaxed);
        while let Some(change) = changes.recv().await {
            let pod = Pod::read(change.object());
            match change {
                Change::Deleted(_) => self.remove(&pod.uid),
                Change::Applied { old, .. } => {
                    // A new list can show another pod under the same name.
                    if let Some(old) = old.filter(|old| uid(old) != pod.uid) {
                        self.remove(uid(&old));
                    }
                    self.insert(pod);
                }
            }
        }
    }
}

fn trim(pod: &mut Value) {
    let pick = |from: &Value, fields: &[&str]| -> Value {
        fields.iter().filter_map(|field| Some((*field, from.get(field)?.clone()))).collect()
    };
    let fields = ["namespace", "name", "uid", "resourceVersion", "labels", "annotations", "ownerReferences"];
    let mut metadata = pick(&pod["metadata"], &fields);
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.retain(|key, _| key.starts_with(SCRAPE_PREFIX) || key == MIRROR);
    }
    let containers = ["containers", "initContainers"].map(|list| items(pod, &["spec", list]));
    let ports = containers.into_iter().flatten().flat_map(|container| items(container, &["ports"]));
    let ports: Vec<_> = ports.filter(|port| matches!(str_at(port, &["protocol"]), "" | "TCP")).collect();
    let status = pick(&pod["status"], &["phase", "podIP"]);
    *pod = json!({"metadata": metadata, "ports": ports, "status": status, "crashes": crashes(&pod["status"])});
}

/// Keeps the last termination of each container that restarts, without its message.
fn crashes(status: &Value) -> Vec<Value> {
    let has_ended = matches!(str_at(status, &["phase"]), "Succeeded" | "Failed");
    let inits = items(status, &["initContainerStatuses"]).iter();
    let unfinished = inits.filter(|container| container["state"]["terminated"]["exitCode"] != 0);
    let crash = |container: &Value| {
        let restarts = container["restartCount"].as_i64().filter(|count| *count > 0 && !has_ended)?;
        let end = container["state"].get("terminated").or(container["lastState"].get("terminated"))?;
        let exit = match str_at(end, &["reason"]) {
            "" | "Error" | "Completed" => format!("exit code {}", end["exitCode"]),
            reason => reason.to_owned(),
        };
        Some(json!([container["name"], restarts, exit, end["startedAt"], end["finishedAt"]]))
    };
    unfinished.chain(items(status, &["containerStatuses"])).filter_map(crash).collect()
}

impl Crash {
    fn read(crash: &Value) -> Option<Crash> {
        let text = |index: usize| crash[index].as_str().map(str::to_owned);
        let time = |index| text(index)?.parse().ok().filter(|time| *time > Timestamp::UNIX_EPOCH);
        let finished = time(4)?;
        // A container whose program is missing has never started.
        let started = time(3).unwrap_or(finished);
        Some(Crash { container: text(0)?, restarts: crash[1].as_i64()?, exit: text(2)?, started, finished })
    }
}

/// The hash of a static pod has no dash, so the annotation cannot claim the UID of another's pod.
fn uid(pod: &Value) -> &str {
    let is_static = meta::controller_of(pod).is_some_and(|owner| owner["kind"] == "Node");
    meta::annotation(pod, MIRROR).filter(|hash| is_static && !hash.contains('-')).unwrap_or(meta::uid(pod))
}

impl Pod {
    /// Reads what [`trim`] has left.
    fn read(pod: &Value) -> Pod {
        let texts = |map: Option<&Map<String, Value>>, prefix: &str| -> Labels {
            let entries = map.into_iter().flatten().filter(|(key, _)| key.starts_with(prefix));
            entries.take(MAX_LABELS).filter_map(|(key, value)| Some((key.clone(), value.as_str()?.into()))).collect()
        };
        let owner = meta::controller_of(pod).map(|owner| (meta::kind(owner).to_lowercase(), str_at(owner, &["name"])));
        let owner = owner.map(|(kind, name)| format!("{kind}/{name}")).filter(|owner| owner.len() <= MAX_OWNER);
        let port = |port: &Value| {
            Some((str_at(port, &["name"]).to_owned(), u16::try_from(port["containerPort"].as_u64()?).ok()?))
        };
        Pod {
            namespace: meta::namespace(pod).to_owned(),
            name: meta::name(pod).to_owned(),
            uid: uid(pod).to_owned(),
            labels: texts(meta::labels(pod), ""),
            annotations: texts(meta::annotations(pod), SCRAPE_PREFIX),
            workload: owner.as_deref().map(|owner| workload(owner, meta::label(pod, "pod-template-hash"))),
            owner,
            ip: str_at(pod, &["status", "podIP"]).parse().ok().filter(|_| pod["status"]["phase"] == "Running"),
            ports: items(pod, &["ports"]).iter().filter_map(port).collect(),
            crashes: items(pod, &["crashes"]).iter().filter_map(Crash::read).collect(),
        }
    }
}

/// A node may not read an owner's owner, so that is told by the names which the controllers give.
fn workload(owner: &str, template_hash: Option<&str>) -> String {
    let parent = owner.split_once('/').and_then(|(kind, name)| Some((kind, name.rsplit_once('-')?)));
    match parent {
        Some(("replicaset", (name, suffix))) if Some(suffix) == template_hash => format!("deployment/{name}"),
        // The minute for which the job was scheduled.
        Some(("job", (name, suffix))) if suffix.len() == 8 && suffix.parse::<u32>().is_ok() => {
            format!("cronjob/{name}")
        }
        _ => owner.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_are_told_by_name() {
        for (owner, hash, want) in [
            ("replicaset/my-web-5d8f", Some("5d8f"), "deployment/my-web"),
            ("replicaset/my-web", None, "replicaset/my-web"),
            ("job/report-29977920", None, "cronjob/report"),
            ("job/migrate-2", None, "job/migrate-2"),
            ("statefulset/db", None, "statefulset/db"),
        ] {
            assert_eq!(workload(owner, hash), want);
        }
    }

    #[test]
    fn only_containers_that_will_run_again_have_crashes() {
        let ended = |code| json!({"terminated": {"exitCode": code, "finishedAt": "2026-01-01T00:00:00Z"}});
        for (phase, list, state, want) in [
            ("Running", "containerStatuses", json!({"waiting": {}}), Some("exit code 1")),
            ("Running", "containerStatuses", ended(0), Some("exit code 0")),
            ("Failed", "containerStatuses", ended(2), None),
            ("Pending", "initContainerStatuses", ended(2), Some("exit code 2")),
            ("Running", "initContainerStatuses", ended(0), None),
        ] {
            let container = json!({"name": "c", "restartCount": 5, "state": state, "lastState": ended(1)});
            let mut object = json!({"status": {"phase": phase, list: [container]}});
            trim(&mut object);
            assert_eq!(Pod::read(&object).crashes.first().map(|crash| crash.exit.as_str()), want, "{phase} {list}");
        }
    }

    #[test]
    fn labels_and_owners_are_bounded() {
        let labels: Map<_, _> = (0..100).map(|number| (number.to_string(), json!("a"))).collect();
        let owner = json!({"kind": "Job", "name": "a".repeat(MAX_OWNER), "controller": true});
        let pod = Pod::read(&json!({"metadata": {"labels": labels, "ownerReferences": [owner]}}));
        assert_eq!((pod.labels.len(), pod.owner, pod.workload), (MAX_LABELS, None, None));
    }

    #[test]
    fn a_pod_keeps_only_what_is_read() {
        let annotations = json!({"prometheus.io/scrape": "true", "other": "secret", MIRROR: "another-uid"});
        let ports = json!([{"name": "web", "containerPort": 80}, {"containerPort": 53, "protocol": "UDP"}]);
        let mut object = json!({"metadata": {"name": "a", "uid": "1", "annotations": annotations},
            "spec": {"containers": [{"env": "secret", "ports": ports}]},
            "status": {"phase": "Running", "podIP": "10.0.0.1"}});
        trim(&mut object);
        assert!(!object.to_string().contains("secret"), "{object}");
        let pod = Pod::read(&object);
        assert_eq!((pod.uid.as_str(), pod.annotations.len(), pod.ports), ("1", 1, vec![("web".into(), 80)]));
        assert!(pod.ip.is_some());
    }
}
