//! Garbage collection, namespace deletion and cluster credentials.

use anyhow::{Result, ensure};
use client::resource::{CONFIGMAPS, EVENTS, NAMESPACES, PODS, SECRETS};
use client::{DeleteParams, ListParams, Patch, Resource};
use serde_json::{Value, json};

use super::{Fixture, PROPAGATION_TIMEOUT, from_now, idle_template};
use crate::control::bad_input::within;

const PRIORITYCLASSES: Resource<'static> =
    Resource::new("scheduling.k8s.io", "v1", "priorityclasses", "PriorityClass", false);

fn map(name: &str, owners: &[&Value]) -> Value {
    let reference = |owner: &&Value| {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"],
               "blockOwnerDeletion": true})
    };
    json!({"metadata": {"name": name, "ownerReferences": owners.iter().map(reference).collect::<Vec<_>>()}})
}

pub(super) async fn ring_of_owners(fixture: &Fixture) -> Result<()> {
    let first = fixture.create(CONFIGMAPS, map("first", &[])).await?;
    let second = fixture.create(CONFIGMAPS, map("second", &[&first])).await?;
    let third = fixture.create(CONFIGMAPS, map("third", &[&second])).await?;
    let closed = json!({"metadata": {"ownerReferences": map("", &[&third])["metadata"]["ownerReferences"]}});
    fixture.merge(CONFIGMAPS, "first", closed).await?;
    fixture.delete(CONFIGMAPS, "first", "Foreground").await?;
    for name in ["first", "second", "third"] {
        fixture.until_gone(CONFIGMAPS, name).await?;
    }
    Ok(())
}

pub(super) async fn one_owner_stays(fixture: &Fixture) -> Result<()> {
    let stays = fixture.create(CONFIGMAPS, map("stays", &[])).await?;
    let goes = fixture.create(CONFIGMAPS, map("goes", &[])).await?;
    fixture.create(CONFIGMAPS, map("owned", &[&goes, &stays])).await?;
    fixture.delete(CONFIGMAPS, "goes", "Foreground").await?;
    fixture.until_gone(CONFIGMAPS, "goes").await?;
    let left = map("", &[&stays])["metadata"]["ownerReferences"].clone();
    let expected = [("/metadata/ownerReferences", left), ("/metadata/deletionTimestamp", Value::Null)];
    fixture.until(CONFIGMAPS, "owned", &expected).await?;
    Ok(())
}

/// A dependent with an invalid owner reference is deleted, with an event if the owner is in another namespace. Valid
/// dependents stay, as does a cluster-scoped one, whose owner cannot be resolved.
pub(super) async fn wrong_owners(fixture: &Fixture) -> Result<()> {
    let elsewhere = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "owner"}});
    let elsewhere = fixture.client.create(CONFIGMAPS, Some("default"), &elsewhere).await?;
    let owner = fixture.create(CONFIGMAPS, map("owner", &[])).await?;
    let wrong = |field: &str, value: &str| {
        let mut object = map(field, &[&owner]);
        object["metadata"]["ownerReferences"][0][field] = value.into();
        object
    };
    fixture.create(CONFIGMAPS, map("right", &[&owner])).await?;
    fixture.create(CONFIGMAPS, map("far", &[&elsewhere])).await?;
    fixture.create(CONFIGMAPS, wrong("name", "another")).await?;
    fixture.create(CONFIGMAPS, wrong("kind", "Secret")).await?;
    fixture.create(CONFIGMAPS, wrong("uid", "0b6d5a8e-7a4e-4b43-93a8-6a3f0c0d1e2f")).await?;
    let mut global = map("wrong-owner", &[&owner]);
    global["value"] = 1.into();
    fixture.create(PRIORITYCLASSES, global).await?;
    for name in ["far", "name", "kind", "uid"] {
        fixture.until_gone(CONFIGMAPS, name).await?;
    }
    for (namespace, about, expected) in [
        (fixture.namespace.as_str(), "far", format!("does not exist in namespace {:?}", fixture.namespace)),
        ("default", "wrong-owner", "does not exist in namespace \"\"".to_owned()),
    ] {
        within(PROPAGATION_TIMEOUT, &format!("an event about {about}"), async || {
            let events = fixture.client.list(EVENTS, Some(namespace), &ListParams::default()).await?.items;
            let is_expected = |e: &Value| {
                e["reason"] == "OwnerRefInvalidNamespace"
                    && e["involvedObject"]["name"] == about
                    && e["message"].as_str().is_some_and(|message| message.ends_with(&expected))
            };
            ensure!(events.iter().any(is_expected), "{:?}", events.iter().map(|e| &e["message"]).collect::<Vec<_>>());
            Ok(())
        })
        .await?;
    }
    fixture.get(PRIORITYCLASSES, "wrong-owner").await?;
    fixture.get(CONFIGMAPS, "right").await?;
    fixture.delete(PRIORITYCLASSES, "wrong-owner", "Background").await?;
    fixture.client.delete(CONFIGMAPS, Some("default"), "owner", &DeleteParams::default()).await?;
    Ok(())
}

