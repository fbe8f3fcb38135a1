//! Performs the steps of a case.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::expect::{Outcome, Variables};
use super::parse::{Case, Step, word};
use super::templates::{self, overlay, yaml};
use super::webhook::Webhook;
use crate::api::session::{Events, Server, Session};
use crate::support::stack::Stack;

pub const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// The deadline of `until` and of an event.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The deadline of any step; longer than that of a webhook.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(50);

type Headers<'a> = Vec<(&'a str, &'a str)>;

/// The state of one case.
pub struct Runner<'a> {
    stack: &'a Mutex<Stack>,
    server: Server,
    session: Option<Session>,
    webhook: Webhook,
    variables: Variables,
    watches: BTreeMap<String, (Session, Events)>,
    /// Paths to delete at the end; none if the case has a group of its own.
    created: Option<Vec<String>>,
    /// The calls that the current step has taken from the webhook server.
    calls: Vec<Value>,
}

impl<'a> Runner<'a> {
    pub async fn start(stack: &'a Mutex<Stack>, case: &Case, parallel: bool) -> Result<Self> {
        let webhook = Webhook::start().await?;
        let held = stack.lock().await;
        let server = Server { address: held.api_address(), tls: held.tls_of("root", &["system:masters"])? };
        let group = if parallel { format!("c{}.example.com", case.line) } else { "example.com".to_owned() };
        let mut variables = Variables::default();
        variables.set("widgets", format!("/apis/{group}/v1/namespaces/default/widgets"));
        variables.set("widgets2", format!("/apis/{group}/v2/namespaces/default/widgets"));
        variables.set("crd", format!("{CRDS}/widgets.{group}"));
        variables.set("crds", CRDS);
        variables.set("group", group);
        variables.set("hook", webhook.url());
        variables.set("port", webhook.port.to_string());
        variables.set("ca", &webhook.ca);
        variables.set("stranger", BASE64_STANDARD.encode(std::fs::read(held.path("front-ca.crt"))?));
        variables.set("folder", held.path("").display().to_string().trim_end_matches('/'));
        let created = (!parallel).then(Vec::new);
        Ok(Self { stack, server, session: None, webhook, variables, watches: BTreeMap::new(), created, calls: vec![] })
    }

    /// Describes each failure, starting with its line number.
    pub async fn run(mut self, case: &Case) -> Vec<String> {
        let mut failures = Vec::new();
        for step in &case.steps {
            if let Err(error) = self.step(step).await {
                let text: String = step.text.chars().take(100).collect();
                failures.push(format!("{}: {}: {text}\n  {error:#}", step.line, case.title));
                // The remaining steps would only repeat this failure.
                if matches!(word(&step.text).0, "until" | "watch") || step.expectations.is_empty() {
                    break;
                }
            }
        }
        if let Err(error) = self.clean_up().await {
            failures.push(format!("{}: {}: cleaning up: {error:#}", case.line, case.title));
        }
        failures
    }

    async fn step(&mut self, step: &Step) -> Result<()> {
        self.calls.clear();
        let text = self.variables.expand(&step.text);
        let (text, patience) = text.strip_prefix("until ").map_or((&*text, Duration::ZERO), |text| (text, TIMEOUT));
        let deadline = Instant::now() + patience;
        loop {
            let outcome = timeout(STEP_TIMEOUT, self.perform(text)).await?;
            match outcome.and_then(|outcome| outcome.check(&step.expectations, &mut self.variables)) {
                Err(_) if Instant::now() < deadline => sleep(RETRY).await,
                result => return result,
            }
        }
    }

    async fn perform(&mut self, text: &str) -> Result<Outcome> {
        let (verb, rest) = word(text);
        let (first, more) = word(rest);
        match verb {
            "GET" | "DELETE" | "POST" | "PUT" | "PATCH" | "APPLY" | "EDIT" => return self.request(verb, rest).await,
            "create" => {
                let path = self.variables.expand("$widgets");
                let body = object(more)?;
                let body = templates::widget(&path, overlay(json!({"metadata": {"name": first}}), &body));
                return self.send("POST", &path, vec![], body.to_string()).await;
            }
            "crd" => return self.define(object(rest)?).await,
            "validating" | "mutating" => return self.configure(verb, first, object(more)?).await,
            "policy" => return self.bind(first, object(more)?).await,
            "calls" => return Ok(self.calls(first).await),
            "event" => return self.event(first).await,
            "$" => return self.shell(rest).await,
            "hook" => self.webhook.script(first, object(more)?).await?,
            "watch" => self.watch(first, more).await?,
            "restart" => self.restart().await?,
            "pause" => sleep(apimachinery::duration::parse(first)?).await,
            _ => bail!("unknown step {verb}"),
        }
        Ok(Outcome::default())
    }

