//! The golden corpus, one file per API group. Each resource has a minimal object with its expected defaults, an invalid
//! object with its error, a forbidden update, and its subresources. [`lifecycle`] has the common checks.
//! Expectations come from upstream's documentation, OpenAPI document and clients, never from recording this server.

mod lifecycle;
mod representations;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::session::{Reply, Server, Session};
use crate::support::stack::Stack;

const JSON: &str = "application/json";
const FILES: &[&str] = &[
    include_str!("admissionregistration.json"),
    include_str!("apiextensions.json"),
    include_str!("apiregistration.json"),
    include_str!("apps.json"),
    include_str!("authentication.json"),
    include_str!("authorization.json"),
    include_str!("autoscaling.json"),
    include_str!("batch.json"),
    include_str!("certificates.json"),
    include_str!("coordination.json"),
    include_str!("core.json"),
    include_str!("discovery.json"),
    include_str!("events.json"),
    include_str!("flowcontrol.json"),
    include_str!("networking.json"),
    include_str!("node.json"),
    include_str!("policy.json"),
    include_str!("rbac.json"),
    include_str!("resource.json"),
    include_str!("scheduling.json"),
    include_str!("storage.json"),
    include_str!("storagemigration.json"),
];

/// Test data for one resource.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    /// Path of the collection.
    path: String,
    /// Object to create; null if the resource cannot be created.
    object: Value,
    /// Expected values in the response, by JSON pointer.
    expect: BTreeMap<String, Value>,
    /// Status code of a create that persists nothing.
    #[serde(default = "status_created")]
    create_status: u16,
    /// Field that the server fills in asynchronously.
    async_field: Option<String>,
    /// Merge patch that makes the object invalid.
    invalid_patch: Option<Value>,
    /// Status code for the invalid object.
    #[serde(default = "status_invalid")]
    invalid_status: u16,
    /// Substring of the expected error message.
    #[serde(default)]
    error_contains: String,
    /// Merge patch of an immutable field.
    immutable_patch: Option<Value>,
    /// Substring of the error expected for `immutable_patch`.
    #[serde(default)]
    immutable_error_contains: String,
    /// A status as a controller would write it.
    status: Option<Value>,
    /// Subresource requests, in order.
    #[serde(default)]
    steps: Vec<Step>,
    /// Merge patch that derives a second object; by default only the name changes.
    second_object_patch: Option<Value>,
}

/// A request to a subresource.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Step {
    method: String,
    /// The subresource with its query; the object itself if empty.
    sub: String,
    media: Option<String>,
    #[serde(default)]
    body: Value,
    #[serde(default = "status_ok")]
    status: u16,
    #[serde(default)]
    expect: BTreeMap<String, Value>,
    #[serde(default)]
    error_contains: String,
}

fn status_created() -> u16 {
    201
}

fn status_invalid() -> u16 {
    422
}

fn status_ok() -> u16 {
    200
}

/// A resource's entry in discovery.
#[derive(Default)]
struct ApiResource {
    group: String,
    group_version: String,
    kind: String,
    verbs: BTreeSet<String>,
    subresources: BTreeSet<String>,
}

impl ApiResource {
    fn can(&self, verb: &str) -> bool {
        self.verbs.contains(verb)
    }

    /// Formats kind and group as in error messages.
    fn group_kind(&self) -> String {
        if self.group.is_empty() { self.kind.clone() } else { format!("{}.{}", self.kind, self.group) }
    }
}

fn rows() -> Result<Vec<Row>> {
    let files = FILES.iter().map(|file| Ok(serde_json::from_str::<Vec<Row>>(file)?));
    Ok(files.collect::<Result<Vec<_>>>()?.concat())
}

/// Returns the corpus objects that the upstream of the twin persists too, with their collection paths.
pub fn persisted_objects() -> Result<Vec<(String, Value)>> {
    let newer = ["clustertrust", "devicetaint", "mutatingadmission", "podcertificate", "storageversionmigration"];
    let kept = |row: &Row| {
        let is_newer = newer.iter().any(|start| split_path(&row.path).1.starts_with(start));
        !is_newer && row.create_status == status_created() && row.object["metadata"]["name"].is_string()
    };
    Ok(rows()?.into_iter().filter(kept).map(|row| (row.path, row.object)).collect())
}