/// Namespace deletion removes pods first, since they may need the other objects.
pub(super) async fn namespace_order(fixture: &Fixture) -> Result<()> {
    let mut held = idle_template("held");
    held["metadata"]["name"] = "held".into();
    held["metadata"]["finalizers"] = json!(["example.com/held"]);
    fixture.create(PODS, held).await?;
    fixture.create(CONFIGMAPS, map("needed", &[])).await?;
    fixture.delete(NAMESPACES, &fixture.namespace, "Background").await?;
    let failure = ["NamespaceDeletionContentFailure", "True", "ContentDeletionFailed"];
    fixture.condition(NAMESPACES, &fixture.namespace, failure).await?;
    fixture.until(CONFIGMAPS, "needed", &[("/metadata/deletionTimestamp", Value::Null)]).await?;
    fixture.merge(PODS, "held", json!({"metadata": {"finalizers": null}})).await?;
    fixture.until_gone(NAMESPACES, &fixture.namespace).await
}

pub(super) async fn root_certificate(fixture: &Fixture) -> Result<()> {
    const NAME: &str = "kube-root-ca.crt";
    let intact = within(PROPAGATION_TIMEOUT, "the certificate", async || fixture.get(CONFIGMAPS, NAME).await).await?;
    fixture.merge(CONFIGMAPS, NAME, json!({"data": {"ca.crt": "another"}})).await?;
    fixture.until(CONFIGMAPS, NAME, &[("/data", intact["data"].clone())]).await?;
    fixture.delete(CONFIGMAPS, NAME, "Background").await?;
    within(PROPAGATION_TIMEOUT, "the certificate is there again", async || {
        let again = fixture.get(CONFIGMAPS, NAME).await?;
        ensure!(again["data"] == intact["data"], "{}", again["data"]);
        Ok(())
    })
    .await
}

/// A bootstrap token signs cluster-info and is deleted when it expires.
pub(super) async fn bootstrap_tokens(fixture: &Fixture) -> Result<()> {
    let component = Some("kube-system");
    let public = Some("kube-public");
    let info = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cluster-info"},
                      "data": {"kubeconfig": "a text to sign"}});
    fixture.client.create(CONFIGMAPS, public, &info).await?;
    let mut token = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bootstrap-token-abcdef"},
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-signing": "true"}});
    token["stringData"]["expiration"] = from_now(600)?.into();
    fixture.client.create(SECRETS, component, &token).await?;
    let signed = async || {
        let info = fixture.client.get(CONFIGMAPS, public, "cluster-info").await?;
        anyhow::Ok(info["data"]["jws-kubeconfig-abcdef"].is_string())
    };
    within(PROPAGATION_TIMEOUT, "a signature", async || {
        ensure!(signed().await?, "cluster-info is not signed");
        Ok(())
    })
    .await?;
    let expires = Patch::Merge(json!({"stringData": {"expiration": from_now(1)?}}));
    fixture.client.patch(SECRETS, component, "bootstrap-token-abcdef", None, &expires).await?;
    within(PROPAGATION_TIMEOUT, "the token and its signature are gone", async || {
        let found = fixture.client.get(SECRETS, component, "bootstrap-token-abcdef").await;
        ensure!(found.is_err_and(|error| error.is_not_found()), "the token still exists");
        ensure!(!signed().await?, "the signature still exists");
        Ok(())
    })
    .await?;
    fixture.client.delete(CONFIGMAPS, public, "cluster-info", &DeleteParams::default()).await?;
    Ok(())
}
