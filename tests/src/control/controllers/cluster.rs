//! Garbage collection, namespace deletion and cluster credentials.

use anyhow::{Result, ensure};
use client::resource::{CONFIGMAPS, EVENTS, NAMESPACES, PODS, SECRETS};
use client::{DeleteParams, ListParams, Patch, Resource};
use serde_json::{Value, json};

use super::{SOON, Stage, from_now, idle_template};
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

pub(super) async fn ring_of_owners(stage: &Stage) -> Result<()> {
    let first = stage.make(CONFIGMAPS, map("first", &[])).await?;
    let second = stage.make(CONFIGMAPS, map("second", &[&first])).await?;
    let third = stage.make(CONFIGMAPS, map("third", &[&second])).await?;
    let closed = json!({"metadata": {"ownerReferences": map("", &[&third])["metadata"]["ownerReferences"]}});
    stage.merge(CONFIGMAPS, "first", closed).await?;
    stage.delete(CONFIGMAPS, "first", "Foreground").await?;
    for name in ["first", "second", "third"] {
        stage.until_gone(CONFIGMAPS, name).await?;
    }
    Ok(())
}

pub(super) async fn one_owner_stays(stage: &Stage) -> Result<()> {
    let stays = stage.make(CONFIGMAPS, map("stays", &[])).await?;
    let goes = stage.make(CONFIGMAPS, map("goes", &[])).await?;
    stage.make(CONFIGMAPS, map("owned", &[&goes, &stays])).await?;
    stage.delete(CONFIGMAPS, "goes", "Foreground").await?;
    stage.until_gone(CONFIGMAPS, "goes").await?;
    let left = map("", &[&stays])["metadata"]["ownerReferences"].clone();
    let expected = [("/metadata/ownerReferences", left), ("/metadata/deletionTimestamp", Value::Null)];
    stage.until(CONFIGMAPS, "owned", &expected).await?;
    Ok(())
}

/// A dependent with an invalid owner reference is deleted, with an event if the owner is in another namespace. Valid
/// dependents stay, as does a cluster-scoped one, whose owner cannot be resolved.
pub(super) async fn wrong_owners(stage: &Stage) -> Result<()> {
    let elsewhere = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "owner"}});
    let elsewhere = stage.client.create(CONFIGMAPS, Some("default"), &elsewhere).await?;
    let owner = stage.make(CONFIGMAPS, map("owner", &[])).await?;
    let wrong = |field: &str, value: &str| {
        let mut object = map(field, &[&owner]);
        object["metadata"]["ownerReferences"][0][field] = value.into();
        object
    };
    stage.make(CONFIGMAPS, map("right", &[&owner])).await?;
    stage.make(CONFIGMAPS, map("far", &[&elsewhere])).await?;
    stage.make(CONFIGMAPS, wrong("name", "another")).await?;
    stage.make(CONFIGMAPS, wrong("kind", "Secret")).await?;
    stage.make(CONFIGMAPS, wrong("uid", "0b6d5a8e-7a4e-4b43-93a8-6a3f0c0d1e2f")).await?;
    let mut global = map("wrong-owner", &[&owner]);
    global["value"] = 1.into();
    stage.make(PRIORITYCLASSES, global).await?;
    for name in ["far", "name", "kind", "uid"] {
        stage.until_gone(CONFIGMAPS, name).await?;
    }
    for (namespace, about, told) in [
        (stage.namespace.as_str(), "far", format!("does not exist in namespace {:?}", stage.namespace)),
        ("default", "wrong-owner", "does not exist in namespace \"\"".to_owned()),
    ] {
        within(SOON, &format!("an event about {about}"), async || {
            let events = stage.client.list(EVENTS, Some(namespace), &ListParams::default()).await?.items;
            let said = |e: &Value| {
                e["reason"] == "OwnerRefInvalidNamespace"
                    && e["involvedObject"]["name"] == about
                    && e["message"].as_str().is_some_and(|message| message.ends_with(&told))
            };
            ensure!(events.iter().any(said), "{:?}", events.iter().map(|e| &e["message"]).collect::<Vec<_>>());
            Ok(())
        })
        .await?;
    }
    stage.get(PRIORITYCLASSES, "wrong-owner").await?;
    stage.get(CONFIGMAPS, "right").await?;
    stage.delete(PRIORITYCLASSES, "wrong-owner", "Background").await?;
    stage.client.delete(CONFIGMAPS, Some("default"), "owner", &DeleteParams::default()).await?;
    Ok(())
}

