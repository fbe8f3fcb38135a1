//! The runtime's view of a pod, converted from CRI messages. Pure.

use cri_api::v1;
use serde::Serialize;

use crate::signal;

/// Label and annotation names that tie sandboxes and containers to pods. Shared with upstream's kubelet, so that either
/// can take over the other's containers.
pub mod labels {
    pub const POD_NAME: &str = "io.kubernetes.pod.name";
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    pub const POD_UID: &str = "io.kubernetes.pod.uid";
    pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";
    /// Annotation: hash of the container spec.
    pub const CONTAINER_HASH: &str = "io.kubernetes.container.hash";
    /// Annotation: restarts before this instance.
    pub const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
    /// Annotation, unknown to upstream: restarts of the whole pod before this instance, if any.
    pub const ROUND: &str = "corten.dev/restart-round";
    /// Annotation: the container's `terminationMessagePath`.
    pub const MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
    /// Annotation: the container's `terminationMessagePolicy`.
    pub const MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
    /// Annotation: the pod's grace period.
    pub const GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContainerState {
    Created,
    Running,
    Exited,
    /// The runtime lost track of it.
    #[default]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sandbox {
    pub id: String,
    /// Number of sandboxes the pod had before.
    pub attempt: u32,
    pub ready: bool,
    /// Pod IPs, primary first; empty with `hostNetwork`.
    pub ips: Vec<String>,
    /// Creation time in Unix nanoseconds.
    pub created_at: i64,
}

/// One instance of a container. Times are in Unix nanoseconds, or zero if the event has not happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeContainer {
    pub id: String,
    pub name: String,
    pub sandbox_id: String,
    pub restart_count: u32,
    /// Restarts of the whole pod before this instance.
    pub round: u32,
    pub state: ContainerState,
    pub created_at: i64,
    pub started_at: i64,
    pub finished_at: i64,
    pub exit_code: i32,
    pub reason: String,
    pub message: String,
    pub image: String,
    /// Image reference by digest.
    pub image_ref: String,
    /// Hash of the spec it was created from.
    pub hash: String,
    /// Host path of the termination message file.
    pub message_file: Option<String>,
    /// True for the `FallbackToLogsOnError` policy.
    pub message_from_logs: bool,
    pub log_path: String,
    /// API name of the stop signal, if the runtime reports it.
    pub stop_signal: Option<String>,
    /// Actual resources, if the runtime reports them.
    pub resources: Option<CgroupResources>,
    /// The amounts that it was started with or resized to. The pod's worker adds them, as the runtime knows no memory
    /// request.
    pub actuated: Option<Amounts>,
    /// Identity of the main process, if the runtime reports it.
    pub user: Option<User>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs)]
pub struct User {
    pub uid: i64,
    pub gid: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub supplemental_groups: Vec<i64>,
}

/// Container resources in cgroup units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupResources {
    pub shares: i64,
    /// CFS quota in microseconds; zero if unlimited.
    pub quota: i64,
    /// Memory limit in bytes; zero if unlimited.
    pub memory: i64,
}

/// Request and limit of the resizable resources, in milli-units; zero if absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amounts {
    pub cpu: [i128; 2],
    pub memory: [i128; 2],
}

/// All sandboxes and containers of a pod, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimePod {
    pub sandboxes: Vec<Sandbox>,
    pub containers: Vec<RuntimeContainer>,
    /// The runtime's name, which precedes a container's ID in the API.
    pub runtime: String,
    /// The runtime handler of the sandboxes; empty for the default one.
    pub handler: String,
}

impl RuntimePod {
    /// Sorts both lists newest first.
    pub fn sort(&mut self) {
        self.sandboxes.sort_by_key(|s| std::cmp::Reverse((s.created_at, s.attempt)));
        self.containers.sort_by_key(|c| std::cmp::Reverse((c.created_at, c.restart_count)));
    }

    /// The newest instance of a container.
    pub fn latest(&self, name: &str) -> Option<&RuntimeContainer> {
        self.containers.iter().find(|c| c.name == name)
    }

    /// All instances of a container, newest first.
    pub fn instances<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a RuntimeContainer> {
        self.containers.iter().filter(move |c| c.name == name)
    }

    /// The newest sandbox if it is ready.
    pub fn ready_sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|s| s.ready)
    }
}

impl RuntimeContainer {
    pub fn from_cri(status: v1::ContainerStatus, sandbox_id: String) -> RuntimeContainer {
        let metadata = status.metadata.clone().unwrap_or_default();
        let annotation = |name: &str| status.annotations.get(name).cloned().unwrap_or_default();
        let message_path = annotation(labels::MESSAGE_PATH);
        let message_file = status
            .mounts
            .iter()
            .find(|m| !message_path.is_empty() && m.container_path == message_path)
            .map(|m| m.host_path.clone());
        RuntimeContainer {
            name: status.labels.get(labels::CONTAINER_NAME).cloned().unwrap_or(metadata.name),
            sandbox_id,
            restart_count: annotation(labels::RESTART_COUNT).parse().unwrap_or(metadata.attempt),
            round: annotation(labels::ROUND).parse().unwrap_or(0),
            state: state(status.state),
            created_at: status.created_at,
            started_at: status.started_at,
            finished_at: status.finished_at,
            exit_code: status.exit_code,
            image: status
                .image
                .map(|i| if i.user_specified_image.is_empty() { i.image } else { i.user_specified_image })
                .unwrap_or_default(),
            image_ref: status.image_ref,
            hash: status.annotations.get(labels::CONTAINER_HASH).cloned().unwrap_or_default(),
            message_file,
            message_from_logs: status
                .annotations
                .get(labels::MESSAGE_POLICY)
                .is_some_and(|p| p == "FallbackToLogsOnError"),
            reason: status.reason,
            message: status.message,
            log_path: status.log_path,
            stop_signal: signal::name(status.stop_signal),
            user: status.user.and_then(|u| u.linux).map(|u| User {
                uid: u.uid,
                gid: u.gid,
                supplemental_groups: u.supplemental_groups,
            }),
            resources: status.resources.and_then(|r| r.linux).map(|r| CgroupResources {
                shares: r.cpu_shares,
                quota: r.cpu_quota.max(0),
                memory: r.memory_limit_in_bytes.max(0),
            }),
            actuated: None,
            id: status.id,
        }
    }
}

/// Converts a CRI `ContainerState` value.
pub fn state(number: i32) -> ContainerState {
    match v1::ContainerState::try_from(number) {
        Ok(v1::ContainerState::ContainerCreated) => ContainerState::Created,
        Ok(v1::ContainerState::ContainerRunning) => ContainerState::Running,
        Ok(v1::ContainerState::ContainerExited) => ContainerState::Exited,
        _ => ContainerState::Unknown,
    }
}
