//! Measures what custom resources, policies and webhooks cost, and compares that with upstream and with the targets.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use http::Method;
use serde_json::{Value, json};

use super::corpus::servers::Servers;
use super::corpus::{self, Version};
use super::steps::CRDS;
use super::templates;
use super::webhook::Webhook;
use crate::api::session::{Server, Session};
use crate::bench::stack::{Stack, Store, resident_mib};
use crate::random::Random;

const CONNECTIONS: usize = 16;
/// The length of the lists that are measured.
const LISTED: usize = 1000;
/// Upstream delays every create until a definition is five seconds old.
const SETTLING: std::time::Duration = std::time::Duration::from_secs(6);
const GROUP: &str = "example.com";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";

#[derive(clap::Args)]
pub struct Options {
    /// Directory with upstream's kube-apiserver to compare with; it runs on etcd.
    #[arg(long)]
    peer: PathBuf,
    /// Number of requests per measurement.
    #[arg(long, default_value_t = 10_000)]
    requests: usize,
    /// Number of instances for the memory figure, spread over the definitions in the directory `CORPUS`.
    #[arg(long, default_value_t = 1000)]
    instances: usize,
}

/// The results for one server.
struct Figures {
    /// Creates, gets and lists per second.
    custom: [f64; 3],
    built_in: [f64; 3],
    memory_mib: f64,
    first_instance_ms: f64,
    policy_us: f64,
    webhook_us: f64,
}

pub fn run(options: &Options) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let ours = runtime.block_on(measure(&Stack::corten()?, options))?;
    let theirs = runtime.block_on(measure(&options.peer, options))?;
    let row = |name: &str, ours: f64, other: f64, target: &str| {
        println!("{name:<40}{ours:>10.1}{other:>10.1}{:>8.2}   {target}", ours / other);
    };
    println!("{:<40}{:>10}{:>10}{:>8}   target", "", "ours", "upstream", "ratio");
    for (at, (verb, factor)) in [("creates", 4), ("gets", 6), ("lists", 10)].into_iter().enumerate() {
        row(&format!("{verb} per second"), ours.custom[at], theirs.custom[at], &format!("at least {factor}"));
        row("  beside our own ConfigMaps", ours.custom[at], ours.built_in[at], "at least 0.9");
    }
    row("memory with the corpus, MiB", ours.memory_mib, theirs.memory_mib, "at most 0.1");
    row("definition to first instance, ms", ours.first_instance_ms, theirs.first_instance_ms, "at most 0.2");
    row("latency of a policy, µs", ours.policy_us, theirs.policy_us, "ours at most 20");
    row("latency of a webhook, with its own, µs", ours.webhook_us, theirs.webhook_us, "ours at most 500");
    Ok(())
}

async fn measure(programs: &Path, options: &Options) -> Result<Figures> {
    let memory_mib = memory(programs, options.instances).await?;
    let stack = Stack::start_api_on(Store::of(programs), programs, &[], &[]).await?;
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let first_instance_ms = first_instance(&server).await?;
    tokio::time::sleep(SETTLING).await;
    let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"value": "x".repeat(200)}});
    let built_in = rates(&server, "/api/v1/namespaces/default/configmaps", &config_map, options.requests).await?;
    let custom = rates(&server, WIDGETS, &widget(GROUP), options.requests).await?;
    let plain = latency(&server, options.requests).await?;
    let webhook = Webhook::start().await?;
    let hook = templates::configuration("hook", json!({}), GROUP, &webhook.url(), &webhook.ca);
    let webhook_us = latency_with(&server, &[("validatingwebhookconfigurations", hook)], options.requests).await?;
    let policy_us = latency_with(&server, &policy(), options.requests).await?;
    let (policy_us, webhook_us) = (policy_us - plain, webhook_us - plain);
    Ok(Figures { custom, built_in, memory_mib, first_instance_ms, policy_us, webhook_us })
}

fn widget(group: &str) -> Value {
    json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "spec": {"value": "x".repeat(200)}})
}

fn policy() -> [(&'static str, Value); 2] {
    let rule = json!({"operations": ["*"], "apiGroups": [GROUP], "apiVersions": ["*"], "resources": ["widgets"]});
    let validation = json!({"expression": "size(object.spec.value) < 300"});
    let policy = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]});
    let binding = json!({"policyName": "size", "validationActions": ["Deny"]});
    [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
        .map(|(resource, spec)| (resource, json!({"metadata": {"name": "size"}, "spec": spec})))
}

