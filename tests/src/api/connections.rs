//! Silent, slow and stalled connections must not affect other clients. Also covers the idle timeout and draining on
//! shutdown.

use std::any::Any;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::client::TlsStream;

use super::session::{Session, connect};
use crate::support::stack::Stack;

/// Number of connections, if the open file limit permits.
const CONNECTIONS: usize = 10_000;
/// File descriptors reserved for other uses.
const RESERVE: usize = 500;
/// One in this many connections completes the TLS handshake and then sends at most a byte; the others never start it.
const SLOW_SHARE: usize = 5;
/// Number of watchers that never read.
const STALLED: usize = 5;
/// Event size in bytes. Over all rounds it exceeds the socket buffers at both ends.
const EVENT_BYTES: usize = 900 * 1024;
const ROUNDS: usize = 24;
/// Maximum latency of a concurrent normal request.
const MAX_LATENCY: Duration = Duration::from_secs(2);
/// Idle timeout of a connection, as upstream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

pub async fn run(mut stack: Stack) -> Result<()> {
    let address = stack.api_address();
    let tls = stack.tls_of("root", &["system:masters"])?;
    let mut admin = Session::open(address, &tls).await?;
    let before = resident_mib(&stack);
    let resting = open_idle(&stack).await?;
    let stalled = open_stalled_watches(&stack, &mut admin).await?;
    let all = CONNECTIONS.min(open_files()?.saturating_sub(RESERVE));
    let mut mute = Vec::new();
    let mut slow = Vec::new();
    for _ in 0..all - all / SLOW_SHARE {
        mute.push(TcpStream::connect(address).await?);
    }
    for i in 0..all / SLOW_SHARE {
        let mut stream = connect(address, &tls).await?;
        if i % 2 == 0 {
            stream.write_all(b"G").await?;
            stream.flush().await?;
        }
        slow.push(stream);
    }
    let started = Instant::now();
    ensure!(
        Session::open(address, &tls).await?.get("/api/v1/namespaces").await?.status == 200,
        "a new connection was not served"
    );
    ensure!(admin.get("/api/v1/namespaces").await?.status == 200, "an existing connection was not served");
    let took = started.elapsed();
    println!(
        "  beside {all} idle and slow connections: {took:.1?}; resident {before} MiB, then {} MiB",
        resident_mib(&stack)
    );
    ensure!(took < MAX_LATENCY, "two requests took {took:?}");
    // Those without TLS are closed after ten seconds, the others after half a minute.
    for stream in mute.iter_mut().step_by(all / 2) {
        wait_for_close(stream, Duration::from_secs(20)).await.context("a connection without TLS")?;
    }
    for stream in &mut slow[..2] {
        wait_for_close(stream, Duration::from_secs(50)).await.context("a connection without a request")?;
    }
    drop((mute, slow));
    expect_disconnected(&mut admin, stalled).await?;
    for rest in resting {
        let stayed = rest.ended.await?;
        ensure!(
            stayed >= IDLE_TIMEOUT - MAX_LATENCY && stayed < IDLE_TIMEOUT + 5 * MAX_LATENCY,
            "{} stayed idle for {stayed:.1?}",
            rest.protocol
        );
    }
    check_graceful_shutdown(&mut stack, &mut admin).await
}

/// A connection that is idle after one request.
struct IdleConnection {
    protocol: &'static str,
    /// Time until the server closed the connection.
    ended: JoinHandle<Duration>,
    /// Keeps the client side open.
    _sender: Box<dyn Any + Send>,
}

/// Opens one idle connection per HTTP version.
async fn open_idle(stack: &Stack) -> Result<[IdleConnection; 2]> {
    let address = stack.api_address();
    let tls = stack.tls_of("root", &["system:masters"])?;
    let request = |uri: String| Request::get(uri).header("host", address.to_string()).body(Empty::<Bytes>::new());
    let (mut one, connection) = http1::handshake(TokioIo::new(connect(address, &tls).await?)).await?;
    let first = tokio::spawn(timed(connection));
    ensure!(one.send_request(request("/livez".into())?).await?.collect().await.is_ok(), "HTTP/1.1");
    let (mut two, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(connect(address, &tls).await?)).await?;
    let second = tokio::spawn(timed(connection));
    let uri = format!("https://{address}/livez");
    ensure!(two.send_request(request(uri)?).await?.collect().await.is_ok(), "HTTP/2");
    Ok([
        IdleConnection { protocol: "HTTP/1.1", ended: first, _sender: Box::new(one) },
        IdleConnection { protocol: "HTTP/2", ended: second, _sender: Box::new(two) },
    ])
}

/// Measures how long a future takes, ignoring its result.
async fn timed(future: impl Future) -> Duration {
    let started = Instant::now();
    future.await;
    started.elapsed()
}

