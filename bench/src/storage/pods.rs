//! Measures how much a new local volume delays the startup of a pod, and how much memory the `local-storage` service
//! needs with 100 mounted volumes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use client::Client;
use client::resource::{PERSISTENTVOLUMECLAIMS, PODS};
use controller::{Changes, Informer, InformerParams};
use serde_json::{Value, json};
use tests::context::Context;
use tests::report::line;
use tests::support::{postgres, volumes};
use tokio::runtime::Runtime;

use super::{IDLE, median, wait_for_pods};

/// The target for the extra startup time of a pod with a new claim, compared to a pod with an emptyDir.
const TARGET_DELAY_MILLISECONDS: f64 = 250.0;
const TARGET_ANONYMOUS_MB: f64 = 5.0;
const ROUNDS: usize = 15;
const PODS_WITH_VOLUMES: usize = 10;
const VOLUMES_PER_POD: usize = 10;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait before memory is measured, in which the service finishes its status updates.
const SETTLING_TIME: Duration = Duration::from_secs(10);
const DEFAULT_NAMESPACE: Option<&str> = Some("default");

pub fn measure_startup(runtime: &Runtime, context: &Context) -> Result<()> {
    let [plain, claimed] = runtime.block_on(start_in_turn(context))?.map(median);
    println!("a pod runs after {plain:.0} ms with an emptyDir, {claimed:.0} ms with a new claim; medians of {ROUNDS}");
    line("later with a new claim of 1 GiB, ms", claimed - plain, TARGET_DELAY_MILLISECONDS);
    Ok(())
}

/// Starts pods with an emptyDir and with a new claim alternately. Returns their startup times in ms, in that order.
async fn start_in_turn(context: &Context) -> Result<[Vec<f64>; 2]> {
    let client = Client::from_kubeconfig(&context.cluster.kubeconfig())?;
    let informer = Informer::start(client.clone(), PODS, InformerParams::default());
    tokio::time::timeout(START_TIMEOUT, informer.synced()).await.context("timed out listing pods")?;
    let mut changes = informer.subscribe();
    let mut with_empty_dir = Vec::new();
    let mut with_claim = Vec::new();
    // Each round starts two pods, and there is one extra round for the warm-up.
    for number in 0..2 * (ROUNDS + 1) {
        let name = format!("start-{number}");
        let has_claim = number % 2 == 1;
        let started = time_to_running(&client, &mut changes, &name, has_claim);
        let time =
            tokio::time::timeout(START_TIMEOUT, started).await.with_context(|| format!("{name} does not run"))??;
        // The first pod of each kind is a warm-up, because its start includes one-time initialization.
        if number >= 2 {
            let times = if has_claim { &mut with_claim } else { &mut with_empty_dir };
            times.push(time.as_secs_f64() * 1e3);
        }
    }
    Ok([with_empty_dir, with_claim])
}

async fn time_to_running(client: &Client, changes: &mut Changes, name: &str, has_claim: bool) -> Result<Duration> {
    // The pod only sleeps. By default it mounts the claim that has the pod's own name.
    let mut pod = postgres::pod(name, IDLE);
    let start = Instant::now();
    if has_claim {
        client.create(PERSISTENTVOLUMECLAIMS, DEFAULT_NAMESPACE, &volumes::claim(name, None, "1Gi")).await?;
    } else {
        pod["spec"]["volumes"] = json!([{"name": "data", "emptyDir": {}}]);
    }
    client.create(PODS, DEFAULT_NAMESPACE, &pod).await?;
    loop {
        let change = changes.recv().await.context("the watch ended")?;
        if change.object()["metadata"]["name"] == name && change.object()["status"]["phase"] == "Running" {
            return Ok(start.elapsed());
        }
    }
}

pub fn measure_memory(context: &Context) -> Result<()> {
    let before = anonymous_megabytes(context)?;
    let mut objects = Vec::new();
    for number in 0..PODS_WITH_VOLUMES {
        let claims: Vec<String> = (0..VOLUMES_PER_POD).map(|index| format!("memory-{number}-{index}")).collect();
        let mut pod = postgres::pod(&format!("memory-{number}"), IDLE);
        let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        pod["spec"]["volumes"] = claims.iter().map(volume).collect();
        let mount = |name| json!({"name": name, "mountPath": format!("/{name}")});
        pod["spec"]["containers"][0]["volumeMounts"] = claims.iter().map(mount).collect();
        objects.extend(claims.iter().map(|name| volumes::claim(name, None, "16Mi")));
        objects.push(pod);
    }
    volumes::create(context, &objects)?;
    wait_for_pods(context)?;
    std::thread::sleep(SETTLING_TIME);
    println!("local-storage on the worker has {before:.1} MB of anonymous memory without volumes");
    let what = format!("with {} mounted volumes, MB", PODS_WITH_VOLUMES * VOLUMES_PER_POD);
    line(&what, anonymous_megabytes(context)?, TARGET_ANONYMOUS_MB);
    Ok(())
}

fn anonymous_megabytes(context: &Context) -> Result<f64> {
    let worker = context.cluster.nodes.last().context("the cluster has no worker")?;
    let processes: Vec<Value> = serde_json::from_str(&context.cortenctl_on(worker, &["processes", "-o", "json"])?)?;
    let service = processes.iter().find(|process| process["name"] == "local-storage");
    Ok(service.and_then(|service| service["anonymousBytes"].as_f64()).context("local-storage does not run")? / 1e6)
}
