//! Creation and in-use protection of volume claims and resource claims.

use anyhow::{Result, ensure};
use client::Resource;
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS};
use serde_json::{Value, json};

use super::{Fixture, PROPAGATION_TIMEOUT, RESERVED_NODES, idle_template, name_of, node, template};
use crate::control::bad_input::within;

pub(super) const CLASSES: Resource<'static> =
    Resource::new("storage.k8s.io", "v1", "storageclasses", "StorageClass", false);
const DEVICE_CLAIMS: Resource<'static> =
    Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
const DEVICE_TEMPLATES: Resource<'static> =
    Resource::new("resource.k8s.io", "v1", "resourceclaimtemplates", "ResourceClaimTemplate", true);

pub(super) fn claim(class: Value) -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": {"requests": {"storage": "1Gi"}}})
}

pub(super) fn pod(mut template: Value, volume: Value) -> Value {
    template["metadata"]["name"] = "user".into();
    template["spec"]["volumes"] = json!([volume]);
    template
}

pub(super) async fn volumes_in_use(fixture: &Fixture) -> Result<()> {
    let volume = json!({"metadata": {"name": "used"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "by-hand",
        "hostPath": {"path": "/srv"}, "persistentVolumeReclaimPolicy": "Retain"}});
    fixture.create(PERSISTENTVOLUMES, volume).await?;
    fixture
        .create(PERSISTENTVOLUMECLAIMS, json!({"metadata": {"name": "data"}, "spec": claim("by-hand".into())}))
        .await?;
    fixture.until(PERSISTENTVOLUMECLAIMS, "data", &[("/status/phase", "Bound".into())]).await?;
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    unused_condition(fixture, &volume).await?;
    fixture.create(PODS, pod(template("user"), volume)).await?;
    fixture.until(PODS, "user", &[("/status/phase", "Running".into())]).await?;
    fixture.delete(PERSISTENTVOLUMECLAIMS, "data", "Background").await?;
    fixture.delete(PERSISTENTVOLUMES, "used", "Background").await?;
    // The claim's deletion waits for the pod, and the volume's for the claim.
    for (resource, name, finalizer) in [
        (PERSISTENTVOLUMECLAIMS, "data", "kubernetes.io/pvc-protection"),
        (PERSISTENTVOLUMES, "used", "kubernetes.io/pv-protection"),
    ] {
        let found = fixture.until(resource, name, &[("/metadata/finalizers/0", finalizer.into())]).await?;
        ensure!(found["metadata"]["deletionTimestamp"].is_string(), "{found}");
    }
    fixture.delete(PODS, "user", "Background").await?;
    fixture.until_gone(PERSISTENTVOLUMECLAIMS, "data").await?;
    fixture.until_gone(PERSISTENTVOLUMES, "used").await
}

/// A claim is in use from when a pod names it, even without a node, until that pod has finished.
async fn unused_condition(fixture: &Fixture, volume: &Value) -> Result<()> {
    let unused = async || fixture.condition(PERSISTENTVOLUMECLAIMS, "data", ["Unused", "True", "NoPodsUsingPVC"]).await;
    unused().await?;
    let mut brief = pod(idle_template("brief"), volume.clone());
    brief["metadata"]["name"] = "brief".into();
    let brief = fixture.create(PODS, brief).await?;
    fixture.condition(PERSISTENTVOLUMECLAIMS, "data", ["Unused", "False", "PodUsingPVC"]).await?;
    fixture.end_pod(&brief, 0).await?;
    unused().await.map(drop)
}

