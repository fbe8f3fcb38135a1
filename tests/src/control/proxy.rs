//! A proxy between one process and the API server. It counts requests and can kill the process after a given number of
//! writes, so that the last write is committed but never acknowledged.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustls_pki_types::ServerName;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::support::stack::Stack;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// A running proxy, stopped on drop.
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
    task: tokio::task::JoinHandle<()>,
}

struct Shared {
    api: SocketAddr,
    /// Connection with the process's client certificate.
    certified: Upstream,
    /// Connection for requests with a token, which a certificate would take precedence over.
    bare: Upstream,
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// Process to kill, and the number of writes until then.
    victim: Option<(Pid, usize)>,
    /// Permits for the remaining writes, so that none passes after the last.
    allowed: Option<Arc<Semaphore>>,
    /// Set once the victim is killed; its in-flight requests are dropped.
    killed: bool,
    writes: usize,
    /// The path of a collection whose lists and watches show nothing.
    hidden: &'static str,
    /// Request counts, keyed by `VERB path`.
    request_counts: BTreeMap<String, usize>,
}

impl Proxy {
    /// Listens for a process that acts as `user`.
    pub async fn start(stack: &Stack, user: &str) -> Result<Proxy> {
        let api = stack.api_address();
        let certified = Upstream::new(api, stack.tls_of(user, &[])?);
        let bare = Upstream::new(api, stack.tls_anonymous()?);
        let [certificate, key] = ["server.crt", "server.key"].map(|name| stack.path(name));
        let alpn: [&[u8]; 2] = [b"h2", b"http/1.1"];
        let own = daemon::tls::server_config(&certificate, &key, None, daemon::tls::ClientAuth::None, &alpn)?;
        let listener = TcpListener::bind((LOOPBACK, 0)).await?;
        let port = listener.local_addr()?.port();
        let shared = Arc::new(Shared { api, certified, bare, state: Mutex::default(), ended: Notify::new() });
        let task = tokio::spawn(accept(listener, TlsAcceptor::from(own), Arc::clone(&shared)));
        Ok(Proxy { port, shared, task })
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Kills `pid` after `writes` writes, or never if `None`.
    pub fn watch(&self, pid: u32, writes: Option<usize>) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(pid)?);
        let mut state = self.shared.state();
        state.victim = writes.map(|writes| (pid, writes));
        state.allowed = writes.map(|writes| Arc::new(Semaphore::new(writes)));
        state.killed = false;
        Ok(())
    }

    /// Makes lists and watches of the collection at this path show nothing, as if the process's cache were stuck.
    pub fn hide(&self, path: &'static str) {
        self.shared.state().hidden = path;
    }

    /// Waits until the process has been killed.
    pub async fn wait_for_kill(&self) {
        self.shared.ended.notified().await;
    }

    /// Tells whether the process was killed and not yet replaced.
    pub fn has_killed(&self) -> bool {
        self.shared.state().killed
    }

    pub fn writes(&self) -> usize {
        self.shared.state().writes
    }

    /// Returns and resets the request counts.
    pub fn take_request_counts(&self) -> BTreeMap<String, usize> {
        std::mem::take(&mut self.shared.state().request_counts)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A reconnecting connection to the API server. The server closes a connection when many requests are cancelled at
/// once, as happens on a kill.
struct Upstream {
    api: SocketAddr,
    tls: TlsConnector,
    open: tokio::sync::Mutex<Option<SendRequest<Full<Bytes>>>>,
}

impl Upstream {
    fn new(api: SocketAddr, tls: Arc<ClientConfig>) -> Upstream {
        let mut tls = Arc::unwrap_or_clone(tls);
        tls.alpn_protocols = vec![b"h2".to_vec()];
        Upstream { api, tls: TlsConnector::from(Arc::new(tls)), open: tokio::sync::Mutex::default() }
    }

    async fn get(&self) -> Result<SendRequest<Full<Bytes>>> {
        let mut open = self.open.lock().await;
        if let Some(sender) = open.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let tcp = TcpStream::connect(self.api).await.context("the API server")?;
        tcp.set_nodelay(true)?;
        let stream = self.tls.connect(ServerName::from(self.api.ip()), tcp).await?;
        let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        *open = Some(sender.clone());
        Ok(sender)
    }
}

async fn accept(listener: TcpListener, tls: TlsAcceptor, shared: Arc<Shared>) {
    while let Ok((tcp, _)) = listener.accept().await {
        let tls = tls.clone();
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            // A killed process may leave a handshake incomplete.
            let Ok(stream) = tls.accept(tcp).await else { return };
            let service = service_fn(move |request| forward(Arc::clone(&shared), request));
            let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

/// Forwards one request; an error closes the connection.
async fn forward(shared: Arc<Shared>, request: Request<Incoming>) -> Result<Response<Incoming>> {
    let (mut head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let mut path = head.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    if head.uri.path() == shared.state().hidden {
        path = format!("{}?labelSelector=hidden&{}", head.uri.path(), head.uri.query().unwrap_or_default());
    }
    let is_write = is_write(&head.method, head.uri.path());
    shared.record_request(&head.method, &path)?;
    let allowed = shared.state().allowed.clone().filter(|_| is_write);
    let permit = match &allowed {
        Some(allowed) => Some(allowed.acquire().await?),
        None => None,
    };
    head.uri = Uri::builder().scheme("https").authority(shared.api.to_string()).path_and_query(path).build()?;
    head.headers.remove(HOST);
    head.version = http::Version::HTTP_2;
    let upstream = if head.headers.contains_key(AUTHORIZATION) { &shared.bare } else { &shared.certified };
    let response = upstream.get().await?.send_request(Request::from_parts(head, Full::new(body))).await?;
    if is_write && response.status().is_success() {
        // Only successful writes consume a permit.
        permit.into_iter().for_each(|permit| permit.forget());
        shared.record_write()?;
    }
    Ok(response)
}

/// Tells whether a request changes cluster state. Events, Leases and reviews do not count.
fn is_write(method: &Method, path: &str) -> bool {
    let aside = ["/events", "/leases", "/token", "reviews"];
    *method != Method::GET && !aside.iter().any(|part| path.contains(part))
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_request(&self, method: &Method, path: &str) -> Result<()> {
        let mut state = self.state();
        if state.killed {
            bail!("the process was killed");
        }
        let verb = if path.contains("watch=true") || path.contains("watch=1") { "WATCH" } else { method.as_str() };
        let path = path.split('?').next().unwrap_or_default();
        *state.request_counts.entry(format!("{verb} {path}")).or_default() += 1;
        Ok(())
    }

    fn record_write(&self) -> Result<()> {
        let mut state = self.state();
        state.writes += 1;
        let Some((pid, left)) = &mut state.victim else { return Ok(()) };
        *left = left.saturating_sub(1);
        if *left > 0 {
            return Ok(());
        }
        kill(*pid, Signal::SIGKILL)?;
        state.victim = None;
        state.allowed.take().into_iter().for_each(|allowed| allowed.close());
        state.killed = true;
        self.ended.notify_one();
        bail!("the process was killed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_state_changes_count_as_writes() {
        for (method, path, expected) in [
            (Method::POST, "/api/v1/namespaces/a/pods", true),
            (Method::PATCH, "/api/v1/namespaces/a/pods/p/status", true),
            (Method::GET, "/api/v1/pods", false),
            (Method::POST, "/api/v1/namespaces/a/events", false),
            (Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/x", false),
            (Method::POST, "/apis/authorization.k8s.io/v1/subjectaccessreviews", false),
        ] {
            assert_eq!(is_write(&method, path), expected, "{method} {path}");
        }
    }
}
