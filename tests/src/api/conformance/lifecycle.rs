//! The lifecycle that upstream tests for most resources, from discovery to deletecollection. `lifecycles.json` lists
//! the resources and the upstream tests that this covers.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use apimachinery::{meta, patch};
use client::{Client, ListParams, Patch, Resource, WatchKind};
use serde::Deserialize;
use serde_json::{Value, json};

use super::fixture::{Fixture, Watch, expect_newer, expect_rejected, expect_subset};

const TABLE: &str = include_str!("lifecycles.json");
const VERBS: [&str; 8] = ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Row {
    /// Upstream tests covered by this lifecycle.
    pub tests: Vec<String>,
    /// Group and version, then the resource.
    resource: [String; 2],
    object: Value,
    /// Names of the three objects, if the resource restricts names.
    names: Option<[String; 3]>,
    /// Changes made by a strategic merge patch, besides a label.
    #[serde(default)]
    patch: Value,
    /// Changes made by an update, besides an annotation.
    #[serde(default)]
    update: Value,
    /// A change to immutable fields.
    #[serde(default)]
    immutable_patch: Value,
    /// Status changes: first by patch, then by update.
    status: Option<[Value; 2]>,
    /// Set if a deleted object remains until a controller releases it.
    #[serde(default)]
    lingers: bool,
}

impl Row {
    pub fn plural(&self) -> &str {
        &self.resource[1]
    }
}

pub fn rows() -> Result<Vec<Row>> {
    serde_json::from_str(TABLE).context("lifecycles.json")
}

/// Returns the initial object of a resource's lifecycle.
pub fn object_of(plural: &str) -> Result<Value> {
    let row = rows()?.into_iter().find(|row| row.plural() == plural);
    Ok(row.with_context(|| format!("no lifecycle is defined for {plural}"))?.object)
}

struct Lifecycle<'a> {
    fixture: &'a Fixture,
    row: &'a Row,
    resource: Resource<'a>,
    names: Vec<String>,
    /// Responses to writes, by resource version.
    responses: BTreeMap<String, Value>,
}

pub async fn run(fixture: &Fixture, row: &Row) -> Result<()> {
    let [group_version, plural] = &row.resource;
    let (group, version) = meta::group_version(group_version);
    let (kind, namespaced) =
        discover(fixture, group, version, plural, row.status.is_some()).await.context("discovery")?;
    let resource = Resource { group, version, plural, kind: &kind, namespaced };
    let mut lifecycle = Lifecycle { fixture, row, resource, names: Vec::new(), responses: BTreeMap::new() };
    let before = fixture.client.list(resource, fixture.scope(), &ListParams::default()).await?.resource_version;
    let mut watches = Vec::new();
    for namespace in [fixture.scope(), None] {
        // An unread watch would block other requests on its connection.
        let client = Client::from_kubeconfig(&fixture.kubeconfig)?;
        watches.push(Watch::start(&client, resource, namespace, &lifecycle.all(), &before).await?);
    }
    lifecycle.check_create().await.context("create")?;
    lifecycle.check_update().await.context("update")?;
    if let Some(status) = &row.status {
        lifecycle.status(status).await.context("status subresource")?;
    }
    lifecycle.check_delete().await.context("delete")?;
    for mut watch in watches {
        lifecycle.check_watch(&mut watch).await.context("watch")?;
    }
    Ok(())
}

