//! Checks that apply to every persisted resource, from creation to deletion.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};

use super::super::session::{Reply, Server, Session};
use super::{
    ApiResource, JSON, Row, check_validation, expect_error, expect_fields, expect_invalid, expect_status, merge,
    representations, text,
};

pub const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
const TIMEOUT: Duration = Duration::from_secs(10);
/// Resources whose delete answers with the object that is gone, as upstream's OpenAPI document has it; the others
/// answer with a Status.
const DELETE_RETURNS_OBJECT: &[&str] = &[
    "csidrivers.storage.k8s.io",
    "csinodes.storage.k8s.io",
    "deviceclasses.resource.k8s.io",
    "devicetaintrules.resource.k8s.io",
    "persistentvolumeclaims",
    "persistentvolumes",
    "pods",
    "podtemplates",
    "resourceclaims.resource.k8s.io",
    "resourceclaimtemplates.resource.k8s.io",
    "resourcequotas",
    "resourceslices.resource.k8s.io",
    "serviceaccounts",
    "services",
    "storageclasses.storage.k8s.io",
    "volumeattachments.storage.k8s.io",
    "volumeattributesclasses.storage.k8s.io",
];

/// State of one resource's lifecycle test.
pub struct Lifecycle<'a> {
    pub session: &'a mut Session,
    pub row: &'a Row,
    pub known: &'a ApiResource,
    /// Resource name as `plural.group`.
    pub resource: String,
    pub name: String,
    /// The path of the object.
    pub object_path: String,
    /// Expected owner of a label set by the field manager `first`.
    pub label_manager: &'static str,
    /// A second object, created by apply.
    pub other: Value,
    pub other_path: String,
}

/// Runs the whole lifecycle.
pub async fn check_lifecycle(server: &Server, session: &mut Session, row: &Row, known: &ApiResource) -> Result<()> {
    let name = row.object["metadata"]["name"].as_str().context("a name")?.to_owned();
    let plural = row.path.rsplit('/').next().unwrap_or_default();
    let resource = if known.group.is_empty() { plural.to_owned() } else { format!("{plural}.{}", known.group) };
    let mut other = row.object.clone();
    merge(&mut other, row.second_object_patch.as_ref().unwrap_or(&json!({"metadata": {"name": "other"}})));
    merge(
        &mut other,
        &json!({"apiVersion": known.group_version, "kind": known.kind, "metadata": {"labels": {"part": "golden"}}}),
    );
    let other_path = format!("{}/{}", row.path, other["metadata"]["name"].as_str().unwrap_or_default());
    let object_path = format!("{}/{name}", row.path);
    let before = session.get(&row.path).await?.json()["metadata"]["resourceVersion"].clone();
    let mut lifecycle =
        Lifecycle { session, row, known, resource, name, object_path, label_manager: "first", other, other_path };
    lifecycle.check_create().await.context("create")?;
    let at = lifecycle.object_path.clone();
    lifecycle.wait_until_settled(&at).await?;
    check_validation(lifecycle.session, row, known, "wrong").await?;
    lifecycle.check_update().await.context("update")?;
    lifecycle.check_patch().await.context("patch")?;
    lifecycle.check_apply().await.context("apply")?;
    representations::all(&mut lifecycle).await.context("response formats")?;
    lifecycle.status().await.context("status subresource")?;
    lifecycle.check_subresources().await?;
    lifecycle.check_delete().await.context("delete")?;
    lifecycle.check_delete_collection().await.context("deleting the collection")?;
    let from = before.as_str().context("the list had no version")?;
    let watching = check_watch(server, &lifecycle, from);
    tokio::time::timeout(TIMEOUT, watching).await.context("the watch does not end")?.context("watch")
}

