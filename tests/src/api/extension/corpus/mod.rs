//! The check `corpus` installs definitions on our server and on upstream's and compares every answer: to generated
//! instances, to damaged ones, and through the life of an object.
//!
//! `--crds DIRECTORY` names a tree of YAML files to use instead of `definitions.yaml`, and `--seed` varies the
//! instances.

mod damage;
mod generate;
pub mod servers;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use apimachinery::tree::{items, str_at};
use futures_util::{StreamExt as _, stream};
use fuzzing::Random;
use http::Method;
use qemu::kubectl::with_deadline;
use serde_json::{Value, json};
use tokio::process::Command;

use super::steps::CRDS;
use super::templates::yaml;
use crate::context::TIMEOUT;
use crate::runner::options;
use crate::support::packages;
use crate::support::stack::{Stack, Store};
use servers::Servers;

const AT_ONCE: usize = 4;
/// Valid instances per version, and damaged variants of each.
const INSTANCES: usize = 2;
const VARIANTS: usize = 10;
/// Fresh starts in the search for a valid instance, and repairs of each.
const ATTEMPTS: usize = 300;
const REPAIRS: usize = 8;
const DIFFERENCES_SHOWN: usize = 3;
const JSON: &str = "application/json";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";

pub async fn run(stack: Stack) -> Result<()> {
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let twin = Stack::start_api_on(Store::Etcd, &upstream, &[], &[]).await?;
    let seed = options().seed.unwrap_or(25);
    let definitions = definitions(options().crds.as_deref())?;
    let mut runs = Vec::new();
    let mut failures = Vec::new();
    let mut requests = 0;
    for definition in &definitions {
        let mut servers = Servers::of(&[&stack, &twin])?;
        // Installing them all first hides upstream's delay for the first instances.
        match servers.install(definition).await {
            Ok(()) => runs.push(exercise(servers, definition, seed, &stack)),
            Err(error) => failures.push(format!("{}: {error:#}", name(definition))),
        }
    }
    let mut ended = stream::iter(runs).buffer_unordered(AT_ONCE);
    while let Some((name, servers)) = ended.next().await {
        requests += servers.requests;
        for difference in servers.differences.iter().take(DIFFERENCES_SHOWN) {
            println!("  {name}: {difference}");
        }
        if !servers.differences.is_empty() {
            failures.push(format!("{name}: {} differences", servers.differences.len()));
        }
    }
    println!("  {} definitions, {requests} requests compared", definitions.len());
    ensure!(failures.is_empty(), "{} failed:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}

/// Reads the definitions below `folder`, or our own.
pub fn definitions(folder: Option<&Path>) -> Result<Vec<Value>> {
    let own = || image::workspace_root().join("tests/src/api/extension/corpus");
    let mut found = Vec::new();
    read(&folder.map_or_else(own, PathBuf::from), &mut found)?;
    found.retain(|document| document["kind"] == "CustomResourceDefinition");
    found.sort_by(|a, b| name(a).cmp(name(b)));
    ensure!(!found.is_empty(), "the corpus has no definitions");
    Ok(found)
}

fn read(path: &Path, documents: &mut Vec<Value>) -> Result<()> {
    if path.is_dir() {
        return std::fs::read_dir(path)?.try_for_each(|entry| read(&entry?.path(), documents));
    }
    if path.extension().is_some_and(|extension| extension == "yaml") {
        for text in std::fs::read_to_string(path).with_context(|| path.display().to_string())?.split("\n---\n") {
            documents.push(yaml(text)?);
        }
    }
    Ok(())
}

fn name(object: &Value) -> &str {
    str_at(object, &["metadata", "name"])
}

/// One served version of a definition.
pub struct Version<'a> {
    definition: &'a Value,
    version: &'a Value,
}

impl<'a> Version<'a> {
    pub fn served(definition: &'a Value) -> Vec<Self> {
        let served = items(definition, &["spec", "versions"]).iter().filter(|version| version["served"] == true);
        served.map(|version| Self { definition, version }).collect()
    }

    fn api_version(&self) -> String {
        format!("{}/{}", str_at(self.definition, &["spec", "group"]), str_at(self.version, &["name"]))
    }

    fn plural(&self) -> &str {
        str_at(self.definition, &["spec", "names", "plural"])
    }

    pub fn collection(&self) -> String {
        let scope = if self.definition["spec"]["scope"] == "Namespaced" { "/namespaces/default" } else { "" };
        format!("/apis/{}{scope}/{}", self.api_version(), self.plural())
    }

    fn instance(&self, breadth: usize, random: &mut Random) -> Value {
        let mut object = generate::object(&self.version["schema"]["openAPIV3Schema"], breadth, random);
        object["apiVersion"] = self.api_version().into();
        object["kind"] = self.definition["spec"]["names"]["kind"].clone();
        object["metadata"] = json!({"name": "sample"});
        object
    }

    /// Generates instances, ever smaller, and removes the fields that the server objects to, until one is accepted.
    pub async fn valid_instance(&self, servers: &mut Servers, random: &mut Random) -> Result<Value> {
        let path = format!("{}?dryRun=All", self.collection());
        let mut refusal = Value::Null;
        for attempt in 0..ATTEMPTS {
            let mut object = self.instance(4 - attempt % 5, random);
            for _ in 0..REPAIRS {
                let reply = servers.send("generated", Method::POST, &path, JSON, &object).await?;
                if reply.status == 201 {
                    return Ok(object);
                }
                refusal = reply.json();
                if !damage::remove_refused(&mut object, &refusal) {
                    break;
                }
            }
        }
        bail!("no valid instance; the last answer was {}", refusal["message"])
    }
}

async fn exercise<'a>(mut servers: Servers, definition: &'a Value, seed: u64, stack: &Stack) -> (&'a str, Servers) {
    let outcome = async {
        let mut random = Random(seed);
        for version in Version::served(definition) {
            for _ in 0..INSTANCES {
                let instance = version.valid_instance(&mut servers, &mut random).await?;
                live(&mut servers, &version, &instance, &mut random).await?;
            }
            explain(stack, &version).await?;
        }
        servers.expect(Method::DELETE, &format!("{CRDS}/{}", name(definition)), JSON, &Value::Null).await
    };
    if let Err(error) = outcome.await {
        servers.differences.insert(0, format!("{error:#}"));
    }
    (name(definition), servers)
}

