//! Definitions with three API servers on one store.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use futures_util::future::try_join_all;
use http::Method;
use serde_json::json;

use super::steps::CRDS;
use super::templates;
use crate::api::session::{Server, Session};
use crate::support::stack::Stack;

const ROUNDS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(2);

pub async fn run(mut stack: Stack) -> Result<()> {
    let tls = stack.tls_of("root", &["system:masters"])?;
    let server = |address: SocketAddr| Server { address, tls: tls.clone() };
    let mut servers = vec![server(stack.api_address())];
    let mut first = servers[0].open().await?;
    first.create(CRDS, &templates::definition("early.example.com", json!({}))).await?;
    judged(&servers[0], "widgets.early.example.com").await?;
    for _ in 0..2 {
        let further = server(stack.add_api()?);
        starts_with_its_definitions(&further).await?;
        servers.push(further);
    }
    let mut sessions = try_join_all(servers.iter().map(Server::open)).await?;
    let mut times = Vec::new();
    for round in 0..ROUNDS {
        times.push(is_served_everywhere(&servers[round % servers.len()], &mut sessions).await?);
        one_gets_the_name(&servers, &mut sessions, &format!("rivals{round}.example.com")).await?;
    }
    times.sort();
    println!("  established after {:?} in the median, {:?} at most", times[ROUNDS / 2], times[ROUNDS - 1]);
    Ok(())
}

/// A starting server may ask for patience, but never denies that a kind exists.
async fn starts_with_its_definitions(server: &Server) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Ok(mut session) = server.open().await {
            let status = session.get("/apis/early.example.com/v1/widgets").await?.status;
            ensure!(matches!(status, 200 | 429 | 503), "a starting server answered {status}");
            if status == 200 && session.get("/readyz").await?.status == 200 {
                return Ok(());
            }
        }
        ensure!(Instant::now() < deadline, "a further server did not start");
        tokio::time::sleep(RETRY).await;
    }
}

/// Waits for the first event in which a definition has the condition Established, and returns its verdict.
async fn judged(server: &Server, name: &str) -> Result<bool> {
    let waiting = async {
        let mut session = server.open().await?;
        let mut events = session.watch(&format!("{CRDS}?watch=true&fieldSelector=metadata.name%3D{name}")).await?;
        loop {
            let event = events.next().await?;
            if let Some(condition) = meta::condition(&event["object"], "Established") {
                return Ok(condition["status"] == "True");
            }
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.with_context(|| format!("waiting for {name}"))?
}

/// Defines a kind, uses it on every server without delay and deletes it. The next round must not find its objects.
async fn is_served_everywhere(server: &Server, sessions: &mut [Session]) -> Result<Duration> {
    const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
    let mut own = server.open().await?;
    let path = format!("{CRDS}/widgets.example.com");
    let start = Instant::now();
    own.create(CRDS, &templates::definition("example.com", json!({}))).await?;
    ensure!(judged(server, "widgets.example.com").await?, "the definition was not established");
    let took = start.elapsed();
    for (index, session) in sessions.iter_mut().enumerate() {
        let widget =
            json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": format!("w{index}")}});
        session.create(WIDGETS, &widget).await?;
    }
    let deleted = own.request(Method::DELETE, &path, "application/json", "".into()).await?;
    ensure!(deleted.status == 200, "DELETE {path}: {}", deleted.json());
    let deadline = Instant::now() + TIMEOUT;
    for session in sessions {
        while session.get(WIDGETS).await?.status != 404 {
            ensure!(Instant::now() < deadline, "a deleted kind is still served");
            tokio::time::sleep(RETRY).await;
        }
    }
    Ok(took)
}

/// Asks for the same short name on all servers at once.
async fn one_gets_the_name(servers: &[Server], sessions: &mut [Session], group: &str) -> Result<()> {
    let rival = |kind: &str| {
        templates::definition(group, json!({"kind": kind, "definition": {"spec": {"names": {"shortNames": ["same"]}}}}))
    };
    let rivals = ["Ant", "Bee", "Cat"].map(rival);
    try_join_all(sessions.iter_mut().zip(&rivals).map(|(session, rival)| session.create(CRDS, rival))).await?;
    let verdicts =
        try_join_all(servers.iter().zip(&rivals).map(|(server, crd)| judged(server, meta::name(crd)))).await?;
    ensure!(verdicts.iter().filter(|established| **established).count() == 1, "established in {group}: {verdicts:?}");
    Ok(())
}
