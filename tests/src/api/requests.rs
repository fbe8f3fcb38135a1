//! Request handling: quotas under contention, field managers with different API versions, hand-written YAML, individual
//! health checks, auditing and anonymous access.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_rustls::rustls;

use super::session::{Reply, Session};
use crate::support::stack::Stack;

/// Allows anonymous access to /livez only.
pub const AUTHENTICATION: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
anonymous:
  enabled: true
  conditions: [{path: /livez}]
";
/// Logs quotas in full, and metadata of requests for Secrets and metrics.
pub const AUDIT: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: RequestResponse, verbs: [create], resources: [{resources: [resourcequotas]}]}
- {level: Metadata, resources: [{resources: [secrets]}]}
- {level: Metadata, nonResourceURLs: [/metrics]}
- {level: None}
";
/// Timeout for a changed file to take effect.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of objects that the quota allows.
const ALLOWED: usize = 40;
const CLIENTS: usize = 8;
const TRIES: usize = 15;
const DEFAULT: &str = "/api/v1/namespaces/default";
const HPAS_V2: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
const HPAS_V1: &str = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
const PROTOBUF: &str = "application/com.github.proto-openapi.spec.v3.v1.0+protobuf";

pub async fn run(stack: Stack) -> Result<()> {
    let tls = stack.tls_of("root", &["system:masters"])?;
    let mut session = Session::open(stack.api_address(), &tls).await?;
    quota(&stack, &tls, &mut session).await?;
    check_audit_log(&stack, &mut session).await?;
    field_managers(&mut session).await?;
    yaml(&mut session).await?;
    health(&mut session).await?;
    let document =
        session.request_with(Method::GET, "/openapi/v3/apis/apps/v1", &[("accept", PROTOBUF)], Bytes::new()).await?;
    ensure!(
        document.status == 200 && document.body.starts_with(b"\x0a\x053.0.0"),
        "OpenAPI 3.0 as protobuf: {}",
        document.status
    );
    let mut anonymous = Session::open(stack.api_address(), &stack.tls_anonymous()?).await?;
    for (path, status) in [("/livez", 200), ("/readyz", 401), ("/version", 401), ("/api", 401)] {
        let response = anonymous.get(path).await?;
        ensure!(response.status == status, "{path} without credentials: {}", response.status);
    }
    check_auth_reload(&stack).await
}

/// A changed authentication file is reloaded, and an invalid one is ignored.
async fn check_auth_reload(stack: &Stack) -> Result<()> {
    // The connection of an anonymous client does not last.
    let tls = &stack.tls_anonymous()?;
    let address = stack.api_address();
    let get = |path: &'static str| async move { Session::open(address, tls).await?.get(path).await };
    for (file, path) in [(AUTHENTICATION.replace("/livez", "/version"), "/version"), ("kind: Pod".into(), "/version")] {
        stack.write("authentication.yaml", &file)?;
        let deadline = Instant::now() + RELOAD_TIMEOUT;
        while get(path).await?.status != 200 {
            ensure!(Instant::now() < deadline, "the file was not reloaded");
        }
    }
    stack.write("authentication.yaml", AUTHENTICATION)?;
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    while get("/livez").await?.status != 200 {
        ensure!(Instant::now() < deadline, "the file was not reloaded after an invalid version");
    }
    ensure!(get("/version").await?.status == 401, "a path that was removed from the file");
    Ok(())
}

