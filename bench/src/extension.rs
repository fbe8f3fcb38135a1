//! Measures the cost of the API server's extension mechanisms (custom resources, admission policies and webhooks), and
//! compares it with upstream's kube-apiserver and with Corten's targets. The *corpus* is the set of
//! CustomResourceDefinitions that is installed for the memory measurement.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use fuzzing::Random;
use http::Method;
use serde_json::{Value, json};
use tests::api::extension::corpus::servers::Servers;
use tests::api::extension::corpus::{self, Version};
use tests::api::extension::steps::CRDS;
use tests::api::extension::templates;
use tests::api::extension::webhook::Webhook;
use tests::api::session::{Server, Session};
use tests::support::stack::{Stack, Store, anonymous_mib, resident_mib};

const CONNECTIONS: usize = 16;
/// Number of rounds in which custom resources and ConfigMaps are measured alternately. The medians are reported.
const ROUNDS: usize = 5;
/// The length of the lists that are measured.
const LISTED: usize = 1000;
/// The wait after a configuration change. Upstream delays creates until their CustomResourceDefinition is 5 s old.
const SETTLING: std::time::Duration = std::time::Duration::from_secs(6);
const GROUP: &str = "example.com";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";

#[derive(clap::Args)]
pub struct Options {
    /// Directory with the upstream kube-apiserver to compare against. That server is run with etcd as its store.
    #[arg(long)]
    peer: PathBuf,
    /// Number of requests per measurement.
    #[arg(long, default_value_t = 5000)]
    requests: usize,
    /// Number of custom resources to create for the memory measurement, spread over the definitions in `--crds`.
    #[arg(long, default_value_t = 1000)]
    instances: usize,
    /// Directory with published CustomResourceDefinitions; by default a few of our own.
    #[arg(long)]
    crds: Option<PathBuf>,
}

/// The results for one server.
struct Figures {
    /// Creates, gets and lists per second, for custom resources.
    custom: [f64; 3],
    /// The same rates for ConfigMaps.
    built_in: [f64; 3],
    memory_mib: f64,
    anonymous_mib: f64,
    /// The time from creating a CustomResourceDefinition until the server accepts an object of its kind.
    first_instance_ms: f64,
    /// The latency that an admission policy adds to a request.
    policy_us: f64,
    /// The latency that an admission webhook adds to a request.
    webhook_us: f64,
}

pub fn run(options: &Options) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let ours = runtime.block_on(measure(&crate::program::corten()?, options))?;
    let theirs = runtime.block_on(measure(&options.peer, options))?;
    let row = |name: &str, ours: f64, other: f64, target: &str| {
        println!("{name:<40}{ours:>10.1}{other:>10.1}{:>8.2}   {target}", ours / other);
    };
    println!("{:<40}{:>10}{:>10}{:>8}   target", "", "ours", "upstream", "ratio");
    // The verbs are in the order of `Figures::custom`. Each factor is the target ratio to upstream's rate.
    for (at, (verb, factor)) in [("creates", 4), ("gets", 6), ("lists", 10)].into_iter().enumerate() {
        row(&format!("{verb} per second"), ours.custom[at], theirs.custom[at], &format!("at least {factor}"));
        row("  beside our own ConfigMaps", ours.custom[at], ours.built_in[at], "at least 0.9");
    }
    row("memory with the corpus, MiB", ours.memory_mib, theirs.memory_mib, "at most 0.1");
    row("  of which anonymous", ours.anonymous_mib, theirs.anonymous_mib, "");
    row("definition to first instance, ms", ours.first_instance_ms, theirs.first_instance_ms, "at most 0.2");
    row("latency of a policy, µs", ours.policy_us, theirs.policy_us, "ours at most 20");
    row("latency of a webhook, with its own, µs", ours.webhook_us, theirs.webhook_us, "ours at most 500");
    Ok(())
}

