//! The OCI hook, and both sides of its conversation with device-manager.
//!
//! The hook sends one byte with the container's network namespace, then a [`Request`] in JSON, and closes its side.
//! It has to open the namespace itself: device-manager may not look into other processes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use daemon::fs::with_path;
use device_api::NETWORKS_ANNOTATION;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, Interest};

use crate::ledger::PodReference;

/// The name under which the multi-call binary runs [`main`].
pub const APPLET: &str = "card-hook";
/// The runtime kills the hook after this time.
pub(super) const TIMEOUT_SECONDS: u32 = 60;
/// The time for which the hook tries again, which covers a restart of device-manager.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Above the limit for all annotations of a pod.
const MAX_REQUEST_BYTES: u64 = 1 << 20;

/// A request to move one card into a container's network namespace.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub unit: String,
    pub pod: PodReference,
    /// The pod's [`NETWORKS_ANNOTATION`]; may be empty.
    pub networks: String,
}

/// The error message, or `None` once the card is in the pod.
pub(super) type Response = Option<String>;

/// The part of the OCI runtime's state that matters here.
#[derive(Deserialize)]
struct State {
    pid: u32,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

impl State {
    fn request(mut self, unit: &str) -> Request {
        // CRI-O names the pod with the first prefix, and containerd with the second. The order matters: CRI-O also
        // passes on the pod's own annotations, so a pod could name another one with containerd's prefix.
        let is_crio = self.annotations.contains_key("io.kubernetes.pod.uid");
        let prefix = if is_crio { "io.kubernetes.pod." } else { "io.kubernetes.cri.sandbox-" };
        let mut take = |key: &str| self.annotations.remove(key).unwrap_or_default();
        let [namespace, name, uid] = ["namespace", "name", "uid"].map(|field| take(&format!("{prefix}{field}")));
        Request {
            unit: unit.to_owned(),
            pod: PodReference { namespace, name, uid },
            networks: take(NETWORKS_ANNOTATION),
        }
    }
}

/// Runs the hook. runc puts its error output into the error with which the container fails to start.
pub fn main(args: &[String]) -> ExitCode {
    let [_, socket, unit] = args else {
        eprintln!("usage: {APPLET} SOCKET UNIT");
        return ExitCode::from(2);
    };
    match run(Path::new(socket), unit).unwrap_or_else(|error| Some(error.to_string())) {
        None => ExitCode::SUCCESS,
        Some(reason) => {
            eprintln!("NIC {unit}: {reason}");
            ExitCode::FAILURE
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "runs in the OCI hook, a process without an async runtime")]
fn run(socket: &Path, unit: &str) -> io::Result<Response> {
    let state: State = serde_json::from_reader(io::stdin().lock())?;
    let path = format!("/proc/{}/ns/net", state.pid);
    let namespace = File::open(&path).map_err(with_path(path.as_ref()))?;
    let request = state.request(unit);
    let start = Instant::now();
    let mut backoff = RETRY;
    loop {
        match send_request(socket, &request, &namespace) {
            Ok(response) => return Ok(response),
            Err(_) if start.elapsed() < RETRY_TIMEOUT => std::thread::sleep(backoff.next_delay()),
            Err(error) => return Ok(Some(format!("device-manager does not answer at {}: {error}", socket.display()))),
        }
    }
}

fn send_request(socket: &Path, request: &Request, namespace: &File) -> io::Result<Response> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let descriptors = [namespace.as_raw_fd()];
    let rights = [ControlMessage::ScmRights(&descriptors)];
    sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(&[0])], &rights, MsgFlags::MSG_NOSIGNAL, None)?;
    stream.write_all(&serde_json::to_vec(request)?)?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(serde_json::from_slice(&response)?)
}

/// Reads a request and its network namespace, from root only.
pub(super) async fn receive(stream: &mut tokio::net::UnixStream) -> io::Result<(Request, File)> {
    if stream.peer_cred()?.uid() != nix::unistd::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let socket = stream.as_raw_fd();
    let namespace = stream.async_io(Interest::READABLE, || receive_file(socket)).await?;
    let mut text = Vec::new();
    stream.take(MAX_REQUEST_BYTES).read_to_end(&mut text).await?;
    Ok((serde_json::from_slice(&text)?, namespace))
}

fn receive_file(socket: RawFd) -> io::Result<File> {
    let mut byte = [0];
    let mut control = nix::cmsg_space!(RawFd);
    let mut parts = [IoSliceMut::new(&mut byte)];
    let message = recvmsg::<()>(socket, &mut parts, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let mut file = Err(io::Error::other("the request has no network namespace"));
    for part in message.cmsgs()? {
        let ControlMessageOwned::ScmRights(descriptors) = part else { continue };
        for descriptor in descriptors {
            // Safe code cannot own a bare descriptor, but can open its file again.
            file = File::open(format!("/proc/self/fd/{descriptor}"));
            nix::unistd::close(descriptor)?;
        }
    }
    file
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use serde_json::json;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[test]
    fn under_crio_a_pod_cannot_name_another() {
        let annotations = json!({
            "io.kubernetes.pod.namespace": "default", "io.kubernetes.pod.name": "web", "io.kubernetes.pod.uid": "1",
            "io.kubernetes.cri.sandbox-uid": "2",
        });
        let state: State = serde_json::from_value(json!({"pid": 1, "annotations": annotations})).unwrap();
        let pod = PodReference { namespace: "default".into(), name: "web".into(), uid: "1".into() };
        assert_eq!(state.request("card").pod, pod);
    }

    #[tokio::test]
    async fn the_pod_and_its_namespace_reach_the_server() {
        let annotations = json!({
            "io.kubernetes.cri.sandbox-namespace": "default", "io.kubernetes.cri.sandbox-name": "web",
            "io.kubernetes.cri.sandbox-uid": "1", NETWORKS_ANNOTATION: "a@b",
        });
        let state: State = serde_json::from_value(json!({"id": "c", "pid": 1, "annotations": annotations})).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("socket");
        let listener = crate::files::listen(&socket).unwrap();
        let own = || File::open("/proc/self/ns/net").unwrap();
        let hook = tokio::task::spawn_blocking(move || send_request(&socket, &state.request("card"), &own()));

        let (mut stream, _) = listener.accept().await.unwrap();
        let (request, namespace) = receive(&mut stream).await.unwrap();
        let pod = PodReference { namespace: "default".into(), name: "web".into(), uid: "1".into() };
        assert_eq!(request, Request { unit: "card".into(), pod, networks: "a@b".into() });
        assert_eq!(namespace.metadata().unwrap().ino(), own().metadata().unwrap().ino());
        stream.write_all(br#""no""#).await.unwrap();
        drop(stream);
        assert_eq!(hook.await.unwrap().unwrap().as_deref(), Some("no"));
    }
}
