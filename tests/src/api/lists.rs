//! Edge cases of lists and watches: expired continue tokens, objects entering and leaving a selector, WebSocket watches
//! and compressed responses.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::Method;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::session::{Reply, Server, Session};
use crate::support::stack::Stack;

/// Makes continue tokens expire quickly.
pub const ARGUMENTS: &[&str] = &["--etcd-compaction-interval=1s"];

const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const MERGE: &str = "application/merge-patch+json";
/// Timeout for a page's version to be compacted.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of concurrent writers.
const WRITERS: usize = 8;
const ROUNDS: usize = 100;
/// A size above the server's compression threshold.
const LARGE: usize = 200_000;

pub async fn run(mut stack: Stack) -> Result<()> {
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let mut session = server.open().await?;
    for name in ["a", "b", "c", "d"] {
        session.create(CONFIGMAPS, &map(name)).await?;
    }
    check_expired_token(&mut session).await.context("expired continue token")?;
    check_selector_watch(&server, &mut session).await.context("watch with a selector")?;
    check_websocket_watch(&server).await.context("a watch over a WebSocket")?;
    check_gzip(&mut session).await.context("compressed response")?;
    let writers = (0..WRITERS).map(|writer| read_your_writes(&server, writer));
    futures_util::future::try_join_all(writers).await.context("read-your-writes")?;
    drop(session);
    check_gzip_switched_off(&mut stack, &server).await.context("APIResponseCompression=false")
}

/// Lists are read-your-writes consistent under concurrent writes.
async fn read_your_writes(server: &Server, writer: usize) -> Result<()> {
    let mut session = server.open().await?;
    let list = format!("{CONFIGMAPS}?labelSelector=by%3D{writer}");
    for round in 0..ROUNDS {
        let name = format!("by-{writer}-{round}");
        session.create(CONFIGMAPS, &json!({"metadata": {"name": name, "labels": {"by": format!("{writer}")}}})).await?;
        let found = session.get(&list).await?.json();
        ensure!(names(&found) == [name.as_str()], "{name} was created, but the list has {:?}", names(&found));
        let gone =
            session.request(Method::DELETE, &format!("{CONFIGMAPS}/{name}"), "application/json", Bytes::new()).await?;
        ensure!(gone.status == 200, "removing {name}: {}", gone.json());
        let found = session.get(&list).await?.json();
        ensure!(names(&found).is_empty(), "{name} was deleted, but the list has {:?}", names(&found));
    }
    Ok(())
}

fn map(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"of": "lists"}}})
}

/// An expired continue token gets an error with a new token that resumes at the current version.
async fn check_expired_token(session: &mut Session) -> Result<()> {
    let page = |token: &str| format!("{CONFIGMAPS}?labelSelector=of%3Dlists&limit=1&continue={token}");
    let first = session.get(&page("")).await?.json();
    let deadline = Instant::now() + COMPACTION_TIMEOUT;
    let late = loop {
        // Compaction needs newer revisions.
        label(session, "d", "turn", json!(format!("{}", deadline.duration_since(Instant::now()).as_nanos()))).await?;
        let next = session.get(&page(&token(&first)?)).await?;
        if next.status != 200 {
            break next;
        }
        ensure!(Instant::now() < deadline, "the continue token did not expire");
    };
    let status = late.json();
    ensure!(late.status == 410 && status["reason"] == "Expired", "{status}");
    let second = session.get(&page(&token(&status)?)).await?.json();
    ensure!(names(&second) == ["b"], "after \"a\" came {second}");
    let old = version(&first)?;
    let new = version(&second)?;
    ensure!(new > old, "version {new} after {old}");
    let third = session.get(&page(&token(&second)?)).await?.json();
    ensure!(names(&third) == ["c"] && version(&third)? == new, "the third page: {third}");
    Ok(())
}

