//! Encryption at rest with a KMS plugin: content of the store's files, key rotation, an outage and a destroyed key.

pub mod service;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use http::Method;
use serde_json::{Value, json};

use super::encryption::files_contain;
use super::session::Session;
use crate::support::stack::Stack;
use service::Service;

/// No encryption; used until the plugin is running.
pub const PLAIN: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers:
  - identity: {}
";
/// Timeout for the server to reload its configuration or notice a change of the plugin's status.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(90);
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const HEALTH: &str = "/readyz/kms-providers";

pub async fn run(mut stack: Stack) -> Result<()> {
    let tls = stack.tls_of("root", &["system:masters"])?;
    let mut session = Session::open(stack.api_address(), &tls).await?;
    let socket = stack.path("kms.sock");
    let mut service = Service::start(&socket)?;
    let provider =
        format!("  - kms: {{apiVersion: v2, name: vault, endpoint: 'unix://{}', timeout: 3s}}\n", socket.display());
    stack.write("encryption.yaml", &PLAIN.replace("  - identity", &format!("{provider}  - identity")))?;
    let files = stack.store_folder();
    // Keep writing until the configuration has been reloaded.
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    let mut created = 0;
    while !files_contain(&files, b"k8s:enc:kms:v2:vault:")? {
        ensure!(Instant::now() < deadline, "no value has the prefix of the key service");
        created += 1;
        session.create(SECRETS, &secret(&format!("first-{created}"), "early")).await?;
    }
    session.create(SECRETS, &secret("s", "marker-of-a-secret")).await?;
    session.create(CONFIGMAPS, &json!({"metadata": {"name": "m"}, "data": {"k": "marker-of-a-map"}})).await?;
    ensure!(
        files_contain(&files, b"marker-of-a-map")?,
        "the unencrypted control value was not found in the store's files"
    );
    ensure!(!files_contain(&files, b"marker-of-a-secret")?, "the store's files contain a secret in plain text");
    ensure!(files_contain(&files, service.key_id().as_bytes())?, "no value names the service's key");
    ensure!(service.encrypted() == 1, "the service was asked to encrypt {} times", service.encrypted());
    ensure!(session.get(HEALTH).await?.status == 200, "health check of a running KMS plugin");

    // Outage: cached seeds still serve reads and writes, and the health check fails.
    service.stop();
    let started = Instant::now();
    wait_for_health(&mut session, 500).await?;
    println!("  the KMS outage was detected after {:.1?}", started.elapsed());
    ensure!(session.get("/readyz").await?.status == 500, "ready without its key service");
    session.create(SECRETS, &secret("without", "marker-without")).await?;
    ensure!(read_marker(&mut session, "s").await? == "marker-of-a-secret", "read with a cached seed");

    // The plugin returns with a new key, which rewritten objects must use.
    let first = service.key_id();
    service.rotate();
    service.restart()?;
    wait_for_health(&mut session, 200).await?;
    let path = format!("{SECRETS}/s");
    let found = session.get(&path).await?;
    let written = session.request(Method::PUT, &path, "application/json", found.body.clone()).await?;
    let version = |v: &Value| v["metadata"]["resourceVersion"].clone();
    ensure!(version(&written.json()) != version(&found.json()), "data under the old key was not rewritten");
    ensure!(files_contain(&files, service.key_id().as_bytes())?, "no value names the service's new key");

    // A restarted server has no cached seeds, so data under a destroyed key is unreadable.
    restart_api(&mut stack).await?;
    session = Session::open(stack.api_address(), &tls).await?;
    for (name, marker) in [("s", "marker-of-a-secret"), ("without", "marker-without")] {
        ensure!(read_marker(&mut session, name).await? == marker, "{name} after a restart");
    }
    ensure!(service.decrypted() >= 2, "two seeds were decrypted {} times", service.decrypted());
    service.destroy_key(&first);
    restart_api(&mut stack).await?;
    session = Session::open(stack.api_address(), &tls).await?;
    ensure!(read_marker(&mut session, "s").await? == "marker-of-a-secret", "read with the remaining key");
    let lost = session.get(&format!("{SECRETS}/without")).await?;
    let message = lost.json()["message"].as_str().unwrap_or_default().to_owned();
    ensure!(
        lost.status == 503 && message.contains("vault") && message.contains(service::KEY_DESTROYED),
        "{} {message}",
        lost.status
    );
    ensure!(!files_contain(&files, b"marker-without")?, "the store's files contain a secret in plain text");
    Ok(())
}

fn secret(name: &str, text: &str) -> Value {
    json!({"metadata": {"name": name}, "stringData": {"k": "v"}, "type": format!("example.com/{text}")})
}

/// The marker in a secret.
async fn read_marker(session: &mut Session, name: &str) -> Result<String> {
    let response = session.get(&format!("{SECRETS}/{name}")).await?;
    ensure!(response.status == 200, "{name}: {} {}", response.status, response.json());
    Ok(response.json()["type"].as_str().unwrap_or_default().trim_start_matches("example.com/").to_owned())
}

/// Waits until the KMS health check returns `status`.
async fn wait_for_health(session: &mut Session, status: u16) -> Result<()> {
    let deadline = Instant::now() + HEALTH_TIMEOUT;
    let mut tick = tokio::time::interval(Duration::from_millis(200));
    while session.get(HEALTH).await?.status != status {
        ensure!(Instant::now() < deadline, "{HEALTH} does not become {status}");
        tick.tick().await;
    }
    Ok(())
}

async fn restart_api(stack: &mut Stack) -> Result<()> {
    let ended = tokio::task::block_in_place(|| stack.stop_api())?;
    ensure!(ended.success(), "the API server did not exit cleanly: {ended}");
    stack.run_api().await
}
