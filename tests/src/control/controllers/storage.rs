//! Creation and in-use protection of volume claims and resource claims.

use anyhow::{Result, ensure};
use client::Resource;
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS};
use serde_json::{Value, json};

use super::{SOON, Stage, idle_template, name_of, template};
use crate::control::bad_input::within;

const CLASSES: Resource<'static> = Resource::new("storage.k8s.io", "v1", "storageclasses", "StorageClass", false);
const DEVICE_CLAIMS: Resource<'static> =
    Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
const DEVICE_TEMPLATES: Resource<'static> =
    Resource::new("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate", true);

fn claim(class: Value) -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": {"requests": {"storage": "1Gi"}}})
}

fn pod(mut template: Value, volume: Value) -> Value {
    template["metadata"]["name"] = "user".into();
    template["spec"]["volumes"] = json!([volume]);
    template
}

pub(super) async fn volumes_in_use(stage: &Stage) -> Result<()> {
    let volume = json!({"metadata": {"name": "used"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "by-hand",
        "hostPath": {"path": "/srv"}, "persistentVolumeReclaimPolicy": "Retain"}});
    stage.make(PERSISTENTVOLUMES, volume).await?;
    stage.make(PERSISTENTVOLUMECLAIMS, json!({"metadata": {"name": "data"}, "spec": claim("by-hand".into())})).await?;
    stage.until(PERSISTENTVOLUMECLAIMS, "data", &[("/status/phase", "Bound".into())]).await?;
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    stage.make(PODS, pod(template("user"), volume)).await?;
    stage.until(PODS, "user", &[("/status/phase", "Running".into())]).await?;
    stage.delete(PERSISTENTVOLUMECLAIMS, "data", "Background").await?;
    stage.delete(PERSISTENTVOLUMES, "used", "Background").await?;
    // The claim's deletion waits for the pod, and the volume's for the claim.
    for (resource, name, finalizer) in [
        (PERSISTENTVOLUMECLAIMS, "data", "kubernetes.io/pvc-protection"),
        (PERSISTENTVOLUMES, "used", "kubernetes.io/pv-protection"),
    ] {
        let found = stage.until(resource, name, &[("/metadata/finalizers/0", finalizer.into())]).await?;
        ensure!(found["metadata"]["deletionTimestamp"].is_string(), "{found}");
    }
    stage.delete(PODS, "user", "Background").await?;
    stage.until_gone(PERSISTENTVOLUMECLAIMS, "data").await?;
    stage.until_gone(PERSISTENTVOLUMES, "used").await
}

pub(super) async fn ephemeral_volumes(stage: &Stage) -> Result<()> {
    let volume = json!({"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim("nowhere".into())}}});
    let user = stage.make(PODS, pod(idle_template("user"), volume)).await?;
    let claim =
        within(SOON, "the pod's claim", async || stage.get(PERSISTENTVOLUMECLAIMS, "user-scratch").await).await?;
    ensure!(claim["metadata"]["ownerReferences"][0]["uid"] == user["metadata"]["uid"], "{claim}");
    stage.delete(PODS, "user", "Background").await?;
    stage.until_gone(PERSISTENTVOLUMECLAIMS, "user-scratch").await
}

/// Claims without a class get a default class retroactively, unless they opt out. All other stories name their class.
pub(super) async fn late_default_class(stage: &Stage) -> Result<()> {
    for (name, class) in [("any", Value::Null), ("none", "".into())] {
        stage.make(PERSISTENTVOLUMECLAIMS, json!({"metadata": {"name": name}, "spec": claim(class)})).await?;
        stage.until(PERSISTENTVOLUMECLAIMS, name, &[("/status/phase", "Pending".into())]).await?;
    }
    let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let class = json!({"metadata": {"name": "usual", "annotations": annotations}, "provisioner": "example.com/disks"});
    stage.make(CLASSES, class).await?;
    stage.until(PERSISTENTVOLUMECLAIMS, "any", &[("/spec/storageClassName", "usual".into())]).await?;
    let provisioner = "/metadata/annotations/volume.kubernetes.io~1storage-provisioner";
    stage.until(PERSISTENTVOLUMECLAIMS, "any", &[(provisioner, "example.com/disks".into())]).await?;
    stage.until(PERSISTENTVOLUMECLAIMS, "none", &[("/spec/storageClassName", "".into())]).await?;
    stage.delete(CLASSES, "usual", "Background").await
}

/// A pod's claims are created from templates, listed in its status and deleted with it.
pub(super) async fn device_claims(stage: &Stage) -> Result<()> {
    let request = json!({"name": "one", "exactly": {"deviceClassName": "example.com"}});
    let spec = json!({"spec": {"devices": {"requests": [request]}}});
    stage.make(DEVICE_TEMPLATES, json!({"metadata": {"name": "card"}, "spec": spec})).await?;
    let mut user = idle_template("user");
    user["metadata"]["name"] = "user".into();
    user["spec"]["resourceClaims"] = json!([{"name": "card", "resourceClaimTemplateName": "card"}]);
    let user = stage.make(PODS, user).await?;
    let claim = within(SOON, "a claim of the template", async || {
        let claims = stage.list(DEVICE_CLAIMS).await?;
        ensure!(claims.len() == 1, "there are {}", claims.len());
        Ok(claims[0].clone())
    })
    .await?;
    ensure!(claim["metadata"]["ownerReferences"][0]["uid"] == user["metadata"]["uid"], "{claim}");
    let named = json!([{"name": "card", "resourceClaimName": name_of(&claim)}]);
    stage.until(PODS, "user", &[("/status/resourceClaimStatuses", named)]).await?;
    stage.delete(PODS, "user", "Background").await?;
    stage.until_gone(DEVICE_CLAIMS, name_of(&claim)).await
}