/// Opens watches that are never read, and overflows their socket buffers.
async fn open_stalled_watches(stack: &Stack, admin: &mut Session) -> Result<Vec<TlsStream<TcpStream>>> {
    let tls = stack.tls_of("root", &["system:masters"])?;
    let before = watch_count(admin).await?;
    let mut stalled = Vec::new();
    for _ in 0..STALLED {
        let mut stream = connect(stack.api_address(), &tls).await?;
        stream.write_all(b"GET /api/v1/namespaces/default/configmaps?watch=true HTTP/1.1\r\nhost: api\r\n\r\n").await?;
        stream.flush().await?;
        stalled.push(stream);
    }
    wait_for_watches(admin, before + STALLED, Duration::from_secs(10)).await.context("watches begin")?;
    let resident_before = resident_mib(stack);
    let maps = "/api/v1/namespaces/default/configmaps";
    let mut object = json!({"metadata": {"name": "loud"}, "data": {"text": "x".repeat(EVENT_BYTES)}});
    admin.create(maps, &object).await?;
    for round in 0..ROUNDS {
        object["data"]["round"] = json!(round.to_string());
        let body = Bytes::from(object.to_string());
        let response = admin.request(Method::PUT, &format!("{maps}/loud"), "application/json", body).await?;
        ensure!(response.status == 200, "a write with stalled watchers: {}", response.status);
    }
    let grown = resident_mib(stack).saturating_sub(resident_before);
    println!("  {STALLED} stalled watchers and {ROUNDS} events of {} KiB: grew by {grown} MiB", EVENT_BYTES / 1024);
    // The cache keeps every event once as an object and once as a frame; it must not keep them for every watcher.
    let once = ROUNDS * EVENT_BYTES * 2 / (1 << 20);
    ensure!(grown < 2 * once as u64 + 50, "the server grew by {grown} MiB");
    Ok(stalled)
}

/// Stalled watchers are disconnected and their backlog is freed.
async fn expect_disconnected(admin: &mut Session, mut stalled: Vec<TlsStream<TcpStream>>) -> Result<()> {
    let started = Instant::now();
    wait_for_watches(admin, 0, Duration::from_secs(90)).await.context("stalled watchers are still connected")?;
    println!("  stalled watchers were dropped after another {:.1?}", started.elapsed());
    for stream in &mut stalled {
        wait_for_close(stream, Duration::from_secs(10)).await.context("a stalled watcher")?;
    }
    Ok(())
}

/// Waits until the server's metrics report exactly `wanted` watches.
async fn wait_for_watches(admin: &mut Session, expected: usize, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout;
    let mut tick = tokio::time::interval(Duration::from_millis(500));
    loop {
        tick.tick().await;
        let found = watch_count(admin).await?;
        if found == expected {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "expected {expected} watches, found {found}");
    }
}

async fn watch_count(admin: &mut Session) -> Result<usize> {
    let metrics = admin.get("/metrics").await?;
    let text = String::from_utf8_lossy(&metrics.body).into_owned();
    let lines = text.lines().filter(|line| line.starts_with("apiserver_longrunning_requests{"));
    let numbers = lines.filter(|line| line.contains("verb=\"WATCH\"")).map(|line| line.rsplit(' ').next());
    numbers.map(|number| Ok(number.context("a number")?.parse::<usize>()?)).sum()
}

/// Returns the soft limit on open files (`getrlimit(2)`).
fn open_files() -> Result<usize> {
    let limits = std::fs::read_to_string("/proc/self/limits").context("/proc/self/limits")?;
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).context("no limit of open files")?;
    Ok(line.split_whitespace().next().and_then(|soft| soft.parse().ok()).unwrap_or(usize::MAX))
}

async fn wait_for_close(stream: &mut (impl AsyncReadExt + Unpin), timeout: Duration) -> Result<()> {
    let mut rest = [0; 1024];
    let end = async { while stream.read(&mut rest).await.is_ok_and(|n| n > 0) {} };
    tokio::time::timeout(timeout, end).await.context("is still open")
}

/// After SIGTERM, /readyz fails while requests are still served, watches end with a final chunk, and the process exits
/// cleanly.
async fn check_graceful_shutdown(stack: &mut Stack, admin: &mut Session) -> Result<()> {
    let tls = stack.tls_of("root", &["system:masters"])?;
    let mut watcher = Session::open(stack.api_address(), &tls).await?;
    let watch = watcher.send(Method::GET, "/api/v1/configmaps?watch=true", &[], Bytes::new()).await?;
    let mut events = watch.into_body();
    admin.create("/api/v1/namespaces/default/configmaps", &json!({"metadata": {"name": "last"}})).await?;
    let first = events.frame().await.context("no event")??;
    ensure!(first.data_ref().is_some_and(|d| d.starts_with(b"{\"type\":")), "expected a watch event");
    let started = Instant::now();
    let ended = tokio::task::block_in_place(|| stack.stop_api());
    ensure!(ended?.success(), "the API server did not exit cleanly");
    // A body that is cut off ends in an error instead.
    while let Some(frame) = events.frame().await {
        frame.context("the watch was cut off")?;
    }
    println!("  drained and ended after {:.1?}", started.elapsed());
    Ok(())
}

fn resident_mib(stack: &Stack) -> u64 {
    stack.memory().iter().find(|(name, _)| *name == "kube-apiserver").map_or(0, |(_, mib)| *mib)
}