/// Returns a resource's kind and whether it is namespaced, checking that three discovery documents agree.
async fn discover(fixture: &Fixture, group: &str, version: &str, plural: &str, status: bool) -> Result<(String, bool)> {
    let mut path = format!("/api/{version}");
    if !group.is_empty() {
        let groups = fixture.client.get_raw("/apis").await?;
        let of_all = groups["groups"].as_array().into_iter().flatten().find(|found| found["name"] == group);
        let own = fixture.client.get_raw(&format!("/apis/{group}")).await?;
        for document in [of_all.context("the group is not listed")?, &own] {
            let mut versions = document["versions"].as_array().into_iter().flatten();
            ensure!(versions.any(|found| found["version"] == version), "no {version} in {document}");
        }
        path = format!("/apis/{group}/{version}");
    }
    let document = fixture.client.get_raw(&path).await?;
    let find = |name: &str| document["resources"].as_array().into_iter().flatten().find(|found| found["name"] == name);
    ensure!(!status || find(&format!("{plural}/status")).is_some(), "{path} lists no status of {plural}");
    let found = find(plural).with_context(|| format!("{path} lists no {plural}"))?;
    let verbs = |verb: &&str| found["verbs"].as_array().into_iter().flatten().any(|found| found == verb);
    ensure!(VERBS.iter().all(verbs), "{found}");
    Ok((found["kind"].as_str().unwrap_or_default().to_owned(), found["namespaced"] == true))
}

