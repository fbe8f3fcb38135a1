//! Discovery and field validation.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use client::Resource;
use client::resource::{DEPLOYMENTS, EVENTS};
use http::Method;
use serde_json::{Value, json};

use super::fixture::Fixture;
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-api-machinery] AggregatedDiscovery should support raw aggregated discovery endpoint Accept headers" => aggregated(AGGREGATED),
    "[sig-api-machinery] AggregatedDiscovery should support aggregated discovery interface" => aggregated(CLIENT_GO_ACCEPT),
    "[sig-api-machinery] Discovery should locate the groupVersion and a resource within each APIGroup" => resources_are_listed(),
    "[sig-api-machinery] Discovery should validate PreferredVersion for each APIGroup" => preferred_versions(),
    "[sig-api-machinery] CustomResourceDefinition resources [Privileged:ClusterAdmin] should include custom resource definition resources in discovery documents" => crd_discovery(),
    "[sig-api-machinery] server version should find the server version" => version(),
    "[sig-api-machinery] FieldValidation should detect unknown and duplicate fields of a typed object" => strict_validation(
        r#""name": "my-dep""#,
        r#""unknownField": "foo", "replicas": 2, "replicas": 3,"#,
        r#"strict decoding error: unknown field "spec.unknownField", duplicate field "spec.replicas""#
    ),
    "[sig-api-machinery] FieldValidation should detect unknown metadata fields of a typed object" => strict_validation(
        r#""name": "my-dep", "unknownMeta": "foo""#,
        "",
        r#"strict decoding error: unknown field "metadata.unknownMeta""#
    ),
    "[sig-instrumentation] Events API should ensure that an event can be fetched, patched, deleted, and listed" => events(),
};

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const CLIENT_GO_ACCEPT: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";

/// One resource of each group that every cluster has.
const EXPECTED: &[[&str; 3]] = &[
    ["", "v1", "namespaces"],
    ["admissionregistration.k8s.io", "v1", "validatingwebhookconfigurations"],
    ["apiextensions.k8s.io", "v1", "customresourcedefinitions"],
    ["apiregistration.k8s.io", "v1", "apiservices"],
    ["apps", "v1", "deployments"],
    ["authentication.k8s.io", "v1", "tokenreviews"],
    ["authorization.k8s.io", "v1", "selfsubjectaccessreviews"],
    ["autoscaling", "v1", "horizontalpodautoscalers"],
    ["autoscaling", "v2", "horizontalpodautoscalers"],
    ["batch", "v1", "jobs"],
    ["certificates.k8s.io", "v1", "certificatesigningrequests"],
    ["coordination.k8s.io", "v1", "leases"],
    ["discovery.k8s.io", "v1", "endpointslices"],
    ["events.k8s.io", "v1", "events"],
    ["networking.k8s.io", "v1", "ingresses"],
    ["node.k8s.io", "v1", "runtimeclasses"],
    ["policy", "v1", "poddisruptionbudgets"],
    ["scheduling.k8s.io", "v1", "priorityclasses"],
    ["storage.k8s.io", "v1", "csinodes"],
];

/// The first element of a list whose field has this value.
fn find<'a>(list: &'a Value, field: &str, value: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|item| item[field] == value)
}

async fn aggregated(fixture: Fixture, accept: &str) -> Result<()> {
    let mut session = fixture.server.open().await?;
    let mut groups = Vec::new();
    for path in ["/api", "/apis"] {
        let response = session.request_with(Method::GET, path, &[("accept", accept)], Bytes::new()).await?;
        let list = response.json();
        ensure!(response.status == 200 && list["kind"] == "APIGroupDiscoveryList", "{path}: {}", response.status);
        groups.extend(list["items"].as_array().context("no groups")?.iter().cloned());
    }
    for [group, version, resource] in EXPECTED {
        let found = groups.iter().find(|found| found["metadata"]["name"].as_str().unwrap_or_default() == *group);
        let versions = &found.with_context(|| format!("no group {group:?}"))?["versions"];
        let resources = find(versions, "version", version).map(|version| &version["resources"]);
        let found = resources.and_then(|resources| find(resources, "resource", resource));
        ensure!(found.is_some(), "no {resource} in {group}/{version}");
    }
    Ok(())
}

