//! Differential test against upstream's API server. Creates and updates on both servers the golden objects, with each
//! field of upstream's fixtures added, removed or made invalid, and realistic [manifests]. Both must reject a request
//! or produce the same object, and [refused] requests must get the same message. `known.txt` lists the differences with
//! reasons. Manifest variants are sampled unless `--thorough` is set.

mod cases;
mod manifests;
mod metrics;
mod refused;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::{Value, json};

use super::golden;
use super::session::{Server, Session};
use crate::runner::options;
use crate::support::packages;
use crate::support::stack::{Stack, Store};
use cases::Case;

/// Feature gates that are on in Corten, or whose fields it keeps, but that are off in the release compared with.
const GATES: &str = "--feature-gates=ContainerRestartRules=true,DRAConsumableCapacity=true,DRADeviceBindingConditions=true,DRADeviceTaints=true,\
    DRAPartitionableDevices=true,DeploymentReplicaSetTerminatingReplicas=true,EnvFiles=true,HPAConfigurableTolerance=true,HostnameOverride=true,\
    HPAScaleToZero=true,RelaxedServiceNameValidation=true,StrictIPCIDRValidation=true,\
    ImageVolume=true,MaxUnavailableStatefulSet=true,MutableCSINodeAllocatableCount=true,ResourceHealthStatus=true";

/// Subresources that take the whole object.
const SUBRESOURCES: [&str; 4] = ["status", "approval", "resize", "ephemeralcontainers"];

pub async fn run(stack: Stack) -> Result<()> {
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let arguments = [GATES.to_owned(), "--allow-privileged=true".to_owned(), "--authorization-mode=RBAC".to_owned()];
    let twin = Stack::start_api_on(Store::Etcd, &upstream, &arguments, &[]).await?;
    let fixtures = tokio::task::block_in_place(|| {
        image::package_folder("golang-k8s-api-dev", "usr/share/gocode/src/k8s.io/api/testdata/HEAD")
    })?;
    let mut both = ServerPair([open_session(&stack).await?, open_session(&twin).await?]);
    let mut found = Differences::default();
    fields(&mut both, &fixtures, &mut found).await?;
    refused::run(&mut both, &mut found).await?;
    manifests::without_each_field(&mut both, &mut found).await?;
    // Last, because objects such as a LimitRange would affect the other cases.
    manifests::quirky_manifests(&mut both, &mut found).await?;
    both.metrics().await?;
    found.verify()
}

/// Creates and updates the golden objects with mutated fields.
async fn fields(both: &mut ServerPair, fixtures: &Path, found: &mut Differences) -> Result<()> {
    // Each subresource decides which of these it lets a client write.
    let metadata = json!({"metadata": {
        "labels": {"added": "yes"}, "annotations": {"added": "yes"}, "finalizers": ["example.com/added"],
    }});
    for (at, object) in golden::persisted_objects()? {
        let resource = at.rsplit('/').next().unwrap_or_default();
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        let own = format!("{at}/{name}");
        let fixture = cases::fixture(fixtures, &both.create(&at, &object).await?)?;
        // Upstream's server writes a FlowSchema's status in the background.
        for subresource in SUBRESOURCES.into_iter().filter(|_| resource != "flowschemas") {
            let path = format!("{own}/{subresource}?dryRun=All");
            let outcome = both.send(Method::PATCH, &path, "application/merge-patch+json", &metadata).await?;
            found.note(format!("{resource} {subresource} metadata"), outcome);
        }
        for Case { path, object } in cases::all(&object, &fixture) {
            for (operation, method, at) in [("create", Method::POST, &at), ("replace", Method::PUT, &own)] {
                let mut object = object.clone();
                if method == Method::POST {
                    object["metadata"]["name"] = format!("{name}-too").into();
                }
                let outcome = both.send(method, &format!("{at}?dryRun=All"), "application/json", &object).await?;
                found.note(format!("{resource} {operation} {path}"), outcome);
            }
        }
    }
    Ok(())
}

/// Differing responses by resource, operation and field.
#[derive(Default)]
pub struct Differences {
    requests: usize,
    found: BTreeMap<String, String>,
}

impl Differences {
    fn note(&mut self, case: String, difference: Option<String>) {
        self.requests += 1;
        if let Some(difference) = difference {
            self.found.entry(case).or_insert(difference);
        }
    }

    /// Fails on an unknown difference, or if a known one has disappeared.
    fn verify(self) -> Result<()> {
        let known = known_differences()?;
        let reason = |case: &str| known.iter().copied().find(|beginning| case.starts_with(beginning));
        let used: BTreeSet<&str> = self.found.keys().filter_map(|case| reason(case)).collect();
        let new = self.found.iter().filter(|(case, _)| reason(case).is_none());
        let lines: Vec<String> = new.map(|(case, message)| format!("{case}: {message}")).collect();
        println!("  {} requests got the same response, except for {} known differences", self.requests, known.len());
        ensure!(lines.is_empty(), "{} differ:\n{}", lines.len(), lines.join("\n"));
        let gone: Vec<&&str> = known.iter().filter(|beginning| !used.contains(**beginning)).collect();
        // A sample does not hit every known difference.
        ensure!(gone.is_empty() || !options().thorough, "no longer different: {gone:?}");
        Ok(())
    }
}

/// Parses the prefixes of known differences: resource, operation and field path. A reason follows after two spaces.
fn known_differences() -> Result<Vec<&'static str>> {
    let lines = include_str!("known.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| line.split_once("  ").map(|(case, _)| case).with_context(|| format!("no reason: {line}")))
        .collect()
}