    async fn request(&mut self, verb: &str, text: &str) -> Result<Outcome> {
        let (path, mut headers, text) = target(text);
        let mut path = path.to_owned();
        if verb == "EDIT" {
            let current = self.send("GET", &path, headers.clone(), String::new()).await?.json;
            let edited = apimachinery::patch::merge(current, &object(text)?)?;
            return self.send("PUT", &path, headers, edited.to_string()).await;
        }
        let body = match text.strip_prefix("raw:") {
            Some(raw) => raw.to_owned(),
            None if text.is_empty() || serde_json::from_str::<Value>(text).is_ok() => text.to_owned(),
            None if matches!(verb, "PATCH" | "DELETE") => yaml(text)?.to_string(),
            None => templates::widget(&path, yaml(text)?).to_string(),
        };
        let (method, media) = match verb {
            "APPLY" => ("PATCH", "application/apply-patch+yaml"),
            "PATCH" if body.starts_with('[') => (verb, "application/json-patch+json"),
            "PATCH" => (verb, "application/merge-patch+json"),
            _ => (verb, "application/json"),
        };
        if verb == "APPLY" && !path.contains("fieldManager=") {
            path += if path.contains('?') { "&fieldManager=test" } else { "?fieldManager=test" };
        }
        add_default(&mut headers, "content-type", media);
        self.send(method, &path, headers, body).await
    }

    async fn send(&mut self, method: &str, path: &str, mut headers: Headers<'_>, body: String) -> Result<Outcome> {
        add_default(&mut headers, "content-type", "application/json");
        // A request that fails or times out drops its connection.
        let mut session = match self.session.take() {
            Some(session) if !session.is_closed() => session,
            _ => self.server.open().await?,
        };
        let outcome = Outcome::from(session.request_with(method.parse()?, path, &headers, body.into()).await?);
        self.session = Some(session);
        if let (Some(created), Some(name)) = (&mut self.created, outcome.json["metadata"]["name"].as_str())
            && (method, outcome.status) == ("POST", 201)
            && outcome.json["kind"] != "Namespace"
        {
            created.push(format!("{}/{name}", path.split('?').next().unwrap_or(path)));
        }
        Ok(outcome)
    }

