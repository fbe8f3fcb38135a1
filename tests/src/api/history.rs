//! The watch history of large objects that change often: memory stays bounded, a client can list and then watch, and
//! one that falls behind gets 410, never a gap.
//!
//! `--rounds` sets the number of updates.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use client::resource::CONFIGMAPS;
use controller::{Informer, InformerParams};
use http::{Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::session::{Events, Server, Session};
use crate::runner::options;
use crate::support::stack::Stack;

const CONFIGMAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
/// Object size in bytes, close to the store's limit.
const SIZE: usize = 900_000;
/// Enough to overflow the history, yet quick enough for every run.
const UPDATES: usize = 100;
/// Allowed growth of the API server's memory, in MiB.
const MAX_GROWTH_MIB: u64 = 64;
/// Objects of that size that do not change, to make lists slow.
const STATIC_OBJECTS: usize = 40;
/// Updates during a list: fewer than the history keeps.
const UPDATES_DURING_LIST: usize = 20;
/// More updates than the history keeps.
const UPDATES_TO_EXPIRE: usize = 40;
/// Time for the server to release transient request memory.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn run(stack: Stack) -> Result<()> {
    let updates = options().rounds.unwrap_or(UPDATES);
    let grown = memory_growth(&stack, updates).await?;
    println!("  {grown} MiB more after {updates} updates of {SIZE} bytes");
    ensure!(grown <= MAX_GROWTH_MIB, "more than {MAX_GROWTH_MIB} MiB");
    check_list_then_watch(&stack).await?;
    // 100, 200 and 400 ms, jitter aside.
    check_backoff(&stack, false, Duration::from_millis(700)).await.context("relist back-off")?;
    check_backoff(&stack, true, Duration::from_secs(3)).await.context("Retry-After")
}

/// Returns the API server's growth in MiB after `updates` updates, with one active and one stalled watcher.
async fn memory_growth(stack: &Stack, updates: usize) -> Result<u64> {
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let mut session = server.open().await?;
    let version =
        version(&session.create(CONFIGMAPS_PATH, &serde_json::from_slice(&large_config_map("chatty", 0))?).await?)?;
    let before = memory(stack);
    let path = format!("{CONFIGMAPS_PATH}?watch=1&resourceVersion={version}");
    let reader = tokio::spawn(follow(server.open().await?.watch(&path).await?));
    let late = server.open().await?.watch(&path).await?;
    for turn in 1..=updates {
        write(&mut session, turn).await?;
    }
    let started = Instant::now();
    while memory(stack) > before + MAX_GROWTH_MIB && started.elapsed() < SETTLE_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let grown = memory(stack).saturating_sub(before);
    reader.abort();
    // A stalled watcher must not cost memory either.
    drop(late);
    Ok(grown)
}

/// A list taken during updates can be followed by a watch.
async fn check_list_then_watch(stack: &Stack) -> Result<()> {
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let mut session = server.open().await?;
    for other in 0..STATIC_OBJECTS {
        session
            .create(CONFIGMAPS_PATH, &serde_json::from_slice(&large_config_map(&format!("other-{other}"), 0))?)
            .await?;
    }
    check_streaming_list(&server, &mut session).await.context("streaming list")?;
    check_paginated_list(&server, &mut session).await.context("paginated list")?;
    check_watch_expiry(&server, &mut session).await.context("expired watch")
}

/// An informer backs off between relists if its versions keep expiring, or if the server is busy and says for how long.
async fn check_backoff(stack: &Stack, is_busy: bool, least: Duration) -> Result<()> {
    const LISTS: usize = 4;
    let [certificate, key] = ["server.crt", "server.key"].map(|name| stack.path(name));
    let tls = daemon::tls::server_config(&certificate, &key, None, daemon::tls::ClientAuth::None, &[b"h2"])?;
    let tls = TlsAcceptor::from(tls);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let client = stack.client_of(listener.local_addr()?.port(), "forgetful.conf")?;
    let lists = Arc::new(Semaphore::new(0));
    let counter = Arc::clone(&lists);
    let handler = move |request: Request<Incoming>| {
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch"));
        counter.add_permits(usize::from(!is_watch || is_busy));
        let body = match is_watch {
            true => json!({"type": "ERROR", "object": {"kind": "Status", "code": 410, "reason": "Expired"}}),
            false => json!({"metadata": {"resourceVersion": "1"}, "items": []}),
        };
        let (status, body) = if is_busy { (429, "Too many requests".to_owned()) } else { (200, format!("{body}\n")) };
        let response = Response::builder().status(status).header("retry-after", 1);
        std::future::ready(response.body(Full::new(Bytes::from(body))))
    };
    let server = tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let tls = tls.clone();
            let handler = handler.clone();
            tokio::spawn(async move {
                let Ok(stream) = tls.accept(tcp).await else { return };
                let server = http2::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(TokioIo::new(stream), service_fn(handler)).await;
            });
        }
    });
    let started = Instant::now();
    let informer = Informer::start(client, CONFIGMAPS, InformerParams::default());
    let all = lists.acquire_many(u32::try_from(LISTS)?);
    drop(tokio::time::timeout(Duration::from_secs(60), all).await.context("no more lists")??);
    let waited = started.elapsed();
    drop(informer);
    server.abort();
    ensure!(waited >= least, "{LISTS} lists within {waited:?}");
    Ok(())
}