fn named(object: &Value, number: usize) -> Value {
    templates::overlay(object.clone(), &json!({"metadata": {"name": format!("o{number}")}}))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the resident memory of an API server that holds the corpus and its instances.
async fn memory(programs: &Path, instances: usize) -> Result<f64> {
    let stack = Stack::start_api_on(Store::of(programs), programs, &[], &[]).await?;
    let (mut server, definitions) = (Servers::of(&[&stack])?, corpus::definitions()?);
    for definition in &definitions {
        server.install(definition).await?;
    }
    tokio::time::sleep(SETTLING).await;
    for (first, definition) in definitions.iter().enumerate() {
        let Some(version) = Version::served(definition).pop() else { continue };
        let instance = version.valid_instance(&mut server, &mut Random(25)).await?;
        for number in (first..instances).step_by(definitions.len()) {
            server.expect(Method::POST, &version.collection(), "application/json", &named(&instance, number)).await?;
        }
    }
    Ok(resident_mib(stack.pid("kube-apiserver")?) as f64)
}

/// Defines widgets in several groups, and returns the median time until the first of them is accepted.
async fn first_instance(server: &Server) -> Result<f64> {
    let (mut session, mut times) = (server.open().await?, Vec::new());
    for group in ["a.example.com", "b.example.com", GROUP] {
        let definition = templates::definition(group, json!({"spec": {"properties": {"value": "string"}}}));
        let (path, body) = (WIDGETS.replace(GROUP, group) + "?dryRun=All", named(&widget(group), 0));
        let start = Instant::now();
        session.create(CRDS, &definition).await?;
        while let Err(error) = session.create(&path, &body).await {
            ensure!(start.elapsed().as_secs() < 60, error);
        }
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(times))
}

/// Returns the rates of creates, gets and lists in a collection.
async fn rates(server: &Server, path: &str, object: &Value, requests: usize) -> Result<[f64; 3]> {
    let listed = LISTED.min(requests);
    rate(server, path, listed, |number| Some(named(object, number))).await?;
    let lists = rate(server, &format!("{path}?resourceVersion=0"), requests.div_ceil(20), |_| None).await?;
    let creates = rate(server, path, requests, |number| Some(named(object, listed + number))).await?;
    Ok([creates, rate(server, &format!("{path}/o0"), requests, |_| None).await?, lists])
}

/// Sends requests over several connections: a POST where there is a body, else a GET.
async fn rate(server: &Server, path: &str, requests: usize, body: impl Fn(usize) -> Option<Value>) -> Result<f64> {
    let sessions = try_join_all((0..CONNECTIONS).map(|_| server.open())).await?;
    let share = async |(first, mut session): (usize, Session)| {
        for number in (first..requests).step_by(CONNECTIONS) {
            let reply = match body(number) {
                Some(body) => session.request(Method::POST, path, "application/json", body.to_string().into()).await?,
                None => session.get(path).await?,
            };
            ensure!(reply.status < 300, "{path}: {}", String::from_utf8_lossy(&reply.body));
        }
        Ok(())
    };
    let start = Instant::now();
    try_join_all(sessions.into_iter().enumerate().map(share)).await?;
    Ok(requests as f64 / start.elapsed().as_secs_f64())
}

/// Returns the median microseconds of a create. It is a dry run, since the store's latency would drown the result.
async fn latency(server: &Server, requests: usize) -> Result<f64> {
    let (mut session, mut times) = (server.open().await?, Vec::new());
    let (path, body) = (format!("{WIDGETS}?dryRun=All"), named(&widget(GROUP), usize::MAX));
    for _ in 0..requests {
        let start = Instant::now();
        session.create(&path, &body).await?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(median(times))
}

/// Measures the [`latency`] while these admission objects exist.
async fn latency_with(server: &Server, objects: &[(&str, Value)], requests: usize) -> Result<f64> {
    for (resource, object) in objects {
        server.open().await?.create(&format!("{ADMISSION}/{resource}"), object).await?;
    }
    tokio::time::sleep(SETTLING).await;
    let latency = latency(server, requests).await?;
    for (resource, _) in objects {
        let path = format!("{ADMISSION}/{resource}");
        server.open().await?.request(Method::DELETE, &path, "application/json", bytes::Bytes::new()).await?;
    }
    Ok(latency)
}
