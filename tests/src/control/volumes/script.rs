//! Reads and plays `script.txt`, whose header describes its steps.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use apimachinery::meta;
use client::resource::{EVENTS, PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS};
use client::{Client, DeleteParams, ListParams, Patch, Resource};
use serde_json::{Value, json};

use crate::control::bad_input::within;

const SCRIPT: &str = include_str!("script.txt");
/// Timeout of a step, allowing for slow machines.
const TIMEOUT: Duration = Duration::from_secs(60);
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";

const KINDS: [(&str, Resource<'static>); 6] = [
    ("claim", PERSISTENTVOLUMECLAIMS),
    ("volume", PERSISTENTVOLUMES),
    ("pod", PODS),
    ("class", Resource::new("storage.k8s.io", "v1", "storageclasses", "StorageClass", false)),
    ("driver", Resource::new("storage.k8s.io", "v1", "csidrivers", "CSIDriver", false)),
    ("capacity", Resource::new("storage.k8s.io", "v1", "csistoragecapacities", "CSIStorageCapacity", true)),
];

/// A line with its number.
pub(super) type Step = (usize, &'static str);

pub(super) struct Case {
    pub(super) name: &'static str,
    templates: HashMap<&'static str, &'static str>,
    /// The steps that are played before the programs start.
    pub(super) setup: Vec<Step>,
    pub(super) steps: Vec<Step>,
}

pub(super) fn cases() -> Result<Vec<Case>> {
    let mut templates = HashMap::new();
    let mut cases = Vec::new();
    for (number, line) in (1..).zip(SCRIPT.lines()).filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        match word(line) {
            ("template", rest) => templates.extend([word(rest)]),
            ("==", name) => cases.push(Case { name, templates: templates.clone(), setup: vec![], steps: vec![] }),
            (verb, rest) => {
                let case = cases.last_mut().with_context(|| format!("script.txt:{number} is in no case"))?;
                let is_setup = verb == "create" && matches!(word(rest).0, "class" | "driver");
                if is_setup { &mut case.setup } else { &mut case.steps }.push((number, line));
            }
        }
    }
    Ok(cases)
}

/// Splits off the first word.
fn word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

fn resource(kind: &str) -> Result<Resource<'static>> {
    KINDS.iter().find(|(name, _)| *name == kind).map(|(_, resource)| *resource).with_context(|| format!("kind {kind}"))
}

/// Splits a text around its first `NAME(argument)`.
fn call<'a>(text: &'a str, name: &str) -> Option<[&'a str; 3]> {
    let (before, rest) = text.split_once(&format!("{name}("))?;
    let (argument, after) = rest.split_once(')')?;
    Some([before, argument, after])
}

fn merge(object: &mut Value, change: &Value) {
    match change.as_object().filter(|_| object.is_object()) {
        Some(fields) => fields.iter().for_each(|(name, value)| merge(&mut object[name], value)),
        None => *object = change.clone(),
    }
}

impl Case {
    pub(super) async fn play(&self, client: &Client, steps: &[Step]) -> Result<()> {
        for (number, line) in steps {
            let played = self.step(client, &line.replace('$', self.name)).await;
            played.with_context(|| format!("case {}, script.txt:{number}: {line}", self.name))?;
        }
        Ok(())
    }

    async fn step(&self, client: &Client, line: &str) -> Result<()> {
        let namespace = Some(self.name);
        let (verb, rest) = word(line);
        let (kind, rest) = word(rest);
        match verb {
            "provision" => return self.provision(client, kind, &self.json(client, rest).await?).await,
            "no-event" => return self.no_event(client, kind, rest).await,
            _ => {}
        }
        let (name, text) = word(rest);
        let (resource, body) = (resource(kind)?, self.json(client, text).await?);
        match verb {
            "create" => self.create(client, kind, name, &body).await,
            "patch" => Ok(client.patch(resource, namespace, name, None, &Patch::Merge(body)).await.map(drop)?),
            "delete" => Ok(client.delete(resource, namespace, name, &DeleteParams::default()).await.map(drop)?),
            "gone" => {
                let is_gone = async || match client.get(resource, namespace, name).await {
                    Err(error) if error.is_not_found() => Ok(()),
                    found => bail!("{}", found?),
                };
                within(TIMEOUT, "timed out", is_gone).await
            }
            "until" => self.until(client, resource, name, &body).await.map(drop),
            _ => bail!("unknown step"),
        }
    }

    /// Parses JSON after expanding the calls in it.
    async fn json(&self, client: &Client, text: &str) -> Result<Value> {
        let mut text = if text.is_empty() { "{}" } else { text }.to_owned();
        while let Some([before, number, after]) = call(&text, "AT") {
            text = format!("{before}{}{after}", json!({"kubernetes.io/hostname": format!("bench-node-{number}")}));
        }
        while let Some([before, number, after]) = call(&text, "ON") {
            let is =
                json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [format!("bench-node-{number}")]});
            text =
                format!("{before}{}{after}", json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [is]}]}}));
        }
        while let Some([before, claim, after]) = call(&text, "UID") {
            let claim = client.get(PERSISTENTVOLUMECLAIMS, Some(self.name), claim).await?;
            text = format!("{before}{}{after}", meta::uid(&claim));
        }
        Ok(serde_json::from_str(&text)?)
    }

    async fn create(&self, client: &Client, kind: &str, name: &str, change: &Value) -> Result<()> {
        let resource = resource(kind)?;
        let template = self.templates.get(kind).context("no template")?;
        let mut object: Value = serde_json::from_str(&template.replace('$', self.name))?;
        let head = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": {"name": name}});
        merge(&mut object, &head);
        merge(&mut object, change);
        client.create(resource, Some(self.name), &object).await?;
        Ok(())
    }

    async fn until(&self, client: &Client, resource: Resource<'_>, name: &str, expected: &Value) -> Result<Value> {
        within(TIMEOUT, "timed out", async || {
            let mut object = client.get(resource, Some(self.name), name).await?;
            meta::metadata_mut(&mut object).remove("managedFields");
            for (at, value) in expected.as_object().into_iter().flatten() {
                let found = object.pointer(at).unwrap_or(&Value::Null);
                let prefix = value.as_str().and_then(|text| text.strip_suffix('*'));
                let has_prefix = prefix.zip(found.as_str()).is_some_and(|(prefix, text)| text.starts_with(prefix));
                ensure!(found == value || has_prefix, "{at} is {found} in {object}");
            }
            Ok(object)
        })
        .await
    }

    async fn provision(&self, client: &Client, claim: &str, change: &Value) -> Result<()> {
        let driver = format!("{}.example.com", self.name);
        let turn = json!({format!("/metadata/annotations/{}", PROVISIONER.replace('/', "~1")): driver});
        let found = self.until(client, PERSISTENTVOLUMECLAIMS, claim, &turn).await?;
        let held = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": self.name, "name": claim,
                          "uid": meta::uid(&found)});
        let mut volume = json!({"metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": driver}},
                                "spec": {"persistentVolumeReclaimPolicy": "Delete", "claimRef": held}});
        merge(&mut volume, change);
        self.create(client, "volume", &format!("{}-{claim}", self.name), &volume).await
    }

    async fn no_event(&self, client: &Client, reason: &str, text: &str) -> Result<()> {
        for event in client.list(EVENTS, Some(self.name), &ListParams::default()).await?.items {
            let message = event["message"].as_str().unwrap_or_default();
            ensure!(event["reason"] != reason || !message.contains(text), "{message}");
        }
        Ok(())
    }
}
