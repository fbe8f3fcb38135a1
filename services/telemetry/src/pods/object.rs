//! The fields of the API's Pod objects that `telemetry` reads, and their conversion into a [`Pod`].

use std::sync::Arc;

use api_types::{ObjectMeta, OwnerReference, impl_object};
use client::resource::PODS;
use jiff::Timestamp;
use serde::Deserialize;
use telemetry_api::series::Labels;

use super::{Crash, Pod};

const SCRAPE_PREFIX: &str = "prometheus.io/";
/// The maximum number of labels kept for a pod. Labels are stored with a pod's logs, and the API limits them only by
/// the size of the whole object.
const MAX_LABELS: usize = 64;
/// The maximum length of a pod's owner, written as `kind/name`: 63 characters, a slash and 253 characters.
const MAX_OWNER: usize = 63 + 1 + 253;
/// The annotation of a mirror pod that holds the UID of its static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct PodObject {
    metadata: ObjectMeta,
    spec: PodSpec,
    status: PodStatus,
    /// Set by [`PodObject::summarize`].
    #[serde(skip)]
    pub summary: Arc<Pod>,
}

impl_object!(PodObject, PODS);

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    ports: Vec<ContainerPort>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    name: String,
    container_port: i64,
    protocol: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    container_statuses: Vec<ContainerStatus>,
    init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    name: String,
    restart_count: i64,
    state: ContainerState,
    last_state: ContainerState,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ContainerState {
    terminated: Option<Terminated>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Terminated {
    exit_code: i64,
    reason: String,
    started_at: String,
    finished_at: String,
}

impl PodObject {
    /// Computes the summary, and drops all other fields except those by which the informer identifies the object. The
    /// informer's cache and [`super::Pods`] then share one copy of each pod.
    pub fn summarize(&mut self) {
        let summary = Arc::new(self.to_pod());
        let ObjectMeta { namespace, name, uid, resource_version, .. } = std::mem::take(&mut self.metadata);
        let metadata = ObjectMeta { namespace, name, uid, resource_version, ..ObjectMeta::default() };
        *self = PodObject { metadata, spec: PodSpec::default(), status: PodStatus::default(), summary };
    }

    fn to_pod(&self) -> Pod {
        let owner = self.controller().map(|owner| format!("{}/{}", owner.kind.to_lowercase(), owner.name));
        let owner = owner.filter(|owner| owner.len() <= MAX_OWNER);
        Pod {
            namespace: self.metadata.namespace.clone(),
            name: self.metadata.name.clone(),
            uid: self.kubelet_uid().to_owned(),
            labels: copy_with_prefix(&self.metadata.labels, ""),
            annotations: copy_with_prefix(&self.metadata.annotations, SCRAPE_PREFIX),
            workload: owner.as_deref().map(|owner| workload(owner, self.metadata.label("pod-template-hash"))),
            owner,
            ip: if self.status.phase == "Running" { self.status.pod_ip.parse().ok() } else { None },
            ports: self.spec.tcp_ports(),
            crashes: self.status.crashes(),
        }
    }

    fn controller(&self) -> Option<&OwnerReference> {
        self.metadata.owner_references.iter().find(|owner| owner.controller)
    }

    /// Returns the UID that the kubelet uses in the name of the pod's log directory.
    ///
    /// For a static pod, this is the hash in the mirror annotation. A hash never contains a dash, while the UID of an
    /// ordinary pod always does. Values with a dash are ignored, so that a tenant cannot claim another pod's logs by
    /// putting that pod's UID in the annotation.
    fn kubelet_uid(&self) -> &str {
        let is_static = self.controller().is_some_and(|owner| owner.kind == "Node");
        match self.metadata.annotation(MIRROR) {
            Some(hash) if is_static && !hash.contains('-') => hash,
            _ => &self.metadata.uid,
        }
    }
}

impl PodSpec {
    fn tcp_ports(&self) -> Vec<(String, u16)> {
        let mut ports = Vec::new();
        for container in self.containers.iter().chain(&self.init_containers) {
            for port in &container.ports {
                if matches!(port.protocol.as_str(), "" | "TCP")
                    && let Ok(number) = u16::try_from(port.container_port)
                {
                    ports.push((port.name.clone(), number));
                }
            }
        }
        ports
    }
}

impl PodStatus {
    /// Returns the last crash of each container that will run again. That excludes all containers of a pod that has
    /// ended, and the init containers that have succeeded.
    fn crashes(&self) -> Vec<Crash> {
        if matches!(self.phase.as_str(), "Succeeded" | "Failed") {
            return Vec::new();
        }
        let unfinished_init_containers = self.init_container_statuses.iter().filter(|status| !status.has_succeeded());
        unfinished_init_containers.chain(&self.container_statuses).filter_map(ContainerStatus::last_crash).collect()
    }
}

impl ContainerStatus {
    fn has_succeeded(&self) -> bool {
        self.state.terminated.as_ref().is_some_and(|terminated| terminated.exit_code == 0)
    }

    /// Returns the last termination of the container, if it has ever been restarted. Even an exit with code 0 counts.
    fn last_crash(&self) -> Option<Crash> {
        if self.restart_count <= 0 {
            return None;
        }
        let terminated = self.state.terminated.as_ref().or(self.last_state.terminated.as_ref())?;
        let exit = match terminated.reason.as_str() {
            "" | "Error" | "Completed" => format!("exit code {}", terminated.exit_code),
            reason => reason.to_owned(),
        };
        let finished = parse_time(&terminated.finished_at)?;
        // A container whose program is missing has never started.
        let started = parse_time(&terminated.started_at).unwrap_or(finished);
        Some(Crash { container: self.name.clone(), restarts: self.restart_count, exit, started, finished })
    }
}

/// Parses a time. Returns `None` for the Unix epoch, which container runtimes report for a time that is not set.
fn parse_time(text: &str) -> Option<Timestamp> {
    text.parse().ok().filter(|time| *time > Timestamp::UNIX_EPOCH)
}

/// Copies at most [`MAX_LABELS`] of the entries whose keys begin with `prefix`.
fn copy_with_prefix(map: &Labels, prefix: &str) -> Labels {
    let entries = map.iter().filter(|(key, _)| key.starts_with(prefix));
    entries.take(MAX_LABELS).map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Derives the Deployment or CronJob from the name of a pod's owner. Only the name is available, because a node is not
/// authorized to read the owner object.
fn workload(owner: &str, template_hash: Option<&str>) -> String {
    let Some((kind, name)) = owner.split_once('/') else { return owner.to_owned() };
    let Some((parent, suffix)) = name.rsplit_once('-') else { return owner.to_owned() };
    match kind {
        "replicaset" if Some(suffix) == template_hash => format!("deployment/{parent}"),
        // A CronJob appends the scheduled time, in minutes since the Unix epoch, which has eight digits.
        "job" if suffix.len() == 8 && suffix.parse::<u32>().is_ok() => format!("cronjob/{parent}"),
        _ => owner.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;

    fn cached(object: &Value) -> PodObject {
        let mut object: PodObject = client::nulls::from_value(object).unwrap();
        object.summarize();
        object
    }

    #[test]
    fn all_fields_exist() {
        controller_testing::schemas::assert_fields_exist::<PodObject>();
    }

    #[test]
    fn workloads_are_derived_from_names() {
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
        let finished = "2026-01-01T00:00:00Z";
        let ended = |code| json!({"terminated": {"exitCode": code, "startedAt": null, "finishedAt": finished}});
        // Columns: the pod's phase, the list that holds the container, its current state, and the expected crash. The
        // container's previous run has always ended with exit code 1.
        for (phase, list, state, want) in [
            ("Running", "containerStatuses", json!({"waiting": {}}), Some("exit code 1")),
            ("Running", "containerStatuses", ended(0), Some("exit code 0")),
            ("Failed", "containerStatuses", ended(2), None),
            ("Pending", "initContainerStatuses", ended(2), Some("exit code 2")),
            ("Running", "initContainerStatuses", ended(0), None),
        ] {
            let container = json!({"name": "c", "restartCount": 5, "state": state, "lastState": ended(1)});
            let pod = cached(&json!({"status": {"phase": phase, list: [container]}})).summary;
            assert_eq!(pod.crashes.first().map(|crash| crash.exit.as_str()), want, "{phase} {list}");
        }
    }

    #[test]
    fn labels_and_owners_are_bounded() {
        let labels: Map<_, _> = (0..100).map(|number| (number.to_string(), json!("a"))).collect();
        let owner = json!({"kind": "Job", "name": "a".repeat(MAX_OWNER), "controller": true});
        let pod = cached(&json!({"metadata": {"labels": labels, "ownerReferences": [owner]}})).summary;
        assert_eq!((pod.labels.len(), &pod.owner, &pod.workload), (MAX_LABELS, &None, &None));
    }

    #[test]
    fn a_pod_keeps_only_what_is_read() {
        let annotations = json!({"prometheus.io/scrape": "true", "other": "secret", MIRROR: "another-uid"});
        let ports = json!([{"name": "web", "containerPort": 80}, {"containerPort": 53, "protocol": "UDP"}]);
        let object = cached(&json!({"metadata": {"name": "a", "uid": "1", "annotations": annotations},
            "spec": {"containers": [{"env": "secret", "ports": ports}]},
            "status": {"phase": "Running", "podIP": "10.0.0.1"}}));
        assert!(!format!("{object:?}").contains("secret"), "{object:?}");
        let pod = object.summary;
        // The mirror annotation does not replace the UID, because the pod is not static. Only the `prometheus.io/`
        // annotation and the TCP port are kept.
        assert_eq!((pod.uid.as_str(), pod.annotations.len(), &pod.ports), ("1", 1, &vec![("web".into(), 80)]));
        assert!(pod.ip.is_some());
    }
}