impl Lifecycle<'_> {
    pub async fn patch(&mut self, path: &str, media: &str, body: &Value) -> Result<Reply> {
        self.session.request(Method::PATCH, path, media, Bytes::from(body.to_string())).await
    }

    async fn delete(&mut self, path: &str, options: &Value) -> Result<Reply> {
        self.session.request(Method::DELETE, path, JSON, Bytes::from(options.to_string())).await
    }

    async fn check_create(&mut self) -> Result<()> {
        let at = &self.row.path;
        let body = Bytes::from(self.row.object.to_string());
        expect_status(
            &self.session.request(Method::POST, &format!("{at}?dryRun=All"), JSON, body.clone()).await?,
            201,
            "a dry run",
        )?;
        expect_status(&self.session.get(&self.object_path).await?, 404, "after a dry run")?;
        let created =
            self.session.request(Method::POST, &format!("{at}?fieldManager=maker"), JSON, body.clone()).await?;
        expect_status(&created, 201, "creation")?;
        let object = created.json();
        ensure!(object["kind"] == self.known.kind.as_str(), "unexpected kind in {object}");
        ensure!(object["apiVersion"] == self.known.group_version.as_str(), "unexpected apiVersion in {object}");
        let metadata = &object["metadata"];
        for field in ["uid", "creationTimestamp", "resourceVersion"] {
            ensure!(metadata[field].is_string(), "{field} in {metadata}");
        }
        let managed = &metadata["managedFields"];
        ensure!(managed.is_null() || managed[0]["manager"] == "maker", "managed by {managed}");
        if managed.is_null() {
            // An object created without managed fields is tracked only from its first apply.
            self.label_manager = "before-first-apply";
        }
        expect_fields(&object, &self.row.expect)?;
        let again = self.session.request(Method::POST, at, JSON, body).await?;
        expect_error(&again, 409, &format!("{} \"{}\" already exists", self.resource, self.name))?;
        let missing = self.session.get(&format!("{at}/missing")).await?;
        expect_error(&missing, 404, &format!("{} \"missing\" not found", self.resource))
    }

    /// Waits until the API server's own controllers have processed the object.
    async fn wait_until_settled(&mut self, object_path: &str) -> Result<()> {
        let Some(pointer) = &self.row.async_field else { return Ok(()) };
        let deadline = Instant::now() + TIMEOUT;
        while self.session.get(object_path).await?.json().pointer(pointer).is_none() {
            ensure!(Instant::now() < deadline, "timed out waiting for {pointer}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    async fn check_update(&mut self) -> Result<()> {
        let found = self.session.get(&self.object_path).await?;
        let same = self.session.request(Method::PUT, &self.object_path, JSON, found.body.clone()).await?;
        expect_status(&same, 200, "an update without a change")?;
        ensure!(version(&same) == version(&found), "a no-op update changed the resource version");
        let mut changed = found.json();
        changed["metadata"]["annotations"] = json!({"a": "b"});
        let body = Bytes::from(changed.to_string());
        let dry =
            self.session.request(Method::PUT, &format!("{}?dryRun=All", self.object_path), JSON, body.clone()).await?;
        expect_status(&dry, 200, "a dry run")?;
        ensure!(version(&self.session.get(&self.object_path).await?) == version(&found), "a dry run changed it");
        let response = self.session.request(Method::PUT, &self.object_path, JSON, body.clone()).await?;
        expect_status(&response, 200, "an update")?;
        ensure!(version(&response) != version(&found), "an update did not change the resource version");
        let late = self.session.request(Method::PUT, &self.object_path, JSON, body.clone()).await?;
        expect_error(
            &late,
            409,
            &format!(
                "Operation cannot be fulfilled on {} \"{}\": the object has been modified; please apply your changes to the latest version and try again",
                self.resource, self.name
            ),
        )?;
        let elsewhere = self.session.request(Method::PUT, &format!("{}/elsewhere", self.row.path), JSON, body).await?;
        expect_error(
            &elsewhere,
            400,
            &format!("the name of the object ({}) does not match the name on the URL (elsewhere)", self.name),
        )
    }

    async fn check_patch(&mut self) -> Result<()> {
        let object_path = format!("{}?fieldManager=first", self.object_path);
        let labels = json!({"metadata": {"labels": {"golden": "yes", "part": "golden"}, "annotations": {"a": null}}});
        let merged = self.patch(&object_path, MERGE, &labels).await?;
        expect_status(&merged, 200, "a merge patch")?;
        ensure!(merged.json().pointer("/metadata/annotations/a").is_none(), "the annotation is still there");
        let ops = json!([
            {"op": "test", "path": "/metadata/labels/golden", "value": "yes"},
            {"op": "add", "path": "/metadata/labels/json", "value": "patch"},
        ]);
        let patched = self.patch(&object_path, "application/json-patch+json", &ops).await?;
        expect_status(&patched, 200, "a JSON patch")?;
        ensure!(patched.json()["metadata"]["labels"]["json"] == "patch", "{}", text(&patched));
        let ops = json!([{"op": "test", "path": "/metadata/labels/golden", "value": "no"}]);
        expect_error(
            &self.patch(&object_path, "application/json-patch+json", &ops).await?,
            422,
            "the server rejected our request",
        )?;
        let replace = json!({"metadata": {"labels": {"$patch": "replace", "golden": "yes", "part": "golden"}}});
        let strategic = self.patch(&object_path, "application/strategic-merge-patch+json", &replace).await?;
        expect_status(&strategic, 200, "a strategic merge patch")?;
        ensure!(strategic.json()["metadata"]["labels"].get("json").is_none(), "{}", text(&strategic));
        let unknown = json!({"metadata": {"labels": {"x": "y"}}, "noSuchField": 1});
        let strict = self.patch(&format!("{object_path}&fieldValidation=Strict"), MERGE, &unknown).await?;
        expect_error(&strict, 422, "unknown field \"noSuchField\"")?;
        if let Some(fixed) = &self.row.immutable_patch {
            let response = self.patch(&object_path, MERGE, fixed).await?;
            expect_invalid(&response, &self.known.group_kind(), &self.name, &self.row.immutable_error_contains)
                .context("changing an immutable field")?;
        }
        Ok(())
    }

    async fn check_apply(&mut self) -> Result<()> {
        let object_path = self.object_path.clone();
        let second = format!("{}?fieldManager=second", self.object_path);
        let mut config = json!({"apiVersion": self.known.group_version, "kind": self.known.kind,
            "metadata": {"name": self.name, "labels": {"golden": "no"}}});
        expect_error(
            &self.patch(&object_path, APPLY, &config).await?,
            422,
            "fieldManager: Required value: is required for apply patch",
        )?;
        let lost = self.patch(&second, APPLY, &config).await?;
        expect_error(
            &lost,
            409,
            &format!("Apply failed with 1 conflict: conflict with \"{}\" using", self.label_manager),
        )?;
        let cause = &lost.json()["details"]["causes"][0];
        let field = (&cause["reason"], &cause["field"]);
        ensure!(
            field == (&json!("FieldManagerConflict"), &json!(".metadata.labels.golden")),
            "unexpected cause {cause}"
        );
        let forced = self.patch(&format!("{second}&force=true"), APPLY, &config).await?;
        expect_status(&forced, 200, "with force")?;
        ensure!(forced.json()["metadata"]["labels"]["golden"] == "no", "{}", text(&forced));
        config["metadata"]["labels"] = json!({});
        let without = self.patch(&second, APPLY, &config).await?;
        expect_status(&without, 200, "an empty apply")?;
        let labels = &without.json()["metadata"]["labels"];
        ensure!(labels.get("golden").is_none() && labels["part"] == "golden", "labels {labels}");
        let other = self.other.clone();
        let path = format!("{}?fieldManager=second", self.other_path);
        let created = self.patch(&path, APPLY, &other).await?;
        expect_status(&created, 201, "create by apply")?;
        let object_path = self.other_path.clone();
        self.wait_until_settled(&object_path).await?;
        let found = self.session.get(&object_path).await?;
        let again = self.patch(&path, APPLY, &other).await?;
        expect_status(&again, 200, "the same apply")?;
        ensure!(version(&again) == version(&found), "a repeated apply changed the resource version");
        let managed = &again.json()["metadata"]["managedFields"];
        ensure!(managed[0]["operation"] == "Apply" && managed[0]["manager"] == "second", "managed by {managed}");
        Ok(())
    }

    /// Only the status subresource changes the status, and it changes nothing else.
    async fn status(&mut self) -> Result<()> {
        let Some(status) = &self.row.status else {
            ensure!(!self.known.subresources.contains("status"), "the corpus has no status for this resource");
            return Ok(());
        };
        let before = self.session.get(&self.object_path).await?;
        let path = format!("{}/status", self.object_path);
        let below = self.session.get(&path).await?;
        ensure!(below.json() == before.json(), "GET of the status differs from the object: {}", text(&below));
        let change = json!({"status": status});
        let object_path = self.object_path.clone();
        let above = self.patch(&object_path, MERGE, &change).await?;
        expect_status(&above, 200, "in an update of the object")?;
        ensure!(
            above.json()["status"] == before.json()["status"],
            "an update of the main resource changed the status: {}",
            text(&above)
        );
        let changed = self.patch(&path, MERGE, &change).await?;
        expect_status(&changed, 200, "a change")?;
        let changed = changed.json();
        ensure!(contains(&changed["status"], status), "{} lacks {status}", changed["status"]);
        for same in ["/spec", "/metadata/generation", "/metadata/labels"] {
            ensure!(changed.pointer(same) == before.json().pointer(same), "a status update changed {same}");
        }
        let managed = changed["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
        ensure!(managed.iter().any(|m| m["subresource"] == "status"), "managed by {managed:?}");
        loop {
            let read = self.session.get(&path).await?;
            let again = self.session.request(Method::PUT, &path, JSON, read.body.clone()).await?;
            if again.status == 409 && self.row.async_field.is_some() {
                // The server's own controllers write it too.
                continue;
            }
            expect_status(&again, 200, "a no-op status update")?;
            ensure!(version(&again) == version(&read), "a no-op status update changed the version");
            return Ok(());
        }
    }

    /// Checks the remaining subresources.
    async fn check_subresources(&mut self) -> Result<()> {
        for step in &self.row.steps {
            let path = if step.sub.is_empty() {
                self.object_path.clone()
            } else {
                format!("{}/{}", self.object_path, step.sub)
            };
            let media = step.media.as_deref().unwrap_or(if step.method == "PATCH" { MERGE } else { JSON });
            let body = if step.body.is_null() { Bytes::new() } else { Bytes::from(step.body.to_string()) };
            let description = format!("{} {}", step.method, step.sub);
            let response = self.session.request(step.method.parse()?, &path, media, body).await?;
            expect_status(&response, step.status, &description)?;
            expect_fields(&response.json(), &step.expect).with_context(|| description.clone())?;
            if !step.error_contains.is_empty() {
                expect_error(&response, step.status, &step.error_contains).context(description)?;
            }
        }
        for sub in self.known.subresources.iter().filter(|sub| *sub != "status") {
            let is_covered = self.row.steps.iter().any(|s| s.sub.split(['?', '/']).next() == Some(sub));
            ensure!(is_covered, "the corpus has nothing for {sub}");
        }
        Ok(())
    }

    async fn check_delete(&mut self) -> Result<()> {
        let object_path = self.object_path.clone();
        let uid = self.session.get(&object_path).await?.json()["metadata"]["uid"].clone();
        let pinned = self.delete(&object_path, &json!({"preconditions": {"uid": "other"}})).await?;
        expect_error(
            &pinned,
            409,
            &format!(
                "the UID in the precondition (other) does not match the UID in record ({}). \
                 The object might have been deleted and then recreated",
                uid.as_str().unwrap_or_default()
            ),
        )?;
        expect_status(&self.delete(&object_path, &json!({"dryRun": ["All"]})).await?, 200, "a dry run")?;
        let left = self.session.get(&object_path).await?;
        ensure!(
            left.status == 200 && left.json()["metadata"].get("deletionTimestamp").is_none(),
            "a dry run deleted it"
        );
        let gone = self.delete(&object_path, &json!({"gracePeriodSeconds": 0})).await?;
        expect_status(&gone, 200, "a delete")?;
        let response = gone.json();
        // A finalizer of the server's own may be done by now.
        let had_finalizers = response["metadata"]["finalizers"].is_array();
        if self.finalize(&object_path).await?
            && !had_finalizers
            && !DELETE_RETURNS_OBJECT.contains(&self.resource.as_str())
        {
            let plural = self.row.path.rsplit('/').next().unwrap_or_default();
            let details = &response["details"];
            ensure!(response["kind"] == "Status" && response["status"] == "Success", "{response}");
            ensure!(
                details["name"] == self.name.as_str() && details["kind"] == plural && details["uid"] == uid,
                "{response}"
            );
        } else {
            ensure!(response["kind"] == self.known.kind.as_str() && response["metadata"]["uid"] == uid, "{response}");
        }
        let missing = self.delete(&object_path, &json!({})).await?;
        expect_error(&missing, 404, &format!("{} \"{}\" not found", self.resource, self.name))
    }

    /// Returns whether a deleted object is gone. If not, finalizes it as a controller would.
    async fn finalize(&mut self, object_path: &str) -> Result<bool> {
        let found = self.session.get(object_path).await?;
        if found.status == 404 {
            return Ok(true);
        }
        ensure!(
            found.json()["metadata"]["deletionTimestamp"].is_string(),
            "the object is neither deleted nor terminating: {}",
            text(&found)
        );
        if found.json()["metadata"]["finalizers"].is_array() {
            let patched = self.patch(object_path, MERGE, &json!({"metadata": {"finalizers": null}})).await?;
            // The server finalizes a CustomResourceDefinition itself.
            if patched.status == 404 && self.row.async_field.is_some() {
                return Ok(true);
            }
            expect_status(&patched, 200, "removing finalizers")?;
        }
        if self.known.subresources.contains("finalize") {
            let mut object = found.json();
            object["spec"] = json!({});
            let body = Bytes::from(object.to_string());
            expect_status(
                &self.session.request(Method::PUT, &format!("{object_path}/finalize"), JSON, body).await?,
                200,
                "finalize",
            )?;
        }
        expect_status(&self.session.get(object_path).await?, 404, "after finalization")?;
        Ok(false)
    }

    async fn check_delete_collection(&mut self) -> Result<()> {
        let at = format!("{}?labelSelector=part%3Dgolden", self.row.path);
        let other = self.other_path.clone();
        if !self.known.can("deletecollection") {
            expect_status(&self.delete(&at, &json!({})).await?, 405, "without the verb")?;
            expect_status(&self.delete(&other, &json!({})).await?, 200, "one by one")?;
            return self.finalize(&other).await.map(drop);
        }
        expect_status(&self.delete(&at, &json!({"dryRun": ["All"]})).await?, 200, "a dry run")?;
        expect_status(&self.session.get(&other).await?, 200, "after a dry run")?;
        let response = self.delete(&at, &json!({"gracePeriodSeconds": 0})).await?;
        expect_status(&response, 200, "all")?;
        let list = response.json();
        ensure!(list["kind"] == format!("{}List", self.known.kind), "unexpected kind in {list}");
        ensure!(list["items"][0]["metadata"]["name"] == self.other["metadata"]["name"], "{list}");
        self.finalize(&other).await.map(drop)
    }
}

pub fn version(response: &Reply) -> Value {
    response.json()["metadata"]["resourceVersion"].clone()
}

/// Tells whether `part` is a subset of `whole`.
fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => {
            part.iter().all(|(key, part)| whole.get(key).is_some_and(|whole| contains(whole, part)))
        }
        (Value::Array(whole), Value::Array(part)) => {
            part.iter().all(|part| whole.iter().any(|whole| contains(whole, part)))
        }
        _ => whole == part,
    }
}

/// A watch started before the creation delivers all events in order.
async fn check_watch(server: &Server, lifecycle: &Lifecycle<'_>, from: &str) -> Result<()> {
    let selector = format!("fieldSelector=metadata.name%3D{}", lifecycle.name);
    let path = format!("{}?watch=true&resourceVersion={from}&{selector}", lifecycle.row.path);
    let mut watcher = server.open().await?;
    let mut events = watcher.watch(&path).await?;
    let mut last = 0;
    let mut seen: Vec<String> = Vec::new();
    while seen.last().is_none_or(|kind| kind != "DELETED") {
        let event = events.next().await?;
        let object = &event["object"];
        ensure!(
            object["kind"] == lifecycle.known.kind.as_str() && object["metadata"]["name"] == lifecycle.name.as_str(),
            "{event}"
        );
        let version: u64 = object["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?;
        ensure!(version > last, "version {version} after {last}");
        last = version;
        seen.push(event["type"].as_str().unwrap_or_default().to_owned());
    }
    let between = &seen[1..seen.len() - 1];
    ensure!(seen[0] == "ADDED" && !between.is_empty() && between.iter().all(|kind| kind == "MODIFIED"), "{seen:?}");
    Ok(())
}
