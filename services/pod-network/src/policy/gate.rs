//! Delays a new pod until its policies are enforced: the plugin's side and the daemon's side of one Unix socket.
//!
//! The plugin records the pod's addresses, sends its name and reads the response: [`OPEN`], or a reason to retry. The
//! socket file outlives the daemon, so a missing file means that enforcement is off. If the daemon does not respond,
//! [`bypass`] decides.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use client::{Client, ListParams};
use daemon::backoff::Backoff;
use daemon::task;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::attachments::{self, Attachment, PodName, unless_missing};
use super::bypass;
use super::cluster::Versions;
use super::sources::POLICIES;

/// Below /run, since pod interfaces do not survive a reboot either.
pub const ATTACHMENTS: &str = "/run/cni/corten-pods";
const SOCKET: &str = "/run/cni/corten-policy.sock";
const OPEN: &str = "open";
const MAX_REQUEST_BYTES: u64 = 4096;

/// The time after which the plugin fails and leaves the next attempt to the kubelet.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which the daemon responds with [`NotReady`]. The next request compares with a newer list.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(1);
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which the daemon counts as down. It covers [`LIST_TIMEOUT`] and [`DAEMON_TIMEOUT`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// A reason why a pod cannot start yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    #[error("pod-network has not received the latest NetworkPolicies from the API server")]
    Policies,
    #[error("pod-network has not received the lists of pods and namespaces from the API server")]
    Peers,
    #[error("pod-network has not received this pod from the API server")]
    Pod,
    #[error("pod-network has not installed the rules; see its log")]
    Rules,
}

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    pod: PodName,
}

/// A pod that waits for its rules.
#[derive(Debug)]
pub struct Waiter {
    pub pod: PodName,
    /// The policies that its namespace had when it asked; `None` if the API server did not tell.
    pub listed: Option<Versions>,
    pub not_ready: watch::Sender<Option<NotReady>>,
}

/// Records the pod that `CNI_ARGS` names and waits until its policies are enforced. Call it before the interface is up.
///
/// # Errors
/// The record cannot be written, or the daemon did not agree in time.
pub async fn admit(interface: &str, addresses: &[IpAddr]) -> io::Result<()> {
    let pod = PodName::from_cni_args(&std::env::var("CNI_ARGS").unwrap_or_default());
    let attachment = Attachment { interface: interface.to_owned(), pod };
    addresses.iter().try_for_each(|address| attachments::write(Path::new(ATTACHMENTS), *address, &attachment))?;
    let request = Request { pod: attachment.pod };
    let deadline = Instant::now() + PLUGIN_TIMEOUT;
    let mut retry = RETRY;
    let mut reason_to_wait = None;
    loop {
        let not_ready = match timeout(RESPONSE_TIMEOUT, send_request(&request)).await {
            Ok(Ok(answer)) if answer == OPEN => return Ok(()),
            Ok(Err(error)) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Ok(Ok(answer)) if !answer.is_empty() => answer,
            _ => {
                // Asked once: the kubelet's next attempt asks again, with another address.
                if reason_to_wait.is_none() {
                    let found = timeout(LIST_TIMEOUT, bypass::reason_to_wait(&request.pod, addresses)).await;
                    let found = found.unwrap_or_else(|late| Err(late.into()));
                    reason_to_wait =
                        found.unwrap_or_else(|error| Some(format!("the policies cannot be read: {error}")));
                }
                let Some(reason_to_wait) = &reason_to_wait else { return Ok(()) };
                format!("pod-network does not answer, and {reason_to_wait}")
            }
        };
        if Instant::now() >= deadline {
            return Err(io::Error::other(format!("the pod's NetworkPolicies are not in force: {not_ready}")));
        }
        sleep(retry.next_delay()).await;
    }
}

async fn send_request(request: &Request) -> io::Result<String> {
    let mut stream = UnixStream::connect(SOCKET).await?;
    stream.write_all(&serde_json::to_vec(request)?).await?;
    stream.shutdown().await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

/// Forgets the holder of an address. Call it after the interface is gone and before the address is free.
///
/// # Errors
/// The record cannot be removed.
pub async fn unregister(address: IpAddr) -> io::Result<()> {
    attachments::remove(Path::new(ATTACHMENTS), address)?;
    // Any connection makes the daemon read the records. One that is not running reads them when it starts.
    let _ = UnixStream::connect(SOCKET).await;
    Ok(())
}

/// Binds the socket. It replaces that of the previous daemon without a moment in which the file is missing.
pub fn bind() -> io::Result<UnixListener> {
    fs::create_dir_all(ATTACHMENTS)?;
    let temporary = format!("{SOCKET}.new");
    unless_missing(fs::remove_file(&temporary))?;
    let listener = UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600))?;
    fs::rename(temporary, SOCKET)?;
    Ok(listener)
}

/// Lets all pods start without asking.
pub fn remove() -> io::Result<()> {
    unless_missing(fs::remove_file(SOCKET)).map(drop)
}

/// Serves the plugins. Each connection becomes a message: a waiter, or `None` if only the records have changed.
pub async fn serve(listener: UnixListener, client: Client, waiters: mpsc::Sender<Option<Waiter>>) {
    let mut retry = RETRY;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(task::isolated(handle(stream, client.clone(), waiters.clone())))),
            Err(error) => {
                warn!(%error, "failed to accept a connection of the plugin");
                sleep(retry.next_delay()).await;
            }
        }
    }
}

async fn handle(mut stream: UnixStream, client: Client, waiters: mpsc::Sender<Option<Waiter>>) {
    let mut request = Vec::new();
    let _ = timeout(PLUGIN_TIMEOUT, (&mut stream).take(MAX_REQUEST_BYTES).read_to_end(&mut request)).await;
    let Ok(Request { pod }) = serde_json::from_slice(&request) else {
        let _ = waiters.send(None).await;
        return;
    };
    let listed = list_policies(&client, &pod.namespace).await;
    let (not_ready, mut latest) = watch::channel(Some(NotReady::Rules));
    let _ = waiters.send(Some(Waiter { pod, listed, not_ready })).await;
    let _ = timeout(DAEMON_TIMEOUT, latest.wait_for(Option::is_none)).await;
    let answer = latest.borrow().map_or_else(|| OPEN.to_owned(), |not_ready| not_ready.to_string());
    let _ = stream.write_all(answer.as_bytes()).await;
}

/// Reads a namespace's policies with a consistent list. The watch alone could be behind the kubelet's watch of pods,
/// and miss a policy that was created just before its pod.
async fn list_policies(client: &Client, namespace: &str) -> Option<Versions> {
    let list =
        timeout(LIST_TIMEOUT, client.list(POLICIES, Some(namespace), &ListParams::default())).await.ok()?.ok()?;
    let version = |policy: &serde_json::Value| {
        let text = |field: &str| policy["metadata"][field].as_str().map(str::to_owned);
        text("name").zip(text("resourceVersion"))
    };
    Some(list.items.iter().filter_map(version).collect())
}