pub async fn run(stack: Stack) -> Result<()> {
    let server = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let mut session = server.open().await?;
    // Pods need the default service account, and no controller runs here.
    session.create("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "default"}})).await?;
    let rows = rows()?;
    let mut surface = discover(&mut session).await?;
    let mut failures = Vec::new();
    let mut requests = 0;
    for row in &rows {
        let (path, plural) = split_path(&row.path);
        let Some(known) = surface.remove(&(path.to_owned(), plural.to_owned())) else {
            failures.push(format!("{}: missing from discovery", row.path));
            continue;
        };
        // A failed request may leave the connection unusable.
        let mut session = server.open().await?;
        if let Err(error) = check_resource(&server, &mut session, row, &known).await {
            failures.push(format!("{}: {error:#}", row.path));
        }
        requests += session.requests();
    }
    failures.extend(surface.keys().map(|(path, plural)| format!("{path} {plural} is not in the corpus")));
    println!("  {} resources, {requests} requests", rows.len());
    ensure!(failures.is_empty(), "{} cases failed:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}

async fn check_resource(server: &Server, session: &mut Session, row: &Row, known: &ApiResource) -> Result<()> {
    if row.object.is_null() {
        let list = session.get(&row.path).await?;
        expect_status(&list, 200, "a list")?;
        expect_fields(&list.json(), &row.expect)
    } else if known.can("get") {
        lifecycle::check_lifecycle(server, session, row, known).await
    } else {
        check_unpersisted(session, row, known).await
    }
}

/// Checks a resource that is not persisted, such as a review.
async fn check_unpersisted(session: &mut Session, row: &Row, known: &ApiResource) -> Result<()> {
    let response = session.request(Method::POST, &row.path, JSON, Bytes::from(row.object.to_string())).await?;
    expect_status(&response, row.create_status, "creation")?;
    if row.create_status == status_created() {
        ensure!(response.json()["kind"] == known.kind.as_str(), "unexpected kind in {}", text(&response));
    }
    expect_fields(&response.json(), &row.expect)?;
    expect_status(&session.get(&row.path).await?, 405, "listing an unpersisted resource")?;
    check_validation(session, row, known, "").await
}

/// An invalid object gets a 422 with all the details that tools read.
async fn check_validation(session: &mut Session, row: &Row, known: &ApiResource, name: &str) -> Result<()> {
    let Some(patch) = &row.invalid_patch else { return Ok(()) };
    let mut object = row.object.clone();
    if !name.is_empty() {
        object["metadata"]["name"] = json!(name);
    }
    merge(&mut object, patch);
    let response = session.request(Method::POST, &row.path, JSON, Bytes::from(object.to_string())).await?;
    if row.invalid_status != status_invalid() {
        return expect_error(&response, row.invalid_status, &row.error_contains);
    }
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let group_kind = known.group_kind();
    // Upstream omits the kind for these.
    let unnamed = group_kind.find("SubjectAccessReview.").and_then(|_| group_kind.find('.'));
    expect_invalid(&response, &group_kind[unnamed.unwrap_or(0)..], name, &row.error_contains)
        .context("an invalid object")
}

/// Expects a Status with reason Invalid whose causes match its message.
fn expect_invalid(response: &Reply, group_kind: &str, name: &str, part: &str) -> Result<()> {
    let status = response.json();
    expect_error(response, 422, part)?;
    let message = status["message"].as_str().unwrap_or_default();
    ensure!(
        status["reason"] == "Invalid" && status["status"] == "Failure",
        "expected a failure with reason Invalid: {status}"
    );
    let start = format!("{group_kind} {name:?} is invalid: ");
    ensure!(message.starts_with(&start), "{message:?} does not start with {start:?}");
    let causes = status["details"]["causes"].as_array().cloned().unwrap_or_default();
    ensure!(!causes.is_empty(), "no cause in {status}");
    for cause in &causes {
        let [reason, field, text] = ["reason", "field", "message"].map(|key| cause[key].as_str().unwrap_or_default());
        ensure!(reason.starts_with("FieldValue") && !field.is_empty(), "unexpected cause {cause}");
        ensure!(message.contains(&format!("{field}: {text}")), "{message:?} lacks the cause {cause}");
    }
    Ok(())
}

/// Splits a collection path into group-version path and resource.
fn split_path(at: &str) -> (&str, &str) {
    let parts = if at.starts_with("/api/") { 3 } else { 4 };
    let end = at.match_indices('/').nth(parts - 1).map_or(at.len(), |(i, _)| i);
    (&at[..end], at.rsplit('/').next().unwrap_or_default())
}

/// Reads discovery, keyed by path and plural name.
async fn discover(session: &mut Session) -> Result<BTreeMap<(String, String), ApiResource>> {
    let groups = session.get("/apis").await?.json();
    let mut paths = vec!["/api/v1".to_owned()];
    for version in groups["groups"].as_array().into_iter().flatten().flat_map(|g| g["versions"].as_array()).flatten() {
        paths.push(format!("/apis/{}", version["groupVersion"].as_str().unwrap_or_default()));
    }
    let mut surface: BTreeMap<(String, String), ApiResource> = BTreeMap::new();
    for path in paths {
        let found = session.get(&path).await?.json();
        let group_version = found["groupVersion"].as_str().unwrap_or_default();
        for resource in found["resources"].as_array().into_iter().flatten() {
            let name = resource["name"].as_str().unwrap_or_default();
            let (plural, sub) = name.split_once('/').unwrap_or((name, ""));
            let known = surface.entry((path.clone(), plural.to_owned())).or_default();
            if !sub.is_empty() {
                known.subresources.insert(sub.to_owned());
                continue;
            }
            known.group_version = group_version.to_owned();
            known.group = group_version.rsplit_once('/').map(|(group, _)| group.to_owned()).unwrap_or_default();
            known.kind = resource["kind"].as_str().unwrap_or_default().to_owned();
            known.verbs = resource["verbs"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect();
        }
    }
    Ok(surface)
}

fn expect_fields(object: &Value, expect: &BTreeMap<String, Value>) -> Result<()> {
    for (pointer, want) in expect {
        let got = object.pointer(pointer).unwrap_or(&Value::Null);
        ensure!(got == want, "{pointer} is {got}, not {want}");
    }
    Ok(())
}

fn expect_status(response: &Reply, status: u16, description: &str) -> Result<()> {
    ensure!(response.status == status, "{description}: {} {}", response.status, text(response));
    Ok(())
}

fn expect_error(response: &Reply, status: u16, part: &str) -> Result<()> {
    let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
    ensure!(
        response.status == status && message.contains(part),
        "{} {message:?} instead of {status} {part:?}",
        response.status
    );
    Ok(())
}

fn text(response: &Reply) -> String {
    String::from_utf8_lossy(&response.body).chars().take(600).collect()
}

/// Applies a JSON merge patch (RFC 7396).
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in fields {
        match (value, target.as_object_mut()) {
            (Value::Null, Some(map)) => drop(map.remove(key)),
            _ => merge(&mut target[key], value),
        }
    }
}
