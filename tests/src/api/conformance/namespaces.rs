//! Namespace subresources and cascading deletion.

use anyhow::{Result, ensure};
use client::Patch;
use client::resource::{NAMESPACES, SERVICES};
use serde_json::{Value, json};

use super::fixture::{Fixture, expect_newer, expect_rejected, expect_subset};
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-api-machinery] Namespaces should ensure that all services are removed when a namespace is deleted [Serial]" => deletion_removes_services(),
    "[sig-api-machinery] Namespaces should apply a finalizer to a Namespace [Serial]" => finalizer(),
    "[sig-api-machinery] Namespaces should apply changes to a namespace status [Serial]" => status(),
    "[sig-api-machinery] Namespaces should apply an update to a Namespace [Serial]" => update_and_patch(),
    "[sig-api-machinery] Namespaces should patch a Namespace [Serial]" => update_and_patch(),
};

async fn deletion_removes_services(fixture: Fixture) -> Result<()> {
    let service = json!({"metadata": {"name": "test-service"},
                         "spec": {"selector": {"foo": "bar"}, "ports": [{"port": 80, "targetPort": 80}]}});
    fixture.create(SERVICES, &service).await?;
    fixture.delete(NAMESPACES, &fixture.namespace).await?;
    fixture.until(NAMESPACES, &fixture.namespace, Value::is_null).await?;
    fixture.create(NAMESPACES, &json!({"metadata": {"name": fixture.namespace}})).await?;
    expect_rejected(fixture.get(SERVICES, "test-service").await, 404).map(drop)
}

async fn finalizer(fixture: Fixture) -> Result<()> {
    for finalizers in [json!(["kubernetes", "e2e.example.com/fakeFinalizer"]), json!(["kubernetes"])] {
        let change = |namespace: &mut Value| namespace["spec"]["finalizers"] = finalizers.clone();
        let response = fixture.change(NAMESPACES, &fixture.namespace, Some("finalize"), change).await?;
        ensure!(response["spec"]["finalizers"] == finalizers, "{response}");
        let found = fixture.get(NAMESPACES, &fixture.namespace).await?;
        ensure!(found["spec"]["finalizers"] == finalizers, "{found}");
    }
    Ok(())
}

async fn status(fixture: Fixture) -> Result<()> {
    let name = &fixture.namespace;
    let read = fixture.client.get_raw(&NAMESPACES.path(None, Some(name), Some("status"))).await?;
    expect_subset(&read, &json!({"kind": "Namespace", "status": {"phase": "Active"}}))?;
    let condition = |kind: &str| json!({"type": kind, "status": "True", "reason": "E2E", "message": "Set by a test"});
    let expected = json!({"metadata": {"annotations": {"e2e-patched-ns-status": name}},
                        "status": {"conditions": [condition("StatusPatch")]}});
    let patched = fixture.patch(NAMESPACES, name, Some("status"), Patch::Merge(expected.clone())).await?;
    expect_subset(&patched, &expected)?;
    let both = json!([condition("StatusPatch"), condition("StatusUpdate")]);
    let updated =
        fixture.change(NAMESPACES, name, Some("status"), |object| object["status"]["conditions"] = both.clone());
    expect_subset(&updated.await?, &json!({"status": {"phase": "Active", "conditions": both}}))
}

async fn update_and_patch(fixture: Fixture) -> Result<()> {
    let name = &fixture.namespace;
    let before = fixture.get(NAMESPACES, &fixture.namespace).await?;
    let expected = json!({"metadata": {"labels": {"test": "patched"}}});
    let patched = fixture.patch(NAMESPACES, name, None, Patch::Strategic(expected.clone())).await?;
    expect_subset(&patched, &expected)?;
    expect_newer(&before, &patched)?;
    let updated =
        fixture.change(NAMESPACES, name, None, |object| object["metadata"]["labels"]["test"] = json!("updated"));
    expect_subset(&updated.await?, &json!({"metadata": {"labels": {"test": "updated"}}}))?;
    expect_subset(&fixture.get(NAMESPACES, name).await?, &json!({"metadata": {"labels": {"test": "updated"}}}))
}
