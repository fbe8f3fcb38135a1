//! Ends a container's main process: the stop signal at once, and SIGKILL after the grace period.
//!
//! Normally the runtime sends both. The kubelet sends them directly, through a pidfd, in two cases:
//!
//! - The container has a `lifecycle.stopSignal` that the runtime ignores, as containerd does before 2.2.
//! - The runtime is stopping many containers already. containerd runs a program for each signal, and fails the call if
//!   the container's shim does not respond within two seconds, as happens when a busy node stops all pods at once.

use std::time::{Duration, Instant};

use daemon::task;
use linux::process::PidFd;
use nix::sys::signal::Signal;

use super::error::SyncError;
use crate::runtime::Cri;
use crate::runtime_seats::Seats;
use crate::signal;

/// Minimum grace period in seconds, regardless of the spec and of the time spent before the stop signal.
pub const MINIMUM_GRACE: i64 = 2;
/// How long the lookup of a container's process and signal may delay that signal. After it, the runtime sends it.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    ByRuntime,
    /// The runtime may not have recorded the exit yet.
    Directly,
}

/// Ends a container within `grace` seconds. `custom` is its `lifecycle.stopSignal`.
pub async fn terminate(
    cri: &Cri,
    seats: &Seats,
    id: &str,
    custom: Option<&str>,
    grace: i64,
) -> Result<Ended, SyncError> {
    let seat = seats.try_graceful_stop();
    let start = Instant::now();
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, direct_target(cri, id, custom, seat.is_none())).await;
    let target = lookup.inspect_err(|_| tracing::warn!(id, "the lookup of the container's process timed out"));
    let grace = remaining(grace, start.elapsed());
    let Ok(Some((process, number))) = target else {
        cri.stop(id, grace).await?;
        return Ok(Ended::ByRuntime);
    };
    drop(seat);
    process.signal_number(number)?;
    let limit = Duration::from_secs(u64::try_from(grace).unwrap_or(0));
    match tokio::time::timeout(limit, daemon::process::ended(&process)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(id, %error, "cannot wait for the container's process");
            cri.stop(id, grace).await?;
        }
        Err(_) => process.signal_number(Signal::SIGKILL as i32)?,
    }
    Ok(Ended::Directly)
}

/// Returns the seconds that a container still gets after `elapsed` of its grace period.
fn remaining(grace: i64, elapsed: Duration) -> i64 {
    grace.saturating_sub_unsigned(elapsed.as_secs()).max(grace.min(MINIMUM_GRACE))
}

/// Returns the process and the number of its stop signal if the kubelet should and can send that itself.
async fn direct_target(cri: &Cri, id: &str, custom: Option<&str>, is_runtime_busy: bool) -> Option<(PidFd, i32)> {
    if custom.is_none() && !is_runtime_busy {
        return None;
    }
    // The lookup may fail on every attempt, and the runtime can stop the container without it.
    let lookup = cri.process(id).await;
    let process = lookup.inspect_err(|error| tracing::warn!(id, %error, "cannot look up the process")).ok()??;
    let name = match custom {
        Some(_) if !is_runtime_busy && process.stop_signal.as_deref() == custom => None,
        Some(name) => Some(name.to_owned()),
        None => cri.image_stop_signal(&process.image_ref).await,
    };
    // An image can contain any text. The runtime interprets what is not a name of the API.
    let number = name.filter(|name| signal::to_cri(name).is_ok()).and_then(|name| signal::to_kernel(&name))?;
    let id = id.to_owned();
    task::blocking(move || open_in_container(process.pid, &id)).await.map(|process| (process, number))
}