/// Reads events up to the given version; fails if told to relist.
async fn until(events: &mut Events, version_sought: &str) -> Result<()> {
    loop {
        let event = events.next().await?;
        ensure!(event["type"] != "ERROR", "{event}");
        if event["type"] != "BOOKMARK" && version(&event["object"])? == version_sought {
            return Ok(());
        }
    }
}

async fn check_streaming_list(server: &Server, session: &mut Session) -> Result<()> {
    let query = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut events = server.open().await?.watch(&format!("{CONFIGMAPS_PATH}?{query}")).await?;
    events.next().await?;
    let last = updates(session, UPDATES_DURING_LIST).await?;
    let mut seen = 1;
    let mut ended = false;
    while !ended {
        let event = events.next().await?;
        ensure!(event["type"] == "ADDED" || event["type"] == "BOOKMARK", "{event:.200}");
        ended = event["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
        seen += usize::from(!ended);
    }
    ensure!(seen == STATIC_OBJECTS + 1, "{seen} initial events");
    until(&mut events, &last).await
}

async fn check_paginated_list(server: &Server, session: &mut Session) -> Result<()> {
    let mut next = String::new();
    let mut seen = 0;
    let mut last = String::new();
    let list = loop {
        let page = server.open().await?.get(&format!("{CONFIGMAPS_PATH}?limit=30&continue={next}")).await?.json();
        seen += page["items"].as_array().map_or(0, Vec::len);
        match page["metadata"]["continue"].as_str() {
            Some(token) => token.clone_into(&mut next),
            None => break page,
        }
        last = updates(session, UPDATES_DURING_LIST).await?;
    };
    ensure!(seen == STATIC_OBJECTS + 1, "{seen} objects on all pages");
    let path = format!("{CONFIGMAPS_PATH}?watch=1&resourceVersion={}", version(&list)?);
    until(&mut server.open().await?.watch(&path).await?, &last).await?;
    // With resourceVersion=0, as informers send it, the limit is ignored.
    let whole = server.open().await?.get(&format!("{CONFIGMAPS_PATH}?limit=1&resourceVersion=0")).await?.json();
    ensure!(
        whole["items"].as_array().is_some_and(|items| items.len() == STATIC_OBJECTS + 1),
        "{:.200}",
        whole["metadata"]
    );
    Ok(())
}

/// A watch from before the history expires, even if all it missed are updates of one object.
async fn check_watch_expiry(server: &Server, session: &mut Session) -> Result<()> {
    let before = write(session, 0).await?;
    let last = updates(session, UPDATES_TO_EXPIRE).await?;
    let expired = |event: &Value| event["object"]["code"] == 410 && event["object"]["reason"] == "Expired";
    let event = server
        .open()
        .await?
        .watch(&format!("{CONFIGMAPS_PATH}?watch=1&resourceVersion={before}"))
        .await?
        .next()
        .await?;
    ensure!(expired(&event), "after {before} came {event:.200}");
    let mut events = server.open().await?.watch(&format!("{CONFIGMAPS_PATH}?watch=1&resourceVersion={last}")).await?;
    let newest = write(session, 0).await?;
    until(&mut events, &newest).await
}

/// Updates the object `count` times and returns its last resource version.
async fn updates(session: &mut Session, count: usize) -> Result<String> {
    let mut last = String::new();
    for turn in 1..=count {
        last = write(session, turn).await?;
    }
    Ok(last)
}

async fn follow(mut events: Events) -> Result<()> {
    loop {
        events.next().await?;
    }
}

/// Updates the object and returns its version.
async fn write(session: &mut Session, turn: usize) -> Result<String> {
    put(session, large_config_map("chatty", turn)).await
}

async fn put(session: &mut Session, object: Bytes) -> Result<String> {
    let response =
        session.request(Method::PUT, &format!("{CONFIGMAPS_PATH}/chatty"), "application/json", object).await?;
    ensure!(response.status == 200, "{} {:.200}", response.status, response.json());
    version(&response.json())
}

fn large_config_map(name: &str, turn: usize) -> Bytes {
    let data = json!({"turn": turn.to_string(), "text": "x".repeat(SIZE)});
    json!({"metadata": {"name": name}, "data": data}).to_string().into()
}

fn version(object: &Value) -> Result<String> {
    Ok(object["metadata"]["resourceVersion"]
        .as_str()
        .with_context(|| format!("no version in {object:.200}"))?
        .to_owned())
}

fn memory(stack: &Stack) -> u64 {
    stack.memory().iter().find(|(name, _)| *name == "kube-apiserver").map_or(0, |(_, mib)| *mib)
}