async fn open_session(stack: &Stack) -> Result<Session> {
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let mut session = server.open().await?;
    // Pods need the default service account, and no controller runs here.
    session.create("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await?;
    Ok(session)
}

/// Sessions with our server and upstream's.
struct ServerPair([Session; 2]);

impl ServerPair {
    /// Creates an object on both servers and returns our response.
    async fn create(&mut self, at: &str, object: &Value) -> Result<Value> {
        let [ours, theirs] = &mut self.0;
        theirs.create(at, object).await?;
        ours.create(at, object).await
    }

    /// Fails if a shared metric has a different shape.
    async fn metrics(&mut self) -> Result<()> {
        let [ours, theirs] = &mut self.0;
        let pages = [ours.get("/metrics").await?, theirs.get("/metrics").await?];
        let [ours, theirs] = pages.each_ref().map(|page| String::from_utf8_lossy(&page.body));
        let differ = metrics::differences(&ours, &theirs);
        ensure!(differ.is_empty(), "{}", differ.join("\n"));
        Ok(())
    }

    fn ours(&mut self) -> &mut Session {
        &mut self.0[0]
    }

    /// Sends a request to both servers and describes any difference in the responses.
    async fn send(&mut self, method: Method, path: &str, media: &str, object: &Value) -> Result<Option<String>> {
        let [ours, theirs] = &mut self.0;
        let body = object.to_string();
        let (ours, theirs) = tokio::try_join!(
            ours.request(method.clone(), path, media, body.clone().into()),
            theirs.request(method, path, media, body.into())
        )?;
        let a = ours.json();
        let b = theirs.json();
        Ok(match (ours.status < 400, theirs.status < 400) {
            (true, true) => difference(&comparable(a), &comparable(b), String::new())
                .map(|(path, ours, theirs)| format!("{path} is {ours}, upstream has {theirs}")),
            (false, false) => None,
            _ => Some(format!("{} {}, upstream: {} {}", ours.status, a["message"], theirs.status, b["message"])),
        })
    }
}

/// Removes values that differ between any two servers.
fn comparable(value: Value) -> Value {
    const SERVER_SPECIFIC: &[&str] = &[
        "uid",
        "clusterIP",
        "clusterIPs",
        "nodePort",
        "healthCheckNodePort",
        "authentication.kubernetes.io/credential-id",
        // This annotation lists several ranges in unspecified order.
        "kubernetes.io/limit-ranger",
    ];
    match value {
        Value::Object(mut map) => {
            // The other entries depend on the time and on controllers; the golden corpus covers them.
            if let Some(Value::Array(managers)) = map.remove("managedFields") {
                let applied = managers.into_iter().find(|entry| entry["manager"] == "twin");
                map.extend(applied.map(|mut entry| ("managedFields".to_owned(), entry["fieldsV1"].take())));
            }
            map.remove("resourceVersion");
            // We own this reference as a whole, as `known.txt` says.
            map.remove("f:claimRef");
            // The status is written by controllers that are built into upstream's server.
            if matches!(map.get("kind").and_then(Value::as_str), Some("APIService" | "CustomResourceDefinition")) {
                map.remove("status");
            }
            remove_newer_fields(&mut map);
            // Clients treat null like an absent field.
            map.retain(|_, value| !value.is_null());
            let own = |key: &String, value: Value| {
                if SERVER_SPECIFIC.contains(&key.as_str()) { json!("own") } else { comparable(value) }
            };
            Value::Object(map.into_iter().map(|(key, value)| (key.clone(), own(&key, value))).collect())
        }
        Value::Array(list) => list.into_iter().map(comparable).collect(),
        Value::String(text) if apimachinery::time::parse_rfc3339(&text).is_ok() => json!("time"),
        Value::String(text) if text.starts_with("kube-api-access-") => json!("kube-api-access"),
        Value::String(text) if text.len() == 36 && text.split('-').count() == 5 => json!("uid"),
        other => other,
    }
}

/// Removes the fields that are always set here, and that the release compared with lacks.
fn remove_newer_fields(object: &mut serde_json::Map<String, Value>) {
    let (parent, field) = match object.get("kind").and_then(Value::as_str) {
        Some("CSIDriver") => (object.get_mut("spec").and_then(Value::as_object_mut), "preventPodSchedulingIfMissing"),
        Some("CSINode") => (Some(object), "status"),
        Some("HorizontalPodAutoscaler") => (object.get_mut("metadata").and_then(Value::as_object_mut), "generation"),
        _ => return,
    };
    if let Some(parent) = parent {
        parent.remove(field);
    }
}

/// Finds the first path at which two values differ, and returns it with what each has there.
pub fn difference(ours: &Value, theirs: &Value, path: String) -> Option<(String, Value, Value)> {
    match (ours, theirs) {
        (Value::Object(a), Value::Object(b)) => {
            let keys: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
            let of =
                |map: &serde_json::Map<String, Value>, key| map.get(key).cloned().unwrap_or_else(|| json!("absent"));
            keys.into_iter().find_map(|key| difference(&of(a, key), &of(b, key), format!("{path}.{key}")))
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            a.iter().zip(b).enumerate().find_map(|(i, (a, b))| difference(a, b, format!("{path}[{i}]")))
        }
        _ if ours == theirs => None,
        _ => Some((path, ours.clone(), theirs.clone())),
    }
}
