//! Our control plane and upstream's call one recording server in all the roles that somebody else's server can have:
//! metrics adapter, aggregated server, admission and conversion webhook, scheduler extender and OpenID provider. Both
//! must send the same. `known.txt` lists the differences with reasons.

mod autoscalers;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use apimachinery::tree::{items, str_at};
use apimachinery::{meta, yaml};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use client::Client;
use serde_json::{Value, json};

use super::bad_input::within;
use crate::api::{Webhook, shell};
use crate::support::stack::{Component, Stack, Store};
use crate::support::wire::{self, Fields};
use crate::support::{hollow, packages};

/// Upstream repeats a failed discovery after a minute.
const TIMEOUT: Duration = Duration::from_secs(150);
const NODES: usize = 2;
/// The APIServices that lead to the server, and their priorities.
const AGGREGATED: [(&str, u32); 5] = [
    ("v1beta1.metrics.k8s.io", 100),
    ("v1beta1.external.metrics.k8s.io", 100),
    ("v1beta1.custom.metrics.k8s.io", 100),
    ("v1beta2.custom.metrics.k8s.io", 200),
    ("v1.wardle.example.com", 100),
];

pub async fn run() -> Result<()> {
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let (theirs, _) = record(&upstream).await.context("upstream's control plane")?;
    let (ours, scene) = record(&Stack::corten()?).await.context("our control plane")?;
    // Upstream's programs here are too old for this.
    autoscalers::to_zero_and_back(&scene).await?;
    wire::compare(&ours, &theirs, include_str!("known.txt"))
}

struct Scene {
    stack: Stack,
    client: Client,
    server: Webhook,
}

async fn record(programs: &Path) -> Result<(Fields, Scene)> {
    let mut scene = Scene::start(programs).await?;
    scene.register().await.context("aggregated servers")?;
    hollow::register(std::slice::from_ref(&scene.client), NODES).await?;
    let nodes = tokio::spawn(hollow::live(scene.stack.client()?, NODES, Duration::ZERO));
    let outcome = scene.play().await;
    nodes.abort();
    let logs = || [Component::ControllerManager, Component::Scheduler].map(|one| scene.stack.log_tail(one)).join("\n");
    let mut fields = outcome.with_context(logs)?;
    fields.extend(wire::fields(&scene.server.state.lock().await.calls)?);
    Ok((fields, scene))
}

impl Scene {
    async fn start(programs: &Path) -> Result<Scene> {
        let server = Webhook::start().await?;
        let ca = String::from_utf8(BASE64_STANDARD.decode(&server.ca)?)?;
        let issuer = json!({"url": server.url(), "audiences": ["corten"], "certificateAuthority": ca});
        let authentication = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [{"issuer": issuer, "claimMappings": {"username": {"claim": "sub", "prefix": ""}}}]});
        let (answers, _) =
            yaml::parse(fill(include_str!("answers.yaml"), &server).as_bytes()).map_err(anyhow::Error::msg)?;
        for (path, body) in answers.as_object().into_iter().flatten() {
            server.script(path, json!({"body": body})).await?;
        }
        let flags = ["--authorization-mode=RBAC", "--authentication-config={folder}/authentication.json"];
        let files = [
            ("authentication.json", &*authentication.to_string()),
            ("objects.yaml", &fill(include_str!("objects.yaml"), &server)),
            ("scheduler.yaml", &fill(include_str!("scheduler.yaml"), &server)),
        ];
        let stack = Stack::start_api_on(Store::of(programs), programs, &flags.map(str::to_owned), &files).await?;
        Ok(Scene { client: stack.client()?, stack, server })
    }

    /// Creates the objects that name the server, and waits until its groups are in discovery.
    async fn register(&self) -> Result<()> {
        let api_services = AGGREGATED.map(|(name, priority)| {
            let (version, group) = name.split_once('.').unwrap_or_default();
            json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": name},
                "spec": {"group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": priority,
                    "caBundle": self.server.ca,
                    "service": {"namespace": "default", "name": "hook", "port": self.server.port}}})
        });
        let create = async || self.shell("$ kubectl apply --server-side --validate=false -f objects.yaml");
        within(TIMEOUT, "the namespace default", create).await?;
        self.create(&api_services)?;
        within(TIMEOUT, "discovery", async || {
            let discovery = self.client.discover("/apis").await?;
            for (name, _) in AGGREGATED {
                let is_current = |group: &Value| {
                    items(group, &["versions"]).iter().any(|version| {
                        format!("{}.{}", str_at(version, &["version"]), meta::name(group)) == name
                            && version["freshness"] == "Current"
                    })
                };
                ensure!(items(&discovery, &["items"]).iter().any(is_current), "{name} is missing or stale");
            }
            Ok(())
        })
        .await
    }

    /// Causes all calls. Returns what the autoscalers made of the answers.
    async fn play(&mut self) -> Result<Fields> {
        let controllers = "--controllers=horizontalpodautoscaling,statefulset,serviceaccount";
        let period = "--horizontal-pod-autoscaler-sync-period=1s";
        self.stack.start_component_with(Component::ControllerManager, &[controllers, period])?;
        let config = format!("--config={}", self.stack.path("scheduler.yaml").display());
        self.stack.start_component_with(Component::Scheduler, &[&config])?;
        let statuses = autoscalers::run(self).await.context("autoscalers")?;
        self.shell(include_str!("session.txt"))?;
        self.present_token().await?;
        for path in ["/mutate", "/validate", "/convert", "/extender/bind", "/openapi/v2", "/openapi/v3"] {
            within(TIMEOUT, path, async || self.expect_calls(path, 1).await).await?;
        }
        Ok(statuses)
    }

    /// Presents a token of the provider. Its signature is no matter, since the keys must be fetched to judge it.
    async fn present_token(&self) -> Result<()> {
        let claims = json!({"iss": self.server.url(), "aud": "corten", "sub": "jane", "exp": pki::now() + 3600});
        let parts = [json!({"alg": "RS256", "kid": "one"}), claims, json!("signature")];
        let stranger =
            self.client.with_token(&parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join("."))?;
        within(TIMEOUT, "the provider's keys", async || {
            ensure!(stranger.get_raw("/api").await.is_err(), "a forged token was accepted");
            self.expect_calls("/keys", 1).await
        })
        .await
    }

    async fn expect_calls(&self, path: &str, count: usize) -> Result<()> {
        let calls = self.server.state.lock().await.calls.iter().filter(|call| call["path"] == path).count();
        ensure!(calls >= count, "{path} was called {calls} times");
        Ok(())
    }

    fn create(&self, objects: &[Value]) -> Result<()> {
        self.stack.write("list.json", &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())?;
        self.shell("$ kubectl create --validate=false -f list.json")
    }

    fn shell(&self, session: &str) -> Result<()> {
        shell::run(&self.stack, session, None)
    }
}

fn fill(text: &str, server: &Webhook) -> String {
    text.replace("$hook", &server.url()).replace("$ca", &server.ca)
}