impl Lifecycle<'_> {
    /// Selects the objects of this lifecycle in all namespaces.
    fn all(&self) -> String {
        format!("lifecycle={}", self.fixture.namespace)
    }

    fn object(&self, number: usize) -> Result<Value> {
        let own = &self.fixture.namespace;
        let name = match &self.row.names {
            Some(names) => json!({"name": names[number]}),
            None if number == 1 => json!({"generateName": format!("{own}-")}),
            None => json!({"name": format!("{own}-{number}")}),
        };
        let labels = json!({"metadata": {"labels": {"lifecycle": own, "number": number.to_string()}}});
        let object = serde_json::from_str(&self.row.object.to_string().replace("{here}", own))?;
        Ok(patch::merge(patch::merge(object, &labels)?, &json!({"metadata": name}))?)
    }

    /// Records the response to a write.
    fn record_write(&mut self, response: Value) {
        self.responses.insert(meta::resource_version(&response).to_owned(), response);
    }

    async fn check_create(&mut self) -> Result<()> {
        for number in 0..3 {
            let created = self.fixture.create(self.resource, &self.object(number)?).await?;
            expect_subset(&created, &json!({"apiVersion": self.resource.api_version(), "kind": self.resource.kind}))?;
            expect_newer(&json!({"metadata": {"resourceVersion": "1"}}), &created)?;
            self.names.push(meta::name(&created).to_owned());
            self.record_write(created);
        }
        let again = self.fixture.create(self.resource, &self.object(0)?).await;
        let message = expect_rejected(again, 409)?;
        ensure!(message.contains("already exists"), "{message}");
        let found = self.fixture.get(self.resource, &self.names[0]).await?;
        ensure!(
            self.responses.values().any(|created| meta::uid(created) == meta::uid(&found)),
            "got a different object: {found}"
        );
        let everywhere = ListParams { label_selector: self.all(), ..ListParams::default() };
        let everywhere = self.fixture.client.list(self.resource, None, &everywhere).await?.items;
        ensure!(everywhere.len() == 3, "{} in all namespaces", everywhere.len());
        self.expect_remaining(3).await
    }

    async fn check_update(&mut self) -> Result<()> {
        let fixture = self.fixture;
        let resource = self.resource;
        let name = self.names[0].clone();
        let before = fixture.get(resource, &name).await?;
        let expected = patch::merge(json!({"metadata": {"labels": {"patched": "true"}}}), &or_empty(&self.row.patch))?;
        let patched = fixture.patch(resource, &name, None, Patch::Strategic(expected.clone())).await?;
        expect_subset(&patched, &expected)?;
        expect_newer(&before, &patched)?;
        let expected = json!({"metadata": {"annotations": {"patched": "true"}}});
        let merged = fixture.patch(resource, &name, None, Patch::Merge(expected.clone())).await?;
        expect_subset(&merged, &expected)?;
        expect_newer(&patched, &merged)?;
        let expected =
            patch::merge(json!({"metadata": {"annotations": {"updated": "true"}}}), &or_empty(&self.row.update))?;
        let updated = fixture.change(resource, &name, None, |object| merge_into(object, &expected)).await?;
        expect_subset(&updated, &expected)?;
        expect_newer(&merged, &updated)?;
        if !self.row.immutable_patch.is_null() {
            expect_rejected(
                fixture.patch(resource, &name, None, Patch::Strategic(self.row.immutable_patch.clone())).await,
                422,
            )?;
            expect_rejected(
                fixture.change(resource, &name, None, |object| merge_into(object, &self.row.immutable_patch)).await,
                422,
            )?;
        }
        for response in [patched, merged, updated] {
            self.record_write(response);
        }
        Ok(())
    }

    async fn status(&mut self, [first, second]: &[Value; 2]) -> Result<()> {
        let fixture = self.fixture;
        let resource = self.resource;
        let name = self.names[0].clone();
        let whole = fixture.get(resource, &name).await?;
        let read = fixture.client.get_raw(&resource.path(fixture.scope(), Some(&name), Some("status"))).await?;
        let same = json!({"kind": resource.kind, "metadata": {"uid": meta::uid(&whole)}});
        expect_subset(&read, &same)?;
        let expected = json!({"status": first});
        let patched = fixture.patch(resource, &name, Some("status"), Patch::Merge(expected.clone())).await?;
        expect_subset(&patched, &expected)?;
        let expected = json!({"status": second});
        let updated = fixture.change(resource, &name, Some("status"), |object| merge_into(object, &expected)).await?;
        expect_subset(&updated, &expected)?;
        ensure!(updated["spec"] == whole["spec"], "the spec has changed: {updated}");
        for response in [patched, updated] {
            self.record_write(response);
        }
        Ok(())
    }

    async fn check_delete(&self) -> Result<()> {
        let first = &self.names[0];
        self.fixture.delete(self.resource, first).await?;
        if self.row.lingers {
            self.fixture.until(self.resource, first, Value::is_null).await?;
        }
        expect_rejected(self.fixture.get(self.resource, first).await, 404)?;
        self.expect_remaining(2).await?;
        self.fixture.delete_all(self.resource, &format!("{},number=1", self.all())).await?;
        self.expect_remaining(1).await?;
        self.fixture.delete_all(self.resource, &self.all()).await?;
        self.expect_remaining(0).await
    }

    /// Asserts that `count` objects remain.
    async fn expect_remaining(&self, count: usize) -> Result<()> {
        if self.row.lingers {
            let all = ListParams { label_selector: self.all(), ..ListParams::default() };
            return self.fixture.until_listed(self.resource, all, |found| found.len() == count).await.map(drop);
        }
        let found = self.fixture.list(self.resource, &self.all()).await?;
        ensure!(found.len() == count, "{} instead of {count}", found.len());
        Ok(())
    }

    /// A watch delivers each change once, in order, with the object that the write returned.
    async fn check_watch(&self, watch: &mut Watch) -> Result<()> {
        let mut last = json!({"metadata": {"resourceVersion": "1"}});
        let mut seen = BTreeMap::new();
        let mut ends = 0;
        while ends < 3 {
            let event = watch.next().await?;
            expect_newer(&last, &event.object)?;
            let name = meta::name(&event.object).to_owned();
            let before = seen.insert(name, event.kind);
            let matches = match event.kind {
                WatchKind::Added => before.is_none(),
                _ => before.is_some_and(|kind| kind != WatchKind::Deleted),
            };
            ensure!(matches, "{:?} after {before:?}: {}", event.kind, event.object);
            let written = self.responses.get(meta::resource_version(&event.object));
            let same = event.kind == WatchKind::Deleted || written.is_none_or(|written| *written == event.object);
            ensure!(same, "{} instead of {written:?}", event.object);
            ends += usize::from(event.kind == WatchKind::Deleted);
            last = event.object;
        }
        Ok(())
    }
}

fn or_empty(change: &Value) -> Value {
    if change.is_null() { json!({}) } else { change.clone() }
}

fn merge_into(object: &mut Value, change: &Value) {
    if let Ok(merged) = patch::merge(object.take(), change) {
        *object = merged;
    }
}