/// The audit log records exactly what its policy demands for the requests of [`quota`].
async fn check_audit_log(stack: &Stack, session: &mut Session) -> Result<()> {
    let mut anonymous = Session::open(stack.api_address(), &stack.tls_anonymous()?).await?;
    expect_status(&anonymous.get("/metrics").await?, 401, "anonymous metrics request")?;
    session.create(&format!("{DEFAULT}/secrets"), &json!({"metadata": {"name": "s"}, "data": {"k": "dg=="}})).await?;
    session.get("/livez").await?;
    let log = std::fs::read_to_string(stack.path("audit.log")).context("the audit log")?;
    let lines = log.lines().map(serde_json::from_str::<Value>).collect::<Result<Vec<_>, _>>()?;
    let (unknown, lines): (Vec<_>, Vec<_>) = lines.into_iter().partition(|line| line["requestURI"] == "/metrics");
    let [unknown] = unknown.as_slice() else { anyhow::bail!("a refused client leaves {} events", unknown.len()) };
    let refused = unknown["user"] == json!({}) && unknown["responseStatus"]["reason"] == "Unauthorized";
    ensure!(
        refused && unknown["stage"] == "ResponseStarted",
        "unexpected audit event for a rejected client: {unknown}"
    );
    for line in &lines {
        let field = |pointer: &str| line.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let same = field("/apiVersion") == "audit.k8s.io/v1"
            && (field("/verb"), field("/stage"), field("/user/username")) == ("create", "ResponseComplete", "root")
            && line["responseStatus"]["code"] == 201
            && !field("/auditID").is_empty();
        let bodies = [&line["requestObject"], &line["responseObject"]];
        let whole = match field("/objectRef/resource") {
            "resourcequotas" => {
                field("/level") == "RequestResponse" && bodies.iter().all(|b| b["spec"]["hard"].is_object())
            }
            "secrets" => field("/level") == "Metadata" && bodies.iter().all(|b| b.is_null()),
            _ => false,
        };
        ensure!(same && whole, "unexpected audit event {line}");
    }
    ensure!(lines.len() == 3, "the audit log has {} lines", lines.len());
    Ok(())
}

/// Two clients race for each name. The loser is charged and rejected, and must be refunded.
async fn quota(stack: &Stack, tls: &Arc<rustls::ClientConfig>, session: &mut Session) -> Result<()> {
    let quotas = format!("{DEFAULT}/resourcequotas");
    let hard = json!({"configmaps": ALLOWED.to_string(), "count/configmaps": "1000"});
    for name in ["one", "two"] {
        session.create(&quotas, &json!({"metadata": {"name": name}, "spec": {"hard": hard}})).await?;
        let status = json!({"status": {"hard": hard, "used": {"configmaps": "0", "count/configmaps": "0"}}});
        let path = format!("{quotas}/{name}/status");
        let response =
            session.request(Method::PATCH, &path, "application/merge-patch+json", status.to_string().into()).await?;
        expect_status(&response, 200, "the quota's status")?;
    }
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let mut session = Session::open(stack.api_address(), tls).await?;
        clients.spawn(async move {
            let mut counts = [0; 3];
            for i in 0..TRIES {
                let map = json!({"metadata": {"name": format!("m-{}-{i}", client / 2)}});
                let path = format!("{DEFAULT}/configmaps");
                let response = session.request(Method::POST, &path, "application/json", map.to_string().into()).await?;
                match (response.status, response.json()["reason"].as_str()) {
                    (201, _) => counts[0] += 1,
                    (409, Some("AlreadyExists")) => counts[1] += 1,
                    (403, _) => counts[2] += 1,
                    _ => anyhow::bail!("a write within a quota: {} {}", response.status, response.json()),
                }
            }
            Ok(counts)
        });
    }
    let mut created = 0;
    let mut twice = 0;
    let mut refused = 0;
    for counts in clients.join_all().await {
        let [m, t, r] = counts?;
        (created, twice, refused) = (created + m, twice + t, refused + r);
    }
    println!("  under two quotas: {created} created, {twice} already existed, {refused} rejected");
    ensure!(created <= ALLOWED && created > ALLOWED / 2, "{created} created of {ALLOWED} allowed");
    for name in ["one", "two"] {
        let found = session.get(&format!("{quotas}/{name}")).await?.json();
        let used = json!({"configmaps": created.to_string(), "count/configmaps": created.to_string()});
        ensure!(
            found["status"]["used"] == used,
            "{name} counts {}, but {created} were created",
            found["status"]["used"]
        );
    }
    Ok(())
}

