//! The API server as a client of webhooks in Python: their certificates, and their manners in HTTP.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use super::{Chain, Deadline};
use crate::api::session::Session;
use crate::support::stack::Stack;

/// The manners of `servers.py`, each with "ok" or the reason for its refusal.
const MANNERS: [(&str, &str); 14] = [
    ("closed", "ok"),
    ("old", "ok"),
    ("short", "unexpected EOF"),
    ("chunked", "ok"),
    ("gzip", "ok"),
    ("interim", "ok"),
    ("odd-fields", "ok"),
    ("many-fields", "ok"),
    ("case-sensitive", "ok"),
    ("busy", "ok"),
    ("moved", "ok"),
    ("moved-away", "ok"),
    ("moved-to-stranger", "signed by unknown authority"),
    ("circle", "stopped after 10 redirects"),
];

/// Returns the cases with an unexpected outcome.
pub async fn judge(stack: &Stack, folder: &Path, chains: &[Chain], bundle: &str) -> Result<Vec<String>> {
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("servers.py")]).current_dir(folder).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.kill_on_drop(true).spawn().context("python3")?;
    let ports = BufReader::new(python.stdout.take().context("no output")?).lines().next_line().await?;
    let ports: Value = serde_json::from_str(&ports.context("servers.py has failed")?)?;

    let mut admin = Session::open(stack.api_address(), &stack.tls_of("root", &["system:masters"])?).await?;
    for Chain { name, .. } in chains {
        let webhook = json!({
            "name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "timeoutSeconds": 30,
            "clientConfig": {"url": format!("https://127.0.0.1:{}/", ports[name]), "caBundle": STANDARD.encode(bundle)},
            "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"]}],
            "objectSelector": {"matchLabels": {"server": name}},
        });
        let object = json!({"metadata": {"name": name}, "webhooks": [webhook]});
        admin.create("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", &object).await?;
    }
    let last = chains.last().context("no chains")?.name;
    let deadline = Deadline::new();
    while review(&mut admin, last, "short").await? == "ok" {
        deadline.pause("the webhooks").await?;
    }

    let certificates = chains.iter().map(|chain| (chain.name, "plain", chain.verdicts(stack.components.is_dir())[1]));
    let mut cases: Vec<_> = certificates.collect();
    cases.extend(MANNERS.map(|(manner, expected)| ("usual", manner, expected)));
    let mut wrong = Vec::new();
    for (server, manner, expected) in cases {
        let found = review(&mut admin, server, manner).await?;
        if found != expected && (expected == "ok" || !found.contains(expected)) {
            wrong.push(format!("server {server}, {manner}: expected {expected}, found {found}"));
        }
    }
    Ok(wrong)
}

/// Returns "ok" if the server has admitted an object, or else the error.
async fn review(admin: &mut Session, server: &str, manner: &str) -> Result<String> {
    let secret = json!({"metadata": {"name": manner, "labels": {"server": server}}}).to_string();
    let path = "/api/v1/namespaces/kube-system/secrets?dryRun=All";
    let reply = admin.request(Method::POST, path, "application/json", secret.into()).await?;
    Ok(if reply.status == 201 { "ok".to_owned() } else { reply.json()["message"].as_str().unwrap_or("?").to_owned() })
}