/// Namespace deletion removes pods first, since they may need the other objects.
pub(super) async fn namespace_order(stage: &Stage) -> Result<()> {
    let mut held = idle_template("held");
    held["metadata"]["name"] = "held".into();
    held["metadata"]["finalizers"] = json!(["example.com/held"]);
    stage.make(PODS, held).await?;
    stage.make(CONFIGMAPS, map("needed", &[])).await?;
    stage.delete(NAMESPACES, &stage.namespace, "Background").await?;
    let failure = ["NamespaceDeletionContentFailure", "True", "ContentDeletionFailed"];
    stage.condition(NAMESPACES, &stage.namespace, failure).await?;
    stage.until(CONFIGMAPS, "needed", &[("/metadata/deletionTimestamp", Value::Null)]).await?;
    stage.merge(PODS, "held", json!({"metadata": {"finalizers": null}})).await?;
    stage.until_gone(NAMESPACES, &stage.namespace).await
}

/// A namespace is not finalized while discovery of a group fails.
pub(super) async fn unanswered_group(stage: &Stage) -> Result<()> {
    stage.proxy.hide(Some("/apis/scheduling.k8s.io/v1"));
    stage.make(CONFIGMAPS, map("known", &[])).await?;
    stage.delete(NAMESPACES, &stage.namespace, "Background").await?;
    stage.until_gone(CONFIGMAPS, "known").await?;
    let failure = ["NamespaceDeletionDiscoveryFailure", "True", "DiscoveryFailed"];
    stage.condition(NAMESPACES, &stage.namespace, failure).await?;
    stage.proxy.hide(None);
    stage.until_gone(NAMESPACES, &stage.namespace).await
}

pub(super) async fn root_certificate(stage: &Stage) -> Result<()> {
    const NAME: &str = "kube-root-ca.crt";
    let intact = within(SOON, "the certificate", async || stage.get(CONFIGMAPS, NAME).await).await?;
    stage.merge(CONFIGMAPS, NAME, json!({"data": {"ca.crt": "another"}})).await?;
    stage.until(CONFIGMAPS, NAME, &[("/data", intact["data"].clone())]).await?;
    stage.delete(CONFIGMAPS, NAME, "Background").await?;
    within(SOON, "the certificate is there again", async || {
        let again = stage.get(CONFIGMAPS, NAME).await?;
        ensure!(again["data"] == intact["data"], "{}", again["data"]);
        Ok(())
    })
    .await
}

/// A bootstrap token signs cluster-info and is deleted when it expires.
pub(super) async fn bootstrap_tokens(stage: &Stage) -> Result<()> {
    let (system, public) = (Some("kube-system"), Some("kube-public"));
    let info = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cluster-info"},
                      "data": {"kubeconfig": "a text to sign"}});
    stage.client.create(CONFIGMAPS, public, &info).await?;
    let mut token = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bootstrap-token-abcdef"},
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-signing": "true"}});
    token["stringData"]["expiration"] = from_now(600)?.into();
    stage.client.create(SECRETS, system, &token).await?;
    let signed = async || {
        let info = stage.client.get(CONFIGMAPS, public, "cluster-info").await?;
        anyhow::Ok(info["data"]["jws-kubeconfig-abcdef"].is_string())
    };
    within(SOON, "a signature", async || {
        ensure!(signed().await?, "there is none");
        Ok(())
    })
    .await?;
    let expires = Patch::Merge(json!({"stringData": {"expiration": from_now(1)?}}));
    stage.client.patch(SECRETS, system, "bootstrap-token-abcdef", None, &expires).await?;
    within(SOON, "the token and its signature are gone", async || {
        let found = stage.client.get(SECRETS, system, "bootstrap-token-abcdef").await;
        ensure!(found.is_err_and(|error| error.is_not_found()), "the token is there");
        ensure!(!signed().await?, "the signature is there");
        Ok(())
    })
    .await?;
    stage.client.delete(CONFIGMAPS, public, "cluster-info", &DeleteParams::default()).await?;
    Ok(())
}