/// Opens a process if it is in the container's cgroup. The PID may have been reused before the runtime noticed the
/// exit, and a sandboxing runtime reports the process that runs the whole pod. Blocks.
fn open_in_container(pid: i32, id: &str) -> Option<PidFd> {
    let process = PidFd::open(pid).ok()?;
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    cgroups.contains(id).then_some(process)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::os::unix::process::ExitStatusExt as _;
    use std::path::Path;

    use cri_api::v1;
    use serde_json::{Value, json};

    use super::*;
    use crate::runtime_fake::FakeRuntime;

    /// A container ID that the cgroup of every process contains.
    const ID: &str = "/";
    /// A container whose status the runtime fails to report.
    const UNREADABLE: &str = "unreadable";
    /// The signal that ends a process which the kubelet has left to the runtime.
    const BY_RUNTIME: Signal = Signal::SIGALRM;

    fn containerd(dir: &Path, pid: u32, image_signal: Option<&'static str>) -> Cri {
        let info = |value: Value| HashMap::from([("info".to_owned(), value.to_string())]);
        let container = move |request: v1::ContainerStatusRequest| {
            if request.container_id == UNREADABLE {
                return Err(tonic::Status::internal("no status"));
            }
            let status =
                v1::ContainerStatus { state: v1::ContainerState::ContainerRunning.into(), ..Default::default() };
            Ok(v1::ContainerStatusResponse { status: Some(status), info: info(json!({"pid": pid})) })
        };
        let image = move |_: v1::ImageStatusRequest| {
            let info = info(json!({"imageSpec": {"config": {"StopSignal": image_signal}}}));
            Ok(v1::ImageStatusResponse { image: None, info })
        };
        let stop = move |_: v1::StopContainerRequest| {
            PidFd::open(pid.cast_signed()).unwrap().signal_number(BY_RUNTIME as i32).unwrap();
            Ok(v1::StopContainerResponse {})
        };
        let cri = FakeRuntime::default()
            .on("RuntimeService/ContainerStatus", container)
            .on("ImageService/ImageStatus", image)
            .on("RuntimeService/StopContainer", stop)
            .serve(dir);
        cri.name.set("containerd".to_owned()).unwrap();
        cri
    }

    #[tokio::test]
    async fn a_signal_never_waits_for_a_busy_runtime() {
        // Whether the runtime is busy, the ID, the signals of the spec and of the image, the grace period, the result.
        for case @ (is_busy, id, custom, image_signal, grace, expected) in [
            (false, ID, None, None, 30, BY_RUNTIME),
            (false, ID, Some("SIGUSR1"), Some("SIGUSR2"), 30, Signal::SIGUSR1),
            (true, ID, None, None, 30, Signal::SIGTERM),
            (true, ID, None, Some("SIGUSR2"), 30, Signal::SIGUSR2),
            (true, ID, None, Some("SIGWINCH"), 0, Signal::SIGKILL),
            (true, ID, None, Some("15"), 30, BY_RUNTIME),
            (true, "another container", None, None, 30, BY_RUNTIME),
            (true, UNREADABLE, None, None, 30, BY_RUNTIME),
            (false, UNREADABLE, Some("SIGUSR1"), None, 30, BY_RUNTIME),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
            let cri = containerd(dir.path(), child.id(), image_signal);
            let seats = Seats::for_processors(1);
            let _taken: Vec<_> = std::iter::from_fn(|| seats.try_graceful_stop()).take_while(|_| is_busy).collect();
            let ended = terminate(&cri, &seats, id, custom, grace).await.unwrap();
            assert_eq!(child.wait().unwrap().signal(), Some(expected as i32), "{case:?}");
            assert_eq!(ended == Ended::ByRuntime, expected == BY_RUNTIME, "{case:?}");
        }
    }

    #[tokio::test]
    async fn a_lookup_that_hangs_is_given_up_and_counts_towards_the_grace_period() {
        let (sender, mut timeouts) = tokio::sync::mpsc::unbounded_channel();
        let stop = move |request: v1::StopContainerRequest| {
            sender.send(request.timeout).unwrap();
            Ok(v1::StopContainerResponse {})
        };
        let dir = tempfile::tempdir().unwrap();
        let runtime = FakeRuntime::default().hang("RuntimeService/ContainerStatus");
        let cri = runtime.on("RuntimeService/StopContainer", stop).serve(dir.path());
        let ended = terminate(&cri, &Seats::for_processors(1), ID, Some("SIGUSR1"), 60).await.unwrap();
        assert_eq!(ended, Ended::ByRuntime);
        let timeout = timeouts.try_recv().unwrap();
        assert!((35..=55).contains(&timeout), "{timeout}");
    }

    #[test]
    fn a_slow_lookup_leaves_the_minimum_grace_period() {
        for (grace, elapsed, expected) in [(30, 0, 30), (30, 5, 25), (3, 5, 2), (0, 5, 0)] {
            assert_eq!(remaining(grace, Duration::from_secs(elapsed)), expected, "{grace} - {elapsed}");
        }
    }
}