    /// Repeats a GET until its answer is accepted.
    async fn wait_for(&mut self, path: &str, accept: fn(&Outcome) -> bool) -> Result<Outcome> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let outcome = self.send("GET", path, vec![], String::new()).await?;
            if accept(&outcome) {
                return Ok(outcome);
            }
            ensure!(Instant::now() < deadline, "{path} remains {} {}", outcome.status, outcome.json["status"]);
            sleep(RETRY).await;
        }
    }

    /// Yields the answer to the write, once the names are refused or the kind is established.
    async fn define(&mut self, short: Value) -> Result<Outcome> {
        let definition = templates::definition(&self.variables.expand("$group"), short);
        let path = format!("{CRDS}/{}", apimachinery::tree::str_at(&definition, &["metadata", "name"]));
        let mut outcome = self.send("POST", CRDS, vec![], definition.to_string()).await?;
        if outcome.status == 409 {
            let patch = json!([{"op": "replace", "path": "/spec", "value": definition["spec"]}]);
            let headers = vec![("content-type", "application/json-patch+json")];
            outcome = self.send("PATCH", &path, headers, patch.to_string()).await?;
        }
        if outcome.succeeded() {
            self.wait_for(&path, |crd| {
                let mut conditions = apimachinery::tree::items(&crd.json, &["status", "conditions"]).iter();
                conditions
                    .any(|c| c["type"] == "Established" && (c["status"] == "True" || c["reason"] == "NotAccepted"))
            })
            .await?;
            self.let_upstream_notice().await;
        }
        Ok(outcome)
    }

    async fn configure(&mut self, phase: &str, name: &str, short: Value) -> Result<Outcome> {
        let group = self.variables.expand("$group");
        let configuration = templates::configuration(name, short, &group, &self.webhook.url(), &self.webhook.ca);
        let path = format!("/apis/admissionregistration.k8s.io/v1/{phase}webhookconfigurations");
        let outcome = self.send("POST", &path, vec![], configuration.to_string()).await?;
        self.let_upstream_notice().await;
        Ok(outcome)
    }

    /// Yields the answer to the first write that fails, or else to that of the binding.
    async fn bind(&mut self, name: &str, short: Value) -> Result<Outcome> {
        let upstream = self.stack.lock().await.components.is_dir();
        let [(policies, policy), (bindings, binding)] = templates::policy(name, short, upstream);
        let mut outcome = self.send("POST", &policies, vec![], policy.to_string()).await?;
        if outcome.succeeded() {
            outcome = self.send("POST", &bindings, vec![], binding.to_string()).await?;
            // Upstream compiles policies once a second.
            for _ in 0..3 {
                self.let_upstream_notice().await;
            }
        }
        Ok(outcome)
    }

    /// Gives upstream's informers time to deliver a change. Ours must hold for the next request.
    async fn let_upstream_notice(&self) {
        if self.stack.lock().await.components.is_dir() {
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn calls(&mut self, path: &str) -> Outcome {
        let mut state = self.webhook.state.lock().await;
        self.calls.extend(state.calls.extract_if(.., |call| path.is_empty() || call["path"] == path));
        Outcome::new(0, Value::from(self.calls.clone()).to_string())
    }

    async fn watch(&mut self, name: &str, text: &str) -> Result<()> {
        let (path, headers, _) = target(text);
        let path = format!("{path}{}watch=1", if path.contains('?') { '&' } else { '?' });
        let mut session = self.server.open().await?;
        let response = session.send(http::Method::GET, &path, &headers, bytes::Bytes::new()).await?;
        ensure!(response.status() == 200, "{}", response.status());
        self.watches.insert(name.to_owned(), (session, Events::of(response.into_body())));
        Ok(())
    }

    async fn event(&mut self, name: &str) -> Result<Outcome> {
        let (_, events) = self.watches.get_mut(name).context("no such watch")?;
        let event = timeout(TIMEOUT, events.next()).await.context("no event")?;
        Ok(Outcome::new(0, event.map_or_else(|error| error.to_string(), |event| event.to_string())))
    }

    async fn shell(&self, command: &str) -> Result<Outcome> {
        let folder = self.stack.lock().await.path("");
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("{{ {command}\n}} 2>&1")).current_dir(&folder).kill_on_drop(true);
        // Each case has its own cache of discovery.
        shell.env("KUBECACHEDIR", folder.join(format!("cache-{}", self.webhook.port)));
        let output = shell.env("HOME", &folder).env("KUBECONFIG", folder.join("admin.conf")).output().await?;
        let code = output.status.code().context("killed")?.try_into()?;
        Ok(Outcome::new(code, String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    async fn restart(&mut self) -> Result<()> {
        self.watches.clear();
        self.session = None;
        let mut stack = self.stack.lock().await;
        tokio::task::block_in_place(|| stack.stop_api())?;
        stack.run_api().await
    }

    /// Deletes webhooks and policies first, since they may forbid the other deletions.
    async fn clean_up(&mut self) -> Result<()> {
        let created = self.created.take().unwrap_or_default().into_iter().rev();
        let (guards, others): (Vec<_>, Vec<_>) = created.partition(|path| path.contains("/admissionregistration."));
        for paths in [guards, others] {
            for path in &paths {
                self.send("DELETE", path, vec![], String::new()).await?;
                if path.starts_with(CRDS) {
                    self.wait_for(path, |crd| crd.status == 404).await?;
                }
            }
            if !paths.is_empty() {
                self.let_upstream_notice().await;
            }
        }
        Ok(())
    }
}

/// Parses a body that may be omitted.
fn object(text: &str) -> Result<Value> {
    if text.is_empty() { Ok(json!({})) } else { yaml(text) }
}

/// Splits `PATH [@HEADER=VALUE]… [BODY]`.
fn target(text: &str) -> (&str, Headers<'_>, &str) {
    let (path, mut rest) = word(text);
    let mut headers = Vec::new();
    while let Some(header) = word(rest).0.strip_prefix('@').and_then(|header| header.split_once('=')) {
        headers.push(header);
        rest = word(rest).1;
    }
    (path, headers, rest)
}

fn add_default<'a>(headers: &mut Headers<'a>, name: &'a str, value: &'a str) {
    if headers.iter().all(|(own, _)| *own != name) {
        headers.push((name, value));
    }
}