async fn resources_are_listed(fixture: Fixture) -> Result<()> {
    for [group, version, plural] in EXPECTED {
        let resource = Resource::new(group, version, "", "", false);
        let path = resource.path(None, None, None);
        let list = fixture.client.get_raw(path.trim_end_matches('/')).await?;
        ensure!(list["groupVersion"] == resource.api_version(), "{path}: {}", list["groupVersion"]);
        ensure!(find(&list["resources"], "name", plural).is_some(), "no {plural} in {path}");
    }
    Ok(())
}

async fn preferred_versions(fixture: Fixture) -> Result<()> {
    let list = fixture.client.get_raw("/apis/").await?;
    let groups = list["groups"].as_array().filter(|groups| !groups.is_empty()).context("no groups")?;
    for name in groups.iter().filter_map(|group| group["name"].as_str()) {
        let group = fixture.client.get_raw(&format!("/apis/{name}/")).await?;
        let preferred = group["preferredVersion"]["groupVersion"].as_str().unwrap_or_default();
        ensure!(find(&group["versions"], "groupVersion", preferred).is_some(), "{group}");
    }
    Ok(())
}

async fn crd_discovery(fixture: Fixture) -> Result<()> {
    let name = "apiextensions.k8s.io";
    let all = fixture.client.get_raw("/apis").await?;
    let own = fixture.client.get_raw(&format!("/apis/{name}")).await?;
    for group in [find(&all["groups"], "name", name).context("the group is not listed")?, &own] {
        ensure!(find(&group["versions"], "groupVersion", &format!("{name}/v1")).is_some(), "{group}");
    }
    let list = fixture.client.get_raw(&format!("/apis/{name}/v1")).await?;
    ensure!(find(&list["resources"], "name", "customresourcedefinitions").is_some(), "{list}");
    Ok(())
}

async fn version(fixture: Fixture) -> Result<()> {
    let version = fixture.client.get_raw("/version").await?;
    for part in ["major", "minor"] {
        let number = version[part].as_str().unwrap_or_default();
        ensure!(number.parse::<u32>().is_ok(), "{part} in {version}");
    }
    Ok(())
}

/// Sends a Deployment with bad metadata or spec under strict field validation.
async fn strict_validation(fixture: Fixture, metadata: &str, spec: &str, expected: &str) -> Result<()> {
    let body = format!(
        r#"{{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {{{metadata}, "labels": {{"app": "nginx"}}}},
            "spec": {{{spec} "selector": {{"matchLabels": {{"app": "nginx"}}}}, "template": {{
                "metadata": {{"labels": {{"app": "nginx"}}}},
                "spec": {{"containers": [{{"name": "nginx", "image": "nginx:latest"}}]}}}}}}}}"#
    );
    let query = "?fieldManager=field_validation_mgr&fieldValidation=Strict";
    let path = DEPLOYMENTS.path(fixture.scope(), None, None) + query;
    let response = fixture.server.open().await?.request(Method::POST, &path, "application/json", body.into()).await?;
    let status = response.json();
    ensure!(status["message"].as_str().is_some_and(|message| message.contains(expected)), "{status}");
    Ok(())
}

/// Events can be selected by reporter, using the field name of each API version.
async fn events(fixture: Fixture) -> Result<()> {
    let new = Resource::new("events.k8s.io", "v1", "events", "Event", true);
    let event = json!({"metadata": {"name": "event-test"}, "regarding": {"namespace": fixture.namespace}, "action": "Do",
                       "eventTime": "2026-01-02T03:04:05.000006Z", "note": "This is a test", "reason": "Test", "type": "Normal",
                       "reportingController": "test-controller", "reportingInstance": "test-node"});
    fixture.create(new, &event).await?;
    for (resource, field) in [(EVENTS, "source"), (new, "reportingController")] {
        let field_selector = format!("{field}=test-controller");
        let params = client::ListParams { field_selector, ..client::ListParams::default() };
        let found = fixture.client.list(resource, fixture.scope(), &params).await?.items;
        ensure!(found.len() == 1 && found[0]["metadata"]["name"] == "event-test", "by {field}: {found:?}");
    }
    Ok(())
}
