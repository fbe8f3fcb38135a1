//! The CRI client. Its [`Error`] keeps the gRPC code, so that callers never have to match on message text.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::iter::successors;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cri_api::peer_pulls::peer_pulls_client::PeerPullsClient;
use cri_api::peer_pulls::{self, PullRequest, PullResponse};
use cri_api::{Runtime, v1};
use daemon::task;
use futures_util::future::join_all;
use tokio::sync::OnceCell;
use tonic::{Code, Status, TimeoutExpired};

use crate::exec_exits::ExecExits;
use crate::observed::{ContainerState, RuntimeContainer, RuntimePod, Sandbox, labels, state};
use crate::runtime_metrics::RuntimeMetrics;
use crate::signal;

/// Timeout for read-only and other fast calls.
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for calls that create or remove things, which can be slow on a busy node.
const LONG_TIMEOUT: Duration = Duration::from_secs(240);

/// Extra time, as upstream allows, for the runtime to kill a timed-out command and collect its output.
const EXEC_TIMEOUT_MARGIN: Duration = Duration::from_secs(120);

/// The runtime name that cri-dockerd reports.
const DOCKER: &str = "docker";

pub type CriResult<T> = Result<T, Error>;

/// A failed gRPC call, formatted like gRPC-Go does.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rpc error: code = {} desc = {message}", name(*.code))]
pub struct Error {
    /// Client-side timeouts are also reported as `DeadlineExceeded`.
    pub code: Code,
    pub message: String,
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        // tonic reports a client-side timeout as `Cancelled`.
        let mut causes = successors(std::error::Error::source(&status), |cause| cause.source());
        let late = causes.any(|cause| cause.is::<TimeoutExpired>());
        let code = if late { Code::DeadlineExceeded } else { status.code() };
        Error { code, message: status.message().to_owned() }
    }
}

impl Error {
    /// Formats the error, omitting the code if it is `Unknown`.
    pub fn brief(self) -> String {
        if self.code == Code::Unknown { self.message } else { self.to_string() }
    }
}

/// gRPC-Go's name of a status code.
fn name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    }
}

fn request<T>(message: T, limit: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    // Some limits come from a pod.
    request.set_timeout(limit.min(Duration::from_secs(u32::MAX.into())));
    request
}

/// Makes a CRI call, records metrics under upstream's operation name and unwraps the response.
macro_rules! call {
    ($cri:ident.$service:ident.$method:ident, $operation:literal, $request:expr) => {
        $cri.calls.count($operation, $cri.api.$service.clone().$method($request)).await.map(tonic::Response::into_inner)
    };
}

/// Runs a call to completion even if the caller is dropped. The runtime abandons work half-done when its client
/// disconnects.
async fn run_detached<T: Send + 'static>(
    call: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> CriResult<T> {
    match tokio::spawn(task::isolated(call)).await {
        Ok(response) => Ok(response?),
        Err(ended) => Err(Error { code: Code::Aborted, message: ended.to_string() }),
    }
}

/// The main process of a running container.
#[derive(Debug)]
pub struct Process {
    pub pid: i32,
    /// The API name of the stop signal, if the runtime reports it.
    pub stop_signal: Option<String>,
    pub image_ref: String,
}

/// Summary of a sandbox or container, sufficient to detect changes. The UID, name and namespace are its pod's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListEntry {
    pub uid: String,
    pub name: String,
    pub namespace: String,
    /// A sandbox is `Running` if it is ready, and `Exited` otherwise.
    pub state: ContainerState,
}

/// Displayed like `containerd://2.1.9`.
#[derive(Clone, Debug, Default)]
pub struct Version {
    pub name: String,
    pub number: String,
}

impl Version {
    /// CRI has no feature for this. cri-dockerd ignores a mount's image, and Docker then rejects its empty host path.
    pub fn mounts_images(&self) -> bool {
        self.name != DOCKER
    }

    /// CRI has no feature for this, and a runtime that does not know the field mounts the whole image.
    pub fn mounts_image_sub_paths(&self) -> bool {
        let mut numbers = self.number.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().ok());
        let first_release = match self.name.as_str() {
            "containerd" => (2, 2),
            "cri-o" => (1, 33),
            _ => return false,
        };
        numbers.next().flatten().zip(numbers.next().flatten()) >= Some(first_release)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.name, self.number)
    }
}

