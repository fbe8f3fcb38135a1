//! One user's request flood must not starve another user of the same, heavily oversubscribed priority level.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::json;
use tokio::task::JoinSet;
use tokio_rustls::rustls;

use super::session::Session;
use crate::support::stack::Stack;

/// Flood requests in flight.
const CONNECTIONS: usize = 400;
/// Requests of the other user.
const PROBE_WRITES: usize = 100;
/// Maximum latency for the other user. Generous for slow machines; a starved request would wait forever.
const MAX_LATENCY: Duration = Duration::from_secs(5);
/// A kind outside the rates of the namespace, which both users share.
const PATH: &str = "/api/v1/namespaces/default/serviceaccounts";

pub async fn run(stack: Stack) -> Result<()> {
    let address = stack.api_address();
    let mut admin = Session::open(address, &stack.tls_of("root", &["system:masters"])?).await?;
    let subject = |name: &str| json!({"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": name});
    let binding = json!({"metadata": {"name": "edit"}, "subjects": [subject("flooder"), subject("polite")],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"}});
    admin.create("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", &binding).await?;
    let mut polite = Session::open(address, &stack.tls_of("polite", &[])?).await?;
    while polite.get(PATH).await?.status != 200 {
        // The authorizer has not seen the binding yet.
        tokio::task::yield_now().await;
    }
    let alone = measure_writes(&mut polite, "alone").await?;
    let counts = Arc::new(Counts::default());
    let flood = start_flood(address, stack.tls_of("flooder", &[])?, counts.clone()).await?;
    // The first rejection shows that the priority level is saturated.
    let started = Instant::now();
    while counts.refused.load(Ordering::Relaxed) == 0 {
        ensure!(started.elapsed() < Duration::from_secs(60), "no request of the flood was rejected");
        tokio::task::yield_now().await;
    }
    let beside = measure_writes(&mut polite, "beside").await?;
    let metrics = admin.get("/metrics").await.context("superusers are exempt")?;
    counts.stop.store(true, Ordering::Relaxed);
    flood.join_all().await.into_iter().collect::<Result<Vec<()>>>()?;
    let served = counts.served.load(Ordering::Relaxed);
    let refused = counts.refused.load(Ordering::Relaxed);
    println!(
        "  a write alone: {alone:.1?} at the 99th percentile; beside a flood ({served} served, {refused} refused): {beside:.1?}"
    );
    let text = String::from_utf8_lossy(&metrics.body).into_owned();
    let refusals = "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"global-default\",priority_level=\"global-default\",reason=\"queue-full\"}";
    ensure!(text.contains(refusals), "the metrics do not show {refusals}");
    let seconds = |name: &str| -> f64 {
        let sums = text.lines().filter(|line| line.starts_with(name) && line.contains("serviceaccounts"));
        sums.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    let (own, all) =
        (seconds("apiserver_request_sli_duration_seconds_sum"), seconds("apiserver_request_duration_seconds_sum"));
    ensure!(0.0 < own && own < all / 2.0, "the SLI should leave out the wait for a seat: {own} of {all} s");
    ensure!(counts.marked.load(Ordering::Relaxed), "a refusal lacks Retry-After or the uids of schema and level");
    ensure!(beside < MAX_LATENCY, "the other user's write took {beside:?}");
    Ok(())
}

#[derive(Default)]
struct Counts {
    stop: AtomicBool,
    served: AtomicU64,
    refused: AtomicU64,
    marked: AtomicBool,
}

/// Writes sequentially, expects no rejection, and returns the p99 latency.
async fn measure_writes(session: &mut Session, name: &str) -> Result<Duration> {
    let mut times = Vec::with_capacity(PROBE_WRITES);
    for i in 0..PROBE_WRITES {
        let started = Instant::now();
        session.create(PATH, &json!({"metadata": {"name": format!("{name}-{i}")}})).await?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    times.get(PROBE_WRITES * 99 / 100).copied().context("no times")
}

async fn start_flood(
    address: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    counts: Arc<Counts>,
) -> Result<JoinSet<Result<()>>> {
    let mut sessions = Vec::with_capacity(CONNECTIONS);
    for _ in 0..CONNECTIONS {
        sessions.push(Session::open(address, &tls).await?);
    }
    let mut flood = JoinSet::new();
    for mut session in sessions {
        let counts = counts.clone();
        flood.spawn(async move {
            let body = json!({"metadata": {"generateName": "flood-"}}).to_string();
            while !counts.stop.load(Ordering::Relaxed) {
                let response = session.request(Method::POST, PATH, "application/json", body.clone().into()).await?;
                match response.status {
                    201 => counts.served.fetch_add(1, Ordering::Relaxed),
                    429 => {
                        let names =
                            ["retry-after", "x-kubernetes-pf-flowschema-uid", "x-kubernetes-pf-prioritylevel-uid"];
                        counts.marked.store(names.iter().all(|n| response.headers.contains_key(*n)), Ordering::Relaxed);
                        counts.refused.fetch_add(1, Ordering::Relaxed)
                    }
                    other => {
                        anyhow::bail!("a flood request got status {other}: {}", String::from_utf8_lossy(&response.body))
                    }
                };
            }
            Ok(())
        });
    }
    Ok(flood)
}
