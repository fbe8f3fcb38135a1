//! Bootstrap tokens: kubeadm-compatible Secrets of type `bootstrap.kubernetes.io/token` in kube-system. The API server
//! authenticates them, and kube-controller-manager deletes expired ones.
//!
//! The Secret's keys are those of `k8s.io/cluster-bootstrap/token/api`.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::resource::SECRETS;
use client::{Client, DeleteParams, ListParams};
use daemon::backoff::Backoff;
use daemon::fs::WriteOptions;
use jiff::{SignedDuration, Timestamp};
use machine_api::v1::Token;
use serde_json::{Value, json};

use crate::host::blocking::STATE_WRITES;
use crate::host::files;
use crate::machine::{Machine, Paths};

/// Marker file that keeps the initial token from being recreated after it expires.
pub(crate) const INITIAL_TOKEN_MARKER: &str = "/var/lib/corten/bootstrap-token";

pub(crate) const KUBECONFIG: &str = "/etc/kubernetes/machined.conf";
const NAMESPACE: &str = "kube-system";
const KIND: &str = "bootstrap.kubernetes.io/token";
const INITIAL_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

/// Creates the Secret for the configuration's token, once in the life of a cluster.
pub(crate) async fn bootstrap(machine: Arc<Machine>, token: Option<String>) {
    let Some(token) = token else { return };
    // Wait until this machine is an active member. A machine that has joined or restored an existing cluster already
    // has the marker file when it becomes active, so it creates no token.
    let _ =
        machine.membership.state.subscribe().wait_for(|member_state| member_state.inactive_reason().is_none()).await;
    let mut backoff = Backoff::default();
    while !STATE_WRITES.run_with(&machine.paths, |paths| paths.at(INITIAL_TOKEN_MARKER).exists()).await {
        if let Err(error) = create_initial(&machine, &token).await {
            tracing::debug!("failed to create the initial bootstrap token: {error}");
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        if let Err(error) = STATE_WRITES.run_with(&machine.paths, write_marker).await {
            return machine.console_warn(&format!("machines cannot join: {error}"));
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn write_marker(paths: &Paths) -> Result<(), files::FileError> {
    files::replace(&paths.at(INITIAL_TOKEN_MARKER), b"", WriteOptions::PUBLIC.durable())
}

async fn create_initial(machine: &Machine, token: &str) -> Result<(), client::Error> {
    let client = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG))?;
    match create(&client, token, Some(INITIAL_TOKEN_TTL), "initial token from the machine configuration").await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

/// Creates a token's Secret. Without a `ttl` it never expires.
pub(crate) async fn create(
    client: &Client,
    token: &str,
    ttl: Option<Duration>,
    description: &str,
) -> Result<(), client::Error> {
    let end = ttl.map(|ttl| {
        let ttl = SignedDuration::try_from(ttl).unwrap_or(SignedDuration::MAX);
        Timestamp::now().checked_add(ttl).unwrap_or(Timestamp::MAX)
    });
    client.create(SECRETS, Some(NAMESPACE), &secret(token, end, description)).await.map(drop)
}

fn secret(token: &str, end: Option<Timestamp>, description: &str) -> Value {
    let (id, secret) = token.split_once('.').unwrap_or((token, ""));
    let mut data = json!({"token-id": id, "token-secret": secret, "usage-bootstrap-authentication": "true"});
    if let Some(end) = end {
        data["expiration"] = apimachinery::time::rfc3339(end).into();
    }
    if !description.is_empty() {
        data["description"] = description.into();
    }
    let metadata = json!({"name": name(id), "namespace": NAMESPACE});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": KIND, "stringData": data})
}

fn name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

pub(crate) async fn list(client: &Client) -> Result<Vec<Token>, client::Error> {
    let tokens = ListParams { field_selector: format!("type={KIND}"), ..ListParams::default() };
    let secrets = client.list(SECRETS, Some(NAMESPACE), &tokens).await?.items;
    Ok(secrets.iter().map(token).collect())
}

fn token(secret: &Value) -> Token {
    let entry = |key: &str| {
        let bytes = secret["data"][key].as_str().and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    Token {
        token: format!("{}.{}", entry("token-id"), entry("token-secret")),
        expiration: entry("expiration"),
        description: entry("description"),
    }
}

pub(crate) async fn delete(client: &Client, id: &str) -> Result<(), client::Error> {
    client.delete(SECRETS, Some(NAMESPACE), &name(id), &DeleteParams::default()).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_secret_matches_upstream_format() {
        let end = "2026-01-02T00:00:00Z".parse().unwrap();
        let made = secret("abcdef.0123456789abcdef", Some(end), "rack 4");
        assert_eq!(made["metadata"]["name"], "bootstrap-token-abcdef");
        let mut stored = json!({"data": {}});
        for (key, value) in made["stringData"].as_object().unwrap() {
            stored["data"][key] = STANDARD.encode(value.as_str().unwrap()).into();
        }
        let shown = token(&stored);
        assert_eq!(
            (shown.token.as_str(), shown.expiration.as_str(), shown.description.as_str()),
            ("abcdef.0123456789abcdef", "2026-01-02T00:00:00Z", "rack 4")
        );
        assert!(secret("abcdef.0123456789abcdef", None, "")["stringData"]["expiration"].is_null());
    }
}