async fn measure(programs: &Path, options: &Options) -> Result<Figures> {
    let [memory_mib, anonymous_mib] = memory(programs, options.instances, options.crds.as_deref()).await?;
    let (_stack, server) = start(programs).await?;
    let first_instance_ms = first_instance(&server).await?;
    // The remaining measurements use the Widget definition that `first_instance` has left installed.
    let (policy_us, webhook_us) = admission_latencies(programs, &server, options.requests).await?;
    let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"value": "x".repeat(200)}});
    let mut built_in = Vec::new();
    let mut custom = Vec::new();
    for round in 0..ROUNDS {
        built_in.push(rates(&server, CONFIG_MAPS, &config_map, round, options.requests).await?);
        custom.push(rates(&server, WIDGETS, &widget(GROUP), round, options.requests).await?);
    }
    let medians = |rounds: Vec<[f64; 3]>| [0, 1, 2].map(|at| median(rounds.iter().map(|rates| rates[at]).collect()));
    let custom = medians(custom);
    let built_in = medians(built_in);
    Ok(Figures { custom, built_in, memory_mib, anonymous_mib, first_instance_ms, policy_us, webhook_us })
}

async fn start(programs: &Path) -> Result<(Stack, Server)> {
    let stack = Stack::start_api_on(Store::of(programs), programs, &[], &[]).await?;
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    Ok((stack, server))
}

fn widget(group: &str) -> Value {
    json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "spec": {"value": "x".repeat(200)}})
}

/// Returns a ValidatingAdmissionPolicy for Widgets and its binding, each with the name of its resource.
fn policy() -> [(&'static str, Value); 2] {
    let rule = json!({"operations": ["*"], "apiGroups": [GROUP], "apiVersions": ["*"], "resources": ["widgets"]});
    let validation = json!({"expression": "size(object.spec.value) < 300"});
    let policy = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]});
    let binding = json!({"policyName": "size", "validationActions": ["Deny"]});
    [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
        .map(|(resource, spec)| (resource, json!({"metadata": {"name": "size"}, "spec": spec})))
}