async fn field_managers(session: &mut Session) -> Result<()> {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
    let of = |version: &str, spec: Value| {
        let object = json!({"apiVersion": format!("autoscaling/{version}"), "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"}, "spec": spec});
        Bytes::from(object.to_string())
    };
    let old = of("v1", json!({"maxReplicas": 5, "scaleTargetRef": target, "targetCPUUtilizationPercentage": 50}));
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 60}}});
    let new = of("v2", json!({"maxReplicas": 5, "scaleTargetRef": target, "metrics": [cpu]}));
    let apply = "application/apply-patch+yaml";
    let created = session.request(Method::PATCH, &format!("{HPAS_V1}/h?fieldManager=old"), apply, old.clone()).await?;
    expect_status(&created, 201, "an apply in v1")?;
    let path = format!("{HPAS_V2}/h?fieldManager=new");
    let conflict = session.request(Method::PATCH, &path, apply, new.clone()).await?;
    expect_error(&conflict, 409, "conflict with \"old\": .spec.targetCPUUtilizationPercentage")?;
    let forced = session.request(Method::PATCH, &format!("{path}&force=true"), apply, new).await?;
    expect_status(&forced, 200, "by force")?;
    let conflict = session.request(Method::PATCH, &format!("{HPAS_V1}/h?fieldManager=old"), apply, old).await?;
    expect_error(&conflict, 409, "conflict with \"new\": .spec.metrics")
}

async fn yaml(session: &mut Session) -> Result<()> {
    let text = "
apiVersion: v1
kind: Secret
metadata: &m {name: conf, labels: {a: 'yes'}}
immutable: yes
stringData: {<<: {k: v}, mode: '0777'}
---
kind: Rubbish
";
    let created = session.request(Method::POST, &format!("{DEFAULT}/secrets"), "application/yaml", text.into()).await?;
    expect_status(&created, 201, "YAML")?;
    ensure!(created.json()["immutable"] == true && created.json()["data"]["k"] == "dg==", "{}", created.json());
    let wrong = text.replace("name: conf", "name: other").replace("'yes'", "yes");
    let refused =
        session.request(Method::POST, &format!("{DEFAULT}/secrets"), "application/yaml", wrong.into()).await?;
    ensure!(refused.status == 400, "a label that is a boolean: {}", refused.status);
    Ok(())
}

async fn health(session: &mut Session) -> Result<()> {
    let hook = "[+]poststarthook/start-apiserver-admission-initializer ok\n";
    let table = [
        ("/readyz", "ok".into(), "ok"),
        ("/readyz/etcd", "ok".into(), "ok"),
        ("/livez?verbose", format!("[+]ping ok\n[+]log ok\n[+]etcd ok\n{hook}"), "\nlivez check passed\n"),
        (
            "/livez?verbose&exclude=etcd",
            format!("[+]ping ok\n[+]log ok\n[+]etcd excluded: ok\n{hook}"),
            "\nlivez check passed\n",
        ),
    ];
    for (path, begin, end) in table {
        let response = session.get(path).await?;
        let body = String::from_utf8_lossy(&response.body);
        let right = response.status == 200 && body.starts_with(&begin) && body.ends_with(end);
        ensure!(right, "{path}: {} {body:?}", response.status);
    }
    expect_status(&session.get("/readyz/nothing").await?, 404, "a check that does not exist")
}

fn expect_status(response: &Reply, status: u16, description: &str) -> Result<()> {
    ensure!(
        response.status == status,
        "{description}: {} {}",
        response.status,
        String::from_utf8_lossy(&response.body)
    );
    Ok(())
}

fn expect_error(response: &Reply, status: u16, part: &str) -> Result<()> {
    let body = response.json();
    let message = body["message"].as_str().context("no message")?;
    ensure!(response.status == status && message.contains(part), "{} {message:?}, not {part:?}", response.status);
    Ok(())
}
