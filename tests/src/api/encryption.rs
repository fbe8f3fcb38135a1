//! Encryption at rest: content of the store's files, key rotation and missing keys.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::json;

use super::session::Session;
use crate::support::stack::Stack;

/// Encrypts Secrets with the first key. Each key is one letter repeated 32 times.
pub const FIRST: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers:
  - secretbox: {keys: [{name: one, secret: YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE=}]}
  - identity: {}
";
/// Encrypts everything with a second key; the first still decrypts.
const SECOND: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: ['*.*']
  providers:
  - aesgcm: {keys: [{name: two, secret: YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmI=}]}
  - secretbox: {keys: [{name: one, secret: YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE=}]}
  - identity: {}
";
/// Has only an unused key for Secrets; other resources are unchanged.
const THIRD: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers:
  - aescbc: {keys: [{name: three, secret: Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2M=}]}
- resources: ['*.*']
  providers:
  - aesgcm: {keys: [{name: two, secret: YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmI=}]}
  - identity: {}
";
/// Timeout for a changed configuration to take effect.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";

pub async fn run(mut stack: Stack) -> Result<()> {
    let (mut session, tls) = {
        let tls = stack.tls_of("root", &["system:masters"])?;
        (Session::open(stack.api_address(), &tls).await?, tls)
    };
    session.create(SECRETS, &json!({"metadata": {"name": "s"}, "stringData": {"k": "v"}, "type": "marker.example.com/secret-in-the-clear"})).await?;
    session.create(CONFIGMAPS, &json!({"metadata": {"name": "m"}, "data": {"k": "marker-of-a-map"}})).await?;
    let files = stack.store_folder();
    ensure!(
        files_contain(&files, b"marker-of-a-map")?,
        "the unencrypted control value was not found in the store's files"
    );
    ensure!(!files_contain(&files, b"secret-in-the-clear")?, "the store's files contain a secret in plain text");
    ensure!(files_contain(&files, b"k8s:enc:secretbox:v1:one:")?, "no value has the prefix");

    stack.write("encryption.yaml", SECOND)?;
    let one = format!("{SECRETS}/s");
    let found = session.get(&one).await?;
    ensure!(found.status == 200 && found.json()["data"]["k"] == "dg==", "{} {}", found.status, found.json());
    let version = |v: &serde_json::Value| v["metadata"]["resourceVersion"].clone();
    // Once the file is reloaded, a no-op update rewrites an object that was encrypted with an old key.
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    let mut written = session.get(&one).await?;
    while version(&written.json()) == version(&found.json()) {
        ensure!(Instant::now() < deadline, "the file was not reloaded");
        written = session.request(Method::PUT, &one, "application/json", found.body.clone()).await?;
    }
    ensure!(files_contain(&files, b"k8s:enc:aesgcm:v1:two:")?, "no value has the new prefix");
    let still = session.request(Method::PUT, &one, "application/json", written.body.clone()).await?;
    ensure!(version(&still.json()) == version(&written.json()), "the object was rewritten again");
    let list = session.get(CONFIGMAPS).await?.json();
    ensure!(
        list["items"].as_array().is_some_and(|l| l.iter().any(|m| m["data"]["k"] == "marker-of-a-map")),
        "plain text is still read"
    );

    restart_api(&mut stack, THIRD).await?;
    session = Session::open(stack.api_address(), &tls).await?;
    let lost = session.get(&one).await?;
    ensure!(
        lost.status == 500 && lost.json()["message"].as_str().is_some_and(|m| m.contains("no matching prefix found")),
        "{}",
        lost.json()
    );
    session.create(SECRETS, &json!({"metadata": {"name": "t"}})).await?;
    check_list_fails(&mut session).await?;
    unsafe_deletion_removes_only_unreadable_objects(&mut session).await
}

async fn unsafe_deletion_removes_only_unreadable_objects(session: &mut Session) -> Result<()> {
    let role = json!({"metadata": {"name": "d"}, "rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["delete"]}]});
    let binding = json!({"metadata": {"name": "d"}, "roleRef": {"kind": "Role", "name": "d"}, "subjects": [{"kind": "User", "name": "jim"}]});
    for (plural, object) in [("roles", role), ("rolebindings", binding)] {
        let path = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/default/{plural}");
        session.create(&path, &object).await?;
        // A consistent list waits for the cache that authorization reads.
        session.get(&path).await?;
    }
    for (path, more, user, status, text) in [
        ("/s", "", "jim", 403, "unsafe-delete-ignore-read-errors"),
        ("", "", "", 422, "is not allowed with DELETECOLLECTION"),
        ("/s", "&gracePeriodSeconds=0", "", 422, "cannot be set together with .gracePeriodSeconds"),
        ("/t", "", "", 409, "the object is decodable from storage"),
        ("/s", "&dryRun=All", "", 200, "Success"),
        ("/s", "", "", 200, "Success"),
        ("/s", "", "", 404, "not found"),
    ] {
        let path = format!("{SECRETS}{path}?ignoreStoreReadErrorWithClusterBreakingPotential=true{more}");
        let reply =
            session.request_with(Method::DELETE, &path, &[("impersonate-user", user)], Default::default()).await?;
        ensure!(reply.status == status && reply.json().to_string().contains(text), "{path}: {}", reply.json());
    }
    let deadline = Instant::now() + RELOAD_TIMEOUT;
    while session.get(SECRETS).await?.status != 200 {
        ensure!(Instant::now() < deadline, "the other Secrets cannot be listed");
    }
    Ok(())
}

/// An undecryptable object is not skipped: a paginated list names it, and requests that need the watch cache must wait.
async fn check_list_fails(session: &mut Session) -> Result<()> {
    let page = session.get(&format!("{SECRETS}?limit=500")).await?;
    let key = r#"unable to transform key "/registry/secrets/default/s": no matching prefix found"#;
    let names_it = page.json()["message"].as_str().is_some_and(|m| m == format!("Internal error occurred: {key}"));
    ensure!(page.status == 500 && names_it, "a page: {} {}", page.status, page.json());
    for query in ["", "?watch=true", "?limit=500&labelSelector=a"] {
        let response = session.get(&format!("{SECRETS}{query}")).await?;
        let waits = response.json()["message"] == "storage is (re)initializing: secrets";
        ensure!(response.status == 429 && waits, "{query}: {} {}", response.status, response.json());
    }
    ensure!(session.get(CONFIGMAPS).await?.status == 200, "unencrypted resources must stay readable");
    Ok(())
}

async fn restart_api(stack: &mut Stack, configuration: &str) -> Result<()> {
    let ended = tokio::task::block_in_place(|| stack.stop_api())?;
    ensure!(ended.success(), "the API server did not exit cleanly: {ended}");
    stack.write("encryption.yaml", configuration)?;
    stack.run_api().await
}

/// Tells whether any file below `folder` contains `marker`.
pub fn files_contain(folder: &Path, marker: &[u8]) -> Result<bool> {
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        let found = if path.is_dir() {
            files_contain(&path, marker)?
        } else {
            fs::read(&path).unwrap_or_default().windows(marker.len()).any(|piece| piece == marker)
        };
        if found {
            return Ok(true);
        }
    }
    Ok(false)
}