/// A CRI client with timeouts and metrics.
#[derive(Clone, Debug)]
pub struct Cri {
    pub api: Runtime,
    /// The runtime's name, once it has told it.
    pub name: Arc<OnceCell<String>>,
    pub calls: Arc<RuntimeMetrics>,
    pub exec_exits: Arc<ExecExits>,
    /// True if IPv6 is the node's primary family.
    pub is_ipv6_first: bool,
}

impl Cri {
    pub fn new(api: Runtime, is_ipv6_first: bool) -> Self {
        Cri { api, name: Arc::default(), calls: Arc::default(), exec_exits: Arc::default(), is_ipv6_first }
    }

    /// Fetches the status of all sandboxes and containers of a pod.
    pub async fn observe(&self, uid: &str) -> CriResult<RuntimePod> {
        let selector = HashMap::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
        let filter = v1::PodSandboxFilter { label_selector: selector.clone(), ..Default::default() };
        let sandboxes = self.sandboxes(Some(filter)).await?;
        let filter = v1::ContainerFilter { label_selector: selector, ..Default::default() };
        let containers = self.containers(Some(filter)).await?;
        let name = self.name.get_or_try_init(|| async { self.version().await.map(|version| version.name) }).await?;
        let mut observed = RuntimePod { runtime: name.clone(), ..RuntimePod::default() };
        for item in sandboxes {
            observed.handler = item.runtime_handler;
            let status = self.sandbox_status(&item.id).await?;
            // The status is more recent than the list. Docker still lists a sandbox as ready just after stopping it.
            let state = status.as_ref().map_or(item.state, |status| status.state);
            let ready = state == v1::PodSandboxState::SandboxReady as i32;
            let ips = self.pod_ips(status.and_then(|status| status.network).unwrap_or_default());
            let attempt = item.metadata.map(|m| m.attempt).unwrap_or_default();
            observed.sandboxes.push(Sandbox { id: item.id, attempt, ready, ips, created_at: item.created_at });
        }
        for item in containers {
            let call = request(v1::ContainerStatusRequest { container_id: item.id, verbose: false }, SHORT_TIMEOUT);
            match call!(self.runtime.container_status, "container_status", call) {
                Ok(response) => {
                    let status = response.status;
                    observed.containers.extend(status.map(|s| RuntimeContainer::from_cri(s, item.pod_sandbox_id)));
                }
                Err(error) if error.code() == Code::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        observed.sort();
        Ok(observed)
    }

    pub async fn sandboxes(&self, filter: Option<v1::PodSandboxFilter>) -> CriResult<Vec<v1::PodSandbox>> {
        let list = request(v1::ListPodSandboxRequest { filter }, SHORT_TIMEOUT);
        Ok(call!(self.runtime.list_pod_sandbox, "list_podsandbox", list)?.items)
    }

    pub async fn containers(&self, filter: Option<v1::ContainerFilter>) -> CriResult<Vec<v1::Container>> {
        let list = request(v1::ListContainersRequest { filter }, SHORT_TIMEOUT);
        Ok(call!(self.runtime.list_containers, "list_containers", list)?.containers)
    }

    async fn sandbox_status(&self, id: &str) -> CriResult<Option<v1::PodSandboxStatus>> {
        let call =
            request(v1::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false }, SHORT_TIMEOUT);
        match call!(self.runtime.pod_sandbox_status, "podsandbox_status", call) {
            Ok(response) => Ok(response.status),
            Err(error) if error.code() == Code::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn pod_ips(&self, network: v1::PodSandboxNetworkStatus) -> Vec<String> {
        let others = network.additional_ips.into_iter().map(|p| p.ip);
        let ips: Vec<String> = std::iter::once(network.ip).chain(others).collect();
        crate::node_ip::sort_pod_ips(&ips, self.is_ipv6_first)
    }

    /// Lists all pod sandboxes and containers by ID.
    pub async fn list(&self) -> CriResult<HashMap<String, ListEntry>> {
        let sandboxes = self.sandboxes(None).await?;
        let containers = self.containers(None).await?;
        let sandboxes = sandboxes.into_iter().map(|s| {
            let is_ready = s.state == v1::PodSandboxState::SandboxReady as i32;
            (s.id, s.labels, if is_ready { ContainerState::Running } else { ContainerState::Exited })
        });
        let containers = containers.into_iter().map(|c| (c.id, c.labels, state(c.state)));
        let mut all = HashMap::new();
        for (id, mut labels, state) in sandboxes.chain(containers) {
            let mut take = |name: &str| labels.remove(name).unwrap_or_default();
            let uid = take(labels::POD_UID);
            let name = take(labels::POD_NAME);
            let namespace = take(labels::POD_NAMESPACE);
            if !uid.is_empty() {
                all.insert(id, ListEntry { uid, name, namespace, state });
            }
        }
        Ok(all)
    }

    /// Lists running containers as (ID, pod UID, container name).
    pub async fn running(&self) -> CriResult<Vec<(String, String, String)>> {
        let state = Some(v1::ContainerStateValue { state: v1::ContainerState::ContainerRunning as i32 });
        let filter = Some(v1::ContainerFilter { state, ..Default::default() });
        let containers = self.containers(filter).await?;
        let known = |mut c: v1::Container| {
            Some((c.id, c.labels.remove(labels::POD_UID)?, c.labels.remove(labels::CONTAINER_NAME)?))
        };
        Ok(containers.into_iter().filter_map(known).collect())
    }

    pub async fn container_state(&self, id: &str) -> CriResult<ContainerState> {
        let call = request(v1::ContainerStatusRequest { container_id: id.to_owned(), verbose: false }, SHORT_TIMEOUT);
        let response = call!(self.runtime.container_status, "container_status", call)?;
        Ok(response.status.map_or(ContainerState::Unknown, |s| state(s.state)))
    }

    /// Returns a running container's main process, if the runtime reports it.
    pub async fn process(&self, id: &str) -> CriResult<Option<Process>> {
        let call = request(v1::ContainerStatusRequest { container_id: id.to_owned(), verbose: true }, SHORT_TIMEOUT);
        let response = match call!(self.runtime.container_status, "container_status", call) {
            Ok(response) => response,
            Err(error) if error.code() == Code::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let Some(status) = response.status.filter(|s| state(s.state) == ContainerState::Running) else {
            return Ok(None);
        };
        // containerd and CRI-O both use this format.
        let info: serde_json::Value =
            response.info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let pid = info["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).filter(|pid| *pid > 1);
        Ok(pid.map(|pid| Process { pid, stop_signal: signal::name(status.stop_signal), image_ref: status.image_ref }))
    }

    /// Returns the signal with which containerd stops the containers of an image, as the image spells it. Returns
    /// `None` for another runtime, or if the image cannot be read.
    pub async fn image_stop_signal(&self, name: &str) -> Option<String> {
        if self.name.get()? != "containerd" {
            return None;
        }
        let image = Some(v1::ImageSpec { image: name.to_owned(), ..Default::default() });
        let call = request(v1::ImageStatusRequest { image, verbose: true }, SHORT_TIMEOUT);
        let response = call!(self.images.image_status, "image_status", call).ok()?;
        let info: serde_json::Value = serde_json::from_str(response.info.get("info")?).ok()?;
        Some(info.get("imageSpec")?["config"]["StopSignal"].as_str().unwrap_or("SIGTERM").to_owned())
    }

    /// Creates a sandbox with its network and returns the ID. An empty `handler` selects the default runtime.
    pub async fn run_sandbox(&self, config: v1::PodSandboxConfig, handler: String) -> CriResult<String> {
        let call = request(v1::RunPodSandboxRequest { config: Some(config), runtime_handler: handler }, LONG_TIMEOUT);
        Ok(call!(self.runtime.run_pod_sandbox, "run_podsandbox", call)?.pod_sandbox_id)
    }

    /// Stops a sandbox and takes down its network.
    pub async fn stop_sandbox(&self, id: &str) -> CriResult<()> {
        let call = request(v1::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() }, LONG_TIMEOUT);
        ignore_not_found(call!(self.runtime.stop_pod_sandbox, "stop_podsandbox", call))
    }

    /// Removes a sandbox and its containers.
    pub async fn remove_sandbox(&self, id: &str) -> CriResult<()> {
        let call = request(v1::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() }, LONG_TIMEOUT);
        ignore_not_found(call!(self.runtime.remove_pod_sandbox, "remove_podsandbox", call))
    }

    /// Creates a container and returns its ID. It also creates the directory of the container's log, which CRI leaves
    /// to the client.
    pub async fn create(
        &self,
        sandbox: &str,
        config: v1::ContainerConfig,
        of: v1::PodSandboxConfig,
    ) -> CriResult<String> {
        let mut logs = Path::new(&of.log_directory).join(&config.log_path);
        logs.pop();
        let create = move || std::fs::create_dir_all(&logs).map_err(|e| format!("{}: {e}", logs.display()));
        task::blocking(create).await.map_err(|message| Error { code: Code::Unknown, message })?;
        let call = v1::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(config),
            sandbox_config: Some(of),
        };
        let response = call!(self.runtime.create_container, "create_container", request(call, LONG_TIMEOUT))?;
        Ok(response.container_id)
    }

    pub async fn start(&self, id: &str) -> CriResult<()> {
        let call = request(v1::StartContainerRequest { container_id: id.to_owned() }, LONG_TIMEOUT);
        call!(self.runtime.start_container, "start_container", call).map(drop).map_err(Error::from)
    }

    /// Sends the stop signal and kills the container after `grace` seconds.
    pub async fn stop(&self, id: &str, grace: i64) -> CriResult<()> {
        let limit = LONG_TIMEOUT + Duration::from_secs(u64::try_from(grace).unwrap_or(0));
        let call = request(v1::StopContainerRequest { container_id: id.to_owned(), timeout: grace }, limit);
        ignore_not_found(call!(self.runtime.stop_container, "stop_container", call))
    }

    pub async fn remove(&self, id: &str) -> CriResult<()> {
        let call = request(v1::RemoveContainerRequest { container_id: id.to_owned() }, LONG_TIMEOUT);
        ignore_not_found(call!(self.runtime.remove_container, "remove_container", call))
    }

    /// Runs a command and returns its exit code and output. Dropping the future does not cancel it.
    ///
    /// # Errors
    /// `DeadlineExceeded` if the command exceeded `limit`. The runtime reports this only after every process has closed
    /// the output pipes, or it has given up waiting for that.
    pub async fn exec(&self, id: &str, command: &[String], limit: Duration) -> CriResult<(i32, Vec<u8>)> {
        let seconds = i64::try_from(limit.as_secs().max(1)).unwrap_or(i64::MAX);
        let message = v1::ExecSyncRequest { container_id: id.to_owned(), cmd: command.to_vec(), timeout: seconds };
        let cri = self.clone();
        let call = request(message, limit + EXEC_TIMEOUT_MARGIN);
        let response = match run_detached(async move { call!(cri.runtime.exec_sync, "exec_sync", call) }).await {
            Ok(response) => response,
            Err(error) => {
                let code = self.exec_exits.code_behind(&error.message).ok_or(error)?;
                return Ok((code, format!("exit code {code}; the output is lost, as a child holds it open").into()));
            }
        };
        let mut output = response.stdout;
        output.extend(response.stderr);
        Ok((response.exit_code, output))
    }

    /// Checkpoints a container to the archive `location`. `timeout` is in seconds; zero uses the runtime's default.
    pub async fn checkpoint(&self, id: String, location: String, timeout: i64) -> CriResult<()> {
        let cri = self.clone();
        let call = v1::CheckpointContainerRequest { container_id: id, location, timeout };
        run_detached(async move { call!(cri.runtime.checkpoint_container, "checkpoint_container", call) })
            .await
            .map(drop)
    }

    /// Has the runtime reopen the log file after rotation.
    pub async fn reopen_log(&self, id: &str) -> CriResult<()> {
        let call = request(v1::ReopenContainerLogRequest { container_id: id.to_owned() }, SHORT_TIMEOUT);
        call!(self.runtime.reopen_container_log, "reopen_container_log", call).map(drop).map_err(Error::from)
    }

    /// Updates the resources of a running container.
    pub async fn update(&self, id: &str, resources: v1::LinuxContainerResources) -> CriResult<()> {
        let message = v1::UpdateContainerResourcesRequest {
            container_id: id.to_owned(),
            linux: Some(resources),
            ..Default::default()
        };
        call!(self.runtime.update_container_resources, "update_container", request(message, LONG_TIMEOUT))
            .map(drop)
            .map_err(Error::from)
    }

    /// Returns the runtime's conditions and features.
    pub async fn status(&self) -> CriResult<v1::StatusResponse> {
        let call = request(v1::StatusRequest { verbose: false }, SHORT_TIMEOUT);
        Ok(call!(self.runtime.status, "status", call)?)
    }

    /// Returns true if the runtime says that it has systemd manage cgroups.
    pub async fn uses_systemd(&self) -> bool {
        let call = request(v1::RuntimeConfigRequest {}, SHORT_TIMEOUT);
        let linux = self.api.runtime.clone().runtime_config(call).await.ok().and_then(|it| it.into_inner().linux);
        linux.is_some_and(|linux| linux.cgroup_driver == v1::CgroupDriver::Systemd as i32)
    }

    /// Returns every name and ID by which containers refer to their images, and to those of their volumes.
    pub async fn images_in_use(&self) -> CriResult<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for c in self.containers(None).await? {
            names.extend([c.image_ref, c.image_id, c.image.unwrap_or_default().image]);
            let call = request(v1::ContainerStatusRequest { container_id: c.id, verbose: false }, SHORT_TIMEOUT);
            let mounts = match call!(self.runtime.container_status, "container_status", call) {
                Err(error) if error.code() == Code::NotFound => continue,
                response => response?.status.unwrap_or_default().mounts,
            };
            names.extend(mounts.into_iter().filter_map(|mount| Some(mount.image?.image)));
        }
        names.remove("");
        Ok(names)
    }

    /// Removes an image with all its names.
    pub async fn remove_image(&self, id: &str) -> CriResult<()> {
        let image = Some(v1::ImageSpec { image: id.to_owned(), ..Default::default() });
        let call = request(v1::RemoveImageRequest { image }, LONG_TIMEOUT);
        call!(self.images.remove_image, "remove_image", call).map(drop).map_err(Error::from)
    }

    /// Returns the mount point or directory of the image file system.
    pub async fn image_fs_path(&self) -> CriResult<Option<String>> {
        let call = request(v1::ImageFsInfoRequest {}, SHORT_TIMEOUT);
        let response = call!(self.images.image_fs_info, "image_fs_info", call)?;
        Ok(response.image_filesystems.into_iter().find_map(|f| f.fs_id).map(|id| id.mountpoint))
    }

    pub async fn version(&self) -> CriResult<Version> {
        let call = request(v1::VersionRequest::default(), SHORT_TIMEOUT);
        let response = call!(self.runtime.version, "version", call)?;
        Ok(Version { name: response.runtime_name, number: response.runtime_version.trim_start_matches('v').into() })
    }

    pub async fn images(&self) -> CriResult<Vec<v1::Image>> {
        let call = request(v1::ListImagesRequest::default(), SHORT_TIMEOUT);
        Ok(call!(self.images.list_images, "list_images", call)?.images)
    }

    pub async fn image(&self, name: &str) -> CriResult<Option<v1::Image>> {
        let image = Some(v1::ImageSpec { image: name.to_owned(), ..Default::default() });
        let call = request(v1::ImageStatusRequest { image, verbose: false }, SHORT_TIMEOUT);
        Ok(call!(self.images.image_status, "image_status", call)?.image)
    }

    /// Makes the attempts to pull an image in order, without a timeout, since the duration depends on the registry.
    /// Returns the position of the one that succeeded, or the error of the first. With `is_registry_optional`, other
    /// nodes may supply the image while its registry is down.
    pub async fn pull(&self, attempts: Vec<v1::PullImageRequest>, is_registry_optional: bool) -> CriResult<usize> {
        if self.name.get().is_some_and(|name| name == "containerd")
            && let Some(outcome) = self.pull_with_peers(&attempts, is_registry_optional).await
        {
            return outcome;
        }
        let mut first_error = None;
        for (position, attempt) in attempts.into_iter().enumerate() {
            match call!(self.images.pull_image, "pull_image", attempt) {
                Ok(_) => return Ok(position),
                Err(status) => first_error = first_error.or(Some(status)),
            }
        }
        Err(first_error.unwrap_or_else(|| Status::unknown("no attempt was made")).into())
    }

    /// Lets machined make the pull, in turn with other nodes. Returns `None` if peers are not enabled, or if machined
    /// stops before the end.
    async fn pull_with_peers(
        &self,
        attempts: &[v1::PullImageRequest],
        is_registry_optional: bool,
    ) -> Option<CriResult<usize>> {
        let start = Instant::now();
        let request = PullRequest { attempts: attempts.to_vec(), is_registry_optional };
        let answer = PeerPullsClient::new(cri_api::connect_unix(peer_pulls::SOCKET)).pull(request).await;
        let PullResponse { attempt, code, message } = answer.ok()?.into_inner();
        let code = Code::from(code);
        self.calls.add("pull_image", start.elapsed(), code != Code::Ok);
        Some(if code == Code::Ok { Ok(attempt as usize) } else { Err(Error { code, message }) })
    }

    /// Returns false for cri-dockerd. It measures writable layers in the background, and only those of the containers
    /// in the latest request for statistics, so a filter would make it drop the figures of all others.
    pub fn may_filter_stats(&self) -> bool {
        self.name.get().is_none_or(|name| name != DOCKER)
    }

    /// Fetches the statistics of the containers that match the filter, and possibly of others.
    pub async fn stats(&self, filter: Option<v1::ContainerStatsFilter>) -> CriResult<Vec<v1::ContainerStats>> {
        let filter = filter.filter(|_| self.may_filter_stats());
        let call = request(v1::ListContainerStatsRequest { filter }, SHORT_TIMEOUT);
        Ok(call!(self.runtime.list_container_stats, "list_container_stats", call)?.stats)
    }

    /// Fetches the statistics of these containers only, and leaves out those for which the call fails. The calls are
    /// concurrent, so that a runtime that hangs costs one timeout.
    pub async fn stats_of(&self, ids: &[String]) -> Vec<v1::ContainerStats> {
        if !ids.is_empty() && !self.may_filter_stats() {
            let all = self.stats(None).await.inspect_err(|error| tracing::debug!(%error, "no container statistics"));
            let is_wanted = |stats: &v1::ContainerStats| stats.attributes.as_ref().is_some_and(|a| ids.contains(&a.id));
            return all.into_iter().flatten().filter(is_wanted).collect();
        }
        let calls = ids.iter().map(|id| async move {
            let filter = v1::ContainerStatsFilter { id: id.clone(), ..Default::default() };
            self.stats(Some(filter)).await.inspect_err(|error| tracing::debug!(id, %error, "no container statistics"))
        });
        join_all(calls).await.into_iter().flatten().flatten().collect()
    }

    /// Fetches the statistics of one sandbox, or of all that are ready.
    pub async fn sandbox_stats(&self, id: Option<&str>) -> CriResult<Vec<v1::PodSandboxStats>> {
        let filter = id.map(|id| v1::PodSandboxStatsFilter { id: id.to_owned(), ..Default::default() });
        let call = request(v1::ListPodSandboxStatsRequest { filter }, SHORT_TIMEOUT);
        Ok(call!(self.runtime.list_pod_sandbox_stats, "list_podsandbox_stats", call)?.stats)
    }
}

/// Treats `NotFound` as success, making stop and remove idempotent.
fn ignore_not_found<T>(response: Result<T, Status>) -> CriResult<()> {
    match response {
        Err(error) if error.code() != Code::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime_fake::FakeRuntime;

    #[tokio::test]
    async fn the_runtime_finds_the_directory_of_a_new_log() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("pod/c/0.log");
        let create = move |_: v1::CreateContainerRequest| {
            std::fs::File::create(&log)?;
            Ok(v1::CreateContainerResponse { container_id: "id".into() })
        };
        let cri = FakeRuntime::default().on("RuntimeService/CreateContainer", create).serve(dir.path());
        let container = v1::ContainerConfig { log_path: "c/0.log".into(), ..Default::default() };
        let log_directory = dir.path().join("pod").display().to_string();
        let sandbox = v1::PodSandboxConfig { log_directory, ..Default::default() };
        assert_eq!(cri.create("sandbox", container, sandbox).await, Ok("id".into()));
    }

    #[tokio::test]
    async fn the_status_of_a_sandbox_overrides_a_stale_list() {
        use v1::PodSandboxState::{SandboxNotready, SandboxReady};
        let listed = v1::PodSandbox { state: SandboxReady.into(), ..Default::default() };
        let list = move |_: v1::ListPodSandboxRequest| Ok(v1::ListPodSandboxResponse { items: vec![listed.clone()] });
        let status = |_: v1::PodSandboxStatusRequest| {
            let mut response = v1::PodSandboxStatusResponse::default();
            response.status.get_or_insert_default().set_state(SandboxNotready);
            Ok(response)
        };
        let dir = tempfile::tempdir().unwrap();
        let cri = FakeRuntime::default()
            .on("RuntimeService/ListPodSandbox", list)
            .on("RuntimeService/PodSandboxStatus", status)
            .on("RuntimeService/ListContainers", |_: v1::ListContainersRequest| {
                Ok(v1::ListContainersResponse::default())
            })
            .serve(dir.path());
        cri.name.set(DOCKER.to_owned()).unwrap();
        assert!(!cri.observe("uid").await.unwrap().sandboxes[0].ready);
    }

    #[test]
    fn only_runtimes_that_are_known_to_honour_it_get_the_sub_path_of_an_image() {
        for (name, number, expected) in [
            ("containerd", "1.7.24~ds1", false),
            ("containerd", "2.1.9+ds1", false),
            ("containerd", "2.2.0", true),
            ("containerd", "2.3.9", true),
            ("containerd", "2.10.1", true),
            ("containerd", "3.0.0", true),
            ("containerd", "unknown", false),
            ("cri-o", "1.32.9", false),
            ("cri-o", "1.33.0", true),
            ("docker", "28.5.2", false),
        ] {
            let version = Version { name: name.into(), number: number.into() };
            assert_eq!(version.mounts_image_sub_paths(), expected, "{version}");
        }
    }

    #[tokio::test]
    async fn a_runtime_that_uses_systemd_is_noticed() {
        use v1::CgroupDriver::{Cgroupfs, Systemd};
        for driver in [Some(Systemd), Some(Cgroupfs), None] {
            let answer = move |_: v1::RuntimeConfigRequest| {
                let cgroup_driver = driver.ok_or_else(|| Status::unimplemented("as containerd 1.7"))?.into();
                Ok(v1::RuntimeConfigResponse { linux: Some(v1::LinuxRuntimeConfiguration { cgroup_driver }) })
            };
            let dir = tempfile::tempdir().unwrap();
            let cri = FakeRuntime::default().on("RuntimeService/RuntimeConfig", answer).serve(dir.path());
            assert_eq!(cri.uses_systemd().await, driver == Some(Systemd), "{driver:?}");
        }
    }

    #[tokio::test]
    async fn docker_is_always_asked_for_the_statistics_of_all_containers() {
        let attributes = |id: &str| Some(v1::ContainerAttributes { id: id.into(), ..Default::default() });
        let all = ["a", "b", "c"].map(|id| v1::ContainerStats { attributes: attributes(id), ..Default::default() });
        let stats = all.to_vec();
        let answer = move |request: v1::ListContainerStatsRequest| match request.filter {
            None => Ok(v1::ListContainerStatsResponse { stats: stats.clone() }),
            Some(_) => Err(Status::invalid_argument("the request has a filter")),
        };
        let dir = tempfile::tempdir().unwrap();
        let cri = FakeRuntime::default().on("RuntimeService/ListContainerStats", answer).serve(dir.path());
        cri.name.set(DOCKER.to_owned()).unwrap();
        assert_eq!(cri.stats_of(&["a".into(), "b".into()]).await, all[..2]);
        let filter = v1::ContainerStatsFilter { pod_sandbox_id: "sandbox".into(), ..Default::default() };
        assert_eq!(cri.stats(Some(filter)).await.unwrap(), all);
    }

    #[test]
    fn timeouts_are_capped() {
        let header = |seconds| request((), Duration::from_secs(seconds)).metadata().get("grpc-timeout").cloned();
        assert_eq!(header(1 << 33), header(u32::MAX.into()));
    }

    #[tokio::test]
    async fn a_client_timeout_is_deadline_exceeded() {
        let dir = std::env::temp_dir().join(format!("kubelet-runtime-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let socket = dir.join("silent.sock");
        let _silent = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let mut runtime = Runtime::connect(&socket).runtime;
        let call = request(v1::VersionRequest::default(), Duration::from_millis(50));
        let error = Error::from(runtime.version(call).await.unwrap_err());
        std::fs::remove_dir_all(dir).unwrap();
        assert_eq!(error.code, Code::DeadlineExceeded, "{error}");
    }

    #[test]
    fn error_format_matches_upstream() {
        let error = |code| Error { code, message: "m".into() };
        assert_eq!(error(Code::Cancelled).to_string(), "rpc error: code = Canceled desc = m");
        assert_eq!(error(Code::NotFound).brief(), "rpc error: code = NotFound desc = m");
        assert_eq!(error(Code::Unknown).brief(), "m");
    }
}