/// Watchers see leaving a selector as DELETED and entering it as ADDED.
async fn check_selector_watch(server: &Server, session: &mut Session) -> Result<()> {
    let now = version(&session.get(CONFIGMAPS).await?.json())?;
    let path = format!("{CONFIGMAPS}?watch=1&labelSelector=colour%3Dred&resourceVersion={now}");
    let mut events = server.open().await?.watch(&path).await?;
    for (colour, want) in [("red", "ADDED"), ("blue", "DELETED"), ("red", "ADDED"), ("red", "MODIFIED")] {
        let changed = label(session, "a", "colour", json!(colour)).await?;
        let changed = if want == "MODIFIED" { label(session, "a", "more", json!("yes")).await? } else { changed };
        let event = events.next().await?;
        ensure!(event["type"] == want, "{event} instead of {want}");
        let [seen, written] = [&event["object"], &changed].map(|object| &object["metadata"]["resourceVersion"]);
        ensure!(seen == written, "{want} has version {seen}, expected {written}");
    }
    Ok(())
}

async fn check_websocket_watch(server: &Server) -> Result<()> {
    let headers = [
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    let path = format!("{CONFIGMAPS}?watch=1&fieldSelector=metadata.name%3Da");
    let response = server.open().await?.send(Method::GET, &path, &headers, Bytes::new()).await?;
    ensure!(response.status() == 101, "{}", response.status());
    // The example key and response from RFC 6455.
    ensure!(response.headers()["sec-websocket-accept"] == "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=", "{:?}", response.headers());
    let event: Value = serde_json::from_slice(&message(hyper::upgrade::on(response).await?).await?)?;
    ensure!(event["type"] == "ADDED" && event["object"]["metadata"]["name"] == "a", "{event}");
    Ok(())
}

/// Reads the first message, a single text frame with a 16-bit length.
async fn message(socket: Upgraded) -> Result<Vec<u8>> {
    let mut socket = TokioIo::new(socket);
    let head = [socket.read_u8().await?, socket.read_u8().await?];
    ensure!(head == [0x81, 126], "a frame that begins with {head:02x?}");
    let mut text = vec![0; usize::from(socket.read_u16().await?)];
    socket.read_exact(&mut text).await?;
    Ok(text)
}

async fn check_gzip(session: &mut Session) -> Result<()> {
    let large = json!({"metadata": {"name": "large"}, "data": {"k": "x".repeat(LARGE)}});
    session.create(CONFIGMAPS, &large).await?;
    let path = format!("{CONFIGMAPS}/large");
    let plain = session.get(&path).await?;
    let small = session.request_with(Method::GET, &path, &[("accept-encoding", "gzip")], Bytes::new()).await?;
    ensure!(small.headers["content-encoding"] == "gzip" && plain.headers.get("content-encoding").is_none());
    // A gzip stream ends with the uncompressed length.
    let length = small.body.last_chunk().map(|end| u32::from_le_bytes(*end));
    ensure!(
        length == u32::try_from(plain.body.len()).ok() && small.body.len() < LARGE / 10,
        "{length:?} of {}",
        plain.body.len()
    );
    Ok(())
}

async fn check_gzip_switched_off(stack: &mut Stack, server: &Server) -> Result<()> {
    tokio::task::block_in_place(|| stack.stop_api())?;
    stack.api_arguments().push("--feature-gates=APIResponseCompression=false".to_owned());
    stack.run_api().await?;
    let mut session = server.open().await?;
    for path in [CONFIGMAPS.to_owned(), format!("{CONFIGMAPS}/large")] {
        let reply = session.request_with(Method::GET, &path, &[("accept-encoding", "gzip")], Bytes::new()).await?;
        ensure!(reply.body.len() > LARGE && !reply.headers.contains_key("content-encoding"), "{path} is compressed");
    }
    Ok(())
}

async fn label(session: &mut Session, name: &str, key: &str, value: Value) -> Result<Value> {
    let patch = json!({"metadata": {"labels": {key: value}}});
    let response: Reply =
        session.request(Method::PATCH, &format!("{CONFIGMAPS}/{name}"), MERGE, patch.to_string().into()).await?;
    ensure!(response.status == 200, "a label of {name}: {} {}", response.status, response.json());
    Ok(response.json())
}

fn token(list: &Value) -> Result<String> {
    let token = list["metadata"]["continue"].as_str().filter(|token| !token.is_empty());
    Ok(token.with_context(|| format!("no token in {list}"))?.to_owned())
}

fn version(list: &Value) -> Result<u64> {
    Ok(list["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?)
}

fn names(list: &Value) -> Vec<&str> {
    list["items"].as_array().into_iter().flatten().filter_map(|item| item["metadata"]["name"].as_str()).collect()
}