/// Returns a copy of `object` with the name `oNUMBER`.
fn named(object: &Value, number: usize) -> Value {
    templates::overlay(object.clone(), &json!({"metadata": {"name": format!("o{number}")}}))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the resident and the anonymous memory of an API server that holds the corpus and its instances.
async fn memory(programs: &Path, instances: usize, crds: Option<&Path>) -> Result<[f64; 2]> {
    let stack = Stack::start_api_on(Store::of(programs), programs, &[], &[]).await?;
    let mut server = Servers::of(&[&stack])?;
    let definitions = corpus::definitions(crds)?;
    for definition in &definitions {
        server.install(definition).await?;
    }
    tokio::time::sleep(SETTLING).await;
    for (first, definition) in definitions.iter().enumerate() {
        let Some(version) = Version::served(definition).pop() else { continue };
        // The seed is arbitrary but fixed, so that both servers get the same objects.
        let instance = version.valid_instance(&mut server, &mut Random(25)).await?;
        // The instances are distributed over the definitions round-robin.
        for number in (first..instances).step_by(definitions.len()) {
            server.expect(Method::POST, &version.collection(), "application/json", &named(&instance, number)).await?;
        }
    }
    let pid = stack.pid("kube-apiserver")?;
    Ok([resident_mib(pid) as f64, anonymous_mib(pid) as f64])
}

/// Creates a Widget CustomResourceDefinition in several API groups, and returns the median milliseconds from creating a
/// definition until the server accepts a Widget.
async fn first_instance(server: &Server) -> Result<f64> {
    let mut session = server.open().await?;
    let mut times = Vec::new();
    for group in ["a.example.com", "b.example.com", GROUP] {
        let definition = templates::definition(group, json!({"spec": {"properties": {"value": "string"}}}));
        let path = WIDGETS.replace(GROUP, group) + "?dryRun=All";
        let body = named(&widget(group), 0);
        let start = Instant::now();
        session.create(CRDS, &definition).await?;
        while let Err(error) = session.create(&path, &body).await {
            ensure!(start.elapsed().as_secs() < 60, error);
        }
        times.push(start.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(times))
}

/// Returns the rates of creates, gets and lists. Each round uses two new namespaces: one for the objects that are
/// listed, and one for those whose creation is measured.
async fn rates(server: &Server, path: &str, object: &Value, round: usize, requests: usize) -> Result<[f64; 3]> {
    let collection = async |purpose: &str| {
        let name = format!("{}-{purpose}-{round}", object["kind"].as_str().unwrap_or_default().to_lowercase());
        server.open().await?.create("/api/v1/namespaces", &json!({"metadata": {"name": name}})).await?;
        anyhow::Ok(path.replace("default", &name))
    };
    let listed = collection("listed").await?;
    let created = collection("created").await?;
    let bodies = |count: usize| (0..count).map(|number| Some(named(object, number).to_string().into())).collect();
    // This call only creates the objects to list, so its rate is discarded.
    rate(server, &listed, bodies(LISTED.min(requests))).await?;
    // Lists are expensive, so there are 100 times fewer lists than creates.
    let lists = rate(server, &format!("{listed}?resourceVersion=0"), vec![None; requests.div_ceil(100)]).await?;
    let creates = rate(server, &created, bodies(requests)).await?;
    let gets = rate(server, &format!("{created}/o0"), vec![None; requests]).await?;
    Ok([creates, gets, lists])
}

/// Sends one request per entry of `bodies` over several connections, and returns the requests per second. An entry with
/// a body is a POST, and `None` is a GET.
async fn rate(server: &Server, path: &str, bodies: Vec<Option<Bytes>>) -> Result<f64> {
    let sessions = try_join_all((0..CONNECTIONS).map(|_| server.open())).await?;
    // Each connection sends every `CONNECTIONS`-th request, starting at its own index.
    let share = async |(first, mut session): (usize, Session)| {
        for body in bodies.iter().skip(first).step_by(CONNECTIONS) {
            let reply = match body {
                Some(body) => session.request(Method::POST, path, "application/json", body.clone()).await?,
                None => session.get(path).await?,
            };
            ensure!(reply.status < 300, "{path}: {}", String::from_utf8_lossy(&reply.body));
        }
        Ok(())
    };
    let start = Instant::now();
    try_join_all(sessions.into_iter().enumerate().map(share)).await?;
    Ok(bodies.len() as f64 / start.elapsed().as_secs_f64())
}

/// Returns the microseconds that a policy and a webhook add to a request. The host's speed varies by more than a policy
/// costs, so each request is compared with the same request to a second server that has no policy and no webhook.
async fn admission_latencies(programs: &Path, server: &Server, requests: usize) -> Result<(f64, f64)> {
    let (_stack, control) = start(programs).await?;
    // This installs the Widget definition on the second server. The measured time is not needed.
    first_instance(&control).await?;
    let webhook = Webhook::start().await?;
    let hook = templates::configuration("hook", json!({}), GROUP, &webhook.url(), &webhook.ca);
    // The difference between the two servers without any admission objects is the baseline.
    let plain = delay_with([server, &control], &[], requests).await?;
    let policy = delay_with([server, &control], &policy(), requests).await?;
    let webhook = delay_with([server, &control], &[("validatingwebhookconfigurations", hook)], requests).await?;
    Ok((policy - plain, webhook - plain))
}

/// Installs the admission `objects` on `server`, and returns the median microseconds by which a create takes longer
/// there than on `control`. The creates are dry runs, because the latency of the store would hide the difference.
async fn delay_with([server, control]: [&Server; 2], objects: &[(&str, Value)], requests: usize) -> Result<f64> {
    let mut sessions = [server.open().await?, control.open().await?];
    for (resource, object) in objects {
        sessions[0].create(&format!("{ADMISSION}/{resource}"), object).await?;
    }
    tokio::time::sleep(SETTLING).await;
    let path = format!("{WIDGETS}?dryRun=All");
    // No existing object has this number in its name.
    let body = named(&widget(GROUP), usize::MAX);
    let mut delays = Vec::new();
    for _ in 0..requests {
        let mut times = [0.0; 2];
        for (session, time) in sessions.iter_mut().zip(&mut times) {
            let start = Instant::now();
            session.create(&path, &body).await?;
            *time = start.elapsed().as_secs_f64() * 1e6;
        }
        delays.push(times[0] - times[1]);
    }
    for (resource, _) in objects {
        let path = format!("{ADMISSION}/{resource}");
        sessions[0].request(Method::DELETE, &path, "application/json", Bytes::new()).await?;
    }
    Ok(median(delays))
}