/// Takes an instance from its creation to its deletion.
async fn live(servers: &mut Servers, version: &Version<'_>, instance: &Value, random: &mut Random) -> Result<()> {
    let collection = version.collection();
    let own = format!("{collection}/sample");
    let has_status = version.version["subresources"]["status"].is_object();
    servers.expect(Method::POST, &collection, JSON, instance).await?;
    for _ in 0..VARIANTS {
        let (what, mut variant) = damage::variant(instance, random);
        let part = if has_status && what.starts_with("/status") { "/status" } else { "" };
        let path = format!("{own}{part}?dryRun=All");
        servers.send(&what, Method::PATCH, &path, "application/json-patch+json", &replacement(&variant)).await?;
        variant["metadata"]["name"] = "variant".into();
        servers.send(&what, Method::POST, &format!("{collection}?dryRun=All"), JSON, &variant).await?;
    }
    if has_status {
        let patch = replacement(instance);
        servers.send("status", Method::PATCH, &format!("{own}/status"), "application/json-patch+json", &patch).await?;
    }
    servers.expect(Method::GET, &collection, TABLE, &Value::Null).await?;
    let label = json!({"metadata": {"labels": {"patched": "yes"}}});
    servers.expect(Method::PATCH, &own, "application/merge-patch+json", &label).await?;
    let apply = format!("{own}?fieldManager=corpus&force=true");
    // A status that was dropped at creation may be invalid.
    let applied = apimachinery::patch::merge(instance.clone(), &json!({"status": null}))?;
    servers.expect(Method::PATCH, &apply, "application/apply-patch+yaml", &applied).await?;
    for other in Version::served(version.definition) {
        servers.expect(Method::GET, &format!("{}/sample", other.collection()), JSON, &Value::Null).await?;
    }
    servers.expect(Method::DELETE, &own, JSON, &Value::Null).await
}

/// Builds the JSON patch that sets every top field but the metadata.
fn replacement(object: &Value) -> Value {
    let fields = object.as_object().into_iter().flatten().filter(|(key, _)| *key != "metadata");
    fields.map(|(key, value)| json!({"op": "add", "path": format!("/{key}"), "value": value})).collect()
}

async fn explain(stack: &Stack, version: &Version<'_>) -> Result<()> {
    let mut kubectl = Command::from(with_deadline(&std::process::Command::new("kubectl"), TIMEOUT));
    kubectl.args(["explain", version.plural(), "--recursive", "--api-version", &version.api_version()]);
    let output = kubectl.env("HOME", stack.path("")).env("KUBECONFIG", stack.path("admin.conf")).output().await?;
    let text = String::from_utf8_lossy(&output.stdout);
    let fields = version.version["schema"]["openAPIV3Schema"]["properties"].as_object().into_iter().flatten();
    let missing = fields.map(|(field, _)| field).find(|field| !text.contains(&format!("\n  {field}\t")));
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && missing.is_none(), "kubectl explain lacks {missing:?}: {errors}");
    Ok(())
}