pub(super) async fn ephemeral_volumes(fixture: &Fixture) -> Result<()> {
    let volume = json!({"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim("nowhere".into())}}});
    let user = fixture.create(PODS, pod(idle_template("user"), volume)).await?;
    let claim = within(PROPAGATION_TIMEOUT, "the pod's claim", async || {
        fixture.get(PERSISTENTVOLUMECLAIMS, "user-scratch").await
    })
    .await?;
    ensure!(claim["metadata"]["ownerReferences"][0]["uid"] == user["metadata"]["uid"], "{claim}");
    fixture.delete(PODS, "user", "Background").await?;
    fixture.until_gone(PERSISTENTVOLUMECLAIMS, "user-scratch").await
}

/// Claims without a class get a default class retroactively, unless they opt out. All other cases name their class.
pub(super) async fn late_default_class(fixture: &Fixture) -> Result<()> {
    for (name, class) in [("any", Value::Null), ("none", "".into())] {
        fixture.create(PERSISTENTVOLUMECLAIMS, json!({"metadata": {"name": name}, "spec": claim(class)})).await?;
        fixture.until(PERSISTENTVOLUMECLAIMS, name, &[("/status/phase", "Pending".into())]).await?;
    }
    let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let class = json!({"metadata": {"name": "usual", "annotations": annotations}, "provisioner": "example.com/disks"});
    fixture.create(CLASSES, class).await?;
    fixture.until(PERSISTENTVOLUMECLAIMS, "any", &[("/spec/storageClassName", "usual".into())]).await?;
    let provisioner = "/metadata/annotations/volume.kubernetes.io~1storage-provisioner";
    fixture.until(PERSISTENTVOLUMECLAIMS, "any", &[(provisioner, "example.com/disks".into())]).await?;
    fixture.until(PERSISTENTVOLUMECLAIMS, "none", &[("/spec/storageClassName", "".into())]).await?;
    // Admission picks the same class as the controller, also by the older annotation.
    let annotations = json!({"storageclass.beta.kubernetes.io/is-default-class": "true"});
    let class = json!({"metadata": {"name": "beta", "annotations": annotations}, "provisioner": "example.com/disks"});
    fixture.create(CLASSES, class).await?;
    within(PROPAGATION_TIMEOUT, "a class from admission", async || {
        let new = json!({"metadata": {"generateName": "new-"}, "spec": claim(Value::Null)});
        let admitted = fixture.create(PERSISTENTVOLUMECLAIMS, new).await?;
        ensure!(admitted["spec"]["storageClassName"] == "beta", "{admitted}");
        Ok(())
    })
    .await?;
    fixture.delete(CLASSES, "beta", "Background").await?;
    fixture.delete(CLASSES, "usual", "Background").await
}

/// A pod's claims are created from templates, listed in its status and deleted with it.
pub(super) async fn device_claims(fixture: &Fixture) -> Result<()> {
    let request = json!({"name": "one", "exactly": {"deviceClassName": "example.com"}});
    let spec = json!({"spec": {"devices": {"requests": [request]}}});
    fixture.create(DEVICE_TEMPLATES, json!({"metadata": {"name": "card"}, "spec": spec})).await?;
    let mut user = idle_template("user");
    user["metadata"]["name"] = "user".into();
    user["spec"]["resourceClaims"] = json!([{"name": "card", "resourceClaimTemplateName": "card"}]);
    let user = fixture.create(PODS, user).await?;
    let claim = within(PROPAGATION_TIMEOUT, "a claim of the template", async || {
        let claims = fixture.list(DEVICE_CLAIMS).await?;
        ensure!(claims.len() == 1, "there are {}", claims.len());
        Ok(claims[0].clone())
    })
    .await?;
    ensure!(claim["metadata"]["ownerReferences"][0]["uid"] == user["metadata"]["uid"], "{claim}");
    let named = json!([{"name": "card", "resourceClaimName": name_of(&claim)}]);
    fixture.until(PODS, "user", &[("/status/resourceClaimStatuses", named)]).await?;
    fixture.delete(PODS, "user", "Background").await?;
    fixture.until_gone(DEVICE_CLAIMS, name_of(&claim)).await
}

/// A driver can keep its pods from the nodes that lack it, until it is installed on one.
pub(super) async fn missing_driver(fixture: &Fixture) -> Result<()> {
    let storage = |plural, kind| Resource::new("storage.k8s.io", "v1", plural, kind, false);
    let driver = "missing.example.com";
    let spec = json!({"attachRequired": false, "preventPodSchedulingIfMissing": true});
    fixture.create(storage("csidrivers", "CSIDriver"), json!({"metadata": {"name": driver}, "spec": spec})).await?;
    let volume = json!({"metadata": {"name": "driven"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "driven",
        "csi": {"driver": driver, "volumeHandle": "v"}}});
    fixture.create(PERSISTENTVOLUMES, volume).await?;
    fixture
        .create(PERSISTENTVOLUMECLAIMS, json!({"metadata": {"name": "data"}, "spec": claim("driven".into())}))
        .await?;
    fixture.until(PERSISTENTVOLUMECLAIMS, "data", &[("/status/phase", "Bound".into())]).await?;
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    fixture.create(PODS, pod(template("user"), volume)).await?;
    fixture.condition(PODS, "user", ["PodScheduled", "False", "Unschedulable"]).await?;
    let node = node(RESERVED_NODES);
    let installed = json!({"metadata": {"name": node}, "spec": {"drivers": [{"name": driver, "nodeID": "n"}]}});
    fixture.create(storage("csinodes", "CSINode"), installed).await?;
    fixture.until(PODS, "user", &[("/spec/nodeName", node.into())]).await.map(drop)
}
