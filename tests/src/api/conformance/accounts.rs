//! Authentication and authorization: service accounts, tokens, reviews and certificates.

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use bytes::Bytes;
use client::resource::{CONFIGMAPS, PODS, SERVICEACCOUNTS, SUBJECTACCESSREVIEWS, TOKENREVIEWS};
use client::{ListParams, Patch, Resource};
use http::Method;
use serde_json::{Value, json};

use super::fixture::{Fixture, expect_subset};
use super::{Test, lifecycle, table};

pub const TESTS: &[Test] = table! {
    "[sig-auth] ServiceAccounts should allow opting out of API token automount" => token_automount(),
    "[sig-auth] ServiceAccounts should create a serviceAccountToken and ensure a successful TokenReview" => token_review(),
    "[sig-auth] ServiceAccounts should guarantee kube-root-ca.crt exist in any namespace" => root_ca_is_restored(),
    "[sig-auth] SubjectReview should support SubjectReview API operations" => access_review(),
    "[sig-auth] Certificates API [Privileged:ClusterAdmin] should support CSR API operations" => csr_approval(),
};

const MOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const ROOT_CA: &str = "kube-root-ca.crt";
const LOCAL_REVIEWS: Resource =
    Resource::new("authorization.k8s.io", "v1", "localsubjectaccessreviews", "LocalSubjectAccessReview", true);
const CSRS: Resource =
    Resource::new("certificates.k8s.io", "v1", "certificatesigningrequests", "CertificateSigningRequest", false);

/// The pod's automount setting overrides the service account's; the default is to mount.
async fn token_automount(fixture: Fixture) -> Result<()> {
    let accounts = [("default", None), ("mount", Some(true)), ("nomount", Some(false))];
    for (name, mounts) in &accounts[1..] {
        let account = json!({"metadata": {"name": name}, "automountServiceAccountToken": mounts});
        fixture.create(SERVICEACCOUNTS, &account).await?;
    }
    for (account, by_account) in accounts {
        for by_pod in [None, Some(true), Some(false)] {
            let name = format!("{account}-{}", by_pod.map_or("nothing".to_owned(), |mounts| mounts.to_string()));
            let mut spec =
                json!({"serviceAccountName": account, "containers": [{"name": "c", "image": "example.com/c:1"}]});
            if let Some(mounts) = by_pod {
                spec["automountServiceAccountToken"] = json!(mounts);
            }
            let pod = fixture.create(PODS, &json!({"metadata": {"name": name}, "spec": spec})).await?;
            let mut mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array().into_iter().flatten();
            let expected = by_pod.or(by_account).unwrap_or(true);
            ensure!(mounts.any(|mount| mount["mountPath"] == MOUNT) == expected, "{pod}");
        }
    }
    Ok(())
}

async fn token_review(fixture: Fixture) -> Result<()> {
    fixture.create(SERVICEACCOUNTS, &json!({"metadata": {"name": "robot"}})).await?;
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest"});
    let response = fixture.client.create_sub(SERVICEACCOUNTS, fixture.scope(), "robot", "token", &request).await?;
    let token = response["status"]["token"].as_str().filter(|token| !token.is_empty()).context("no token")?;
    let review = fixture.create(TOKENREVIEWS, &json!({"spec": {"token": token}})).await?;
    ensure!(review["status"]["authenticated"] == true && review["status"].get("error").is_none(), "{review}");
    Ok(())
}

/// The root CA ConfigMap is restored after deletion or modification.
async fn root_ca_is_restored(fixture: Fixture) -> Result<()> {
    let first = fixture.get(CONFIGMAPS, ROOT_CA).await?;
    fixture.delete(CONFIGMAPS, ROOT_CA).await?;
    let is_new = |map: &Value| map.is_object() && meta::uid(map) != meta::uid(&first);
    fixture.until(CONFIGMAPS, ROOT_CA, is_new).await?;
    let empty = json!({"metadata": {"name": ROOT_CA}, "data": {"ca.crt": ""}});
    fixture.client.update(CONFIGMAPS, fixture.scope(), ROOT_CA, &empty).await?;
    fixture.until(CONFIGMAPS, ROOT_CA, |map| map["data"] == first["data"]).await.map(drop)
}

/// An access review agrees with the outcome of the actual request.
async fn access_review(fixture: Fixture) -> Result<()> {
    let here = &fixture.namespace;
    let account = fixture.create(SERVICEACCOUNTS, &json!({"metadata": {"name": "e2e"}})).await?;
    let user = format!("system:serviceaccount:{here}:e2e");
    let groups = ["system:authenticated", "system:serviceaccounts", &format!("system:serviceaccounts:{here}")];
    let attributes = json!({"verb": "list", "resource": "configmaps", "namespace": here, "version": "v1"});
    let spec = json!({"resourceAttributes": attributes, "user": user, "groups": groups, "uid": meta::uid(&account)});
    let mut headers = vec![("impersonate-user", user.as_str()), ("impersonate-uid", meta::uid(&account))];
    headers.extend(groups.iter().map(|group| ("impersonate-group", *group)));
    let path = CONFIGMAPS.path(fixture.scope(), None, None);
    let response = fixture.server.open().await?.request_with(Method::GET, &path, &headers, Bytes::new()).await?;
    ensure!([200, 403].contains(&response.status), "{}: {}", response.status, response.json());
    for (resource, metadata) in [(SUBJECTACCESSREVIEWS, json!({})), (LOCAL_REVIEWS, json!({"namespace": here}))] {
        let review = fixture.create(resource, &json!({"metadata": metadata, "spec": spec})).await?;
        ensure!(review["status"]["allowed"] == (response.status == 200), "{}, but {review}", response.status);
    }
    Ok(())
}

/// Covers the approval subresource and the signer field selector of CSRs.
async fn csr_approval(fixture: Fixture) -> Result<()> {
    let name = &fixture.namespace;
    let signer = format!("example.com/{}", fixture.namespace);
    let mut request = lifecycle::object_of(CSRS.plural)?;
    request["metadata"] = json!({"name": name});
    request["spec"]["signerName"] = json!(signer);
    let created = fixture.create(CSRS, &request).await?;
    let of_signer = ListParams { field_selector: format!("spec.signerName={signer}"), ..ListParams::default() };
    ensure!(
        fixture.client.list(CSRS, None, &of_signer).await?.items.len() == 1,
        "unexpected result of listing by signer"
    );
    let approval = CSRS.path(None, Some(name), Some("approval"));
    let read = fixture.client.get_raw(&approval).await?;
    expect_subset(&read, &json!({"kind": CSRS.kind, "metadata": {"uid": meta::uid(&created)}}))?;
    let condition = |kind: &str| json!({"type": kind, "status": "True", "reason": "E2E", "message": "Set by a test"});
    let expected = json!({"metadata": {"annotations": {"patchedapproval": "true"}},
                        "status": {"conditions": [condition("ApprovalPatch")]}});
    let patched = fixture.patch(CSRS, name, Some("approval"), Patch::Merge(expected.clone())).await?;
    expect_subset(&patched, &expected)?;
    let both = json!([condition("ApprovalPatch"), condition("Approved")]);
    let approve = |request: &mut Value| request["status"]["conditions"] = both.clone();
    let updated = fixture.change(CSRS, name, Some("approval"), approve).await?;
    expect_subset(&updated, &json!({"status": {"conditions": both}}))?;
    let collection = format!("{}?fieldSelector=spec.signerName%3D{signer}", CSRS.path(None, None, None));
    let deleted =
        fixture.server.open().await?.request(Method::DELETE, &collection, "application/json", Bytes::new()).await?;
    ensure!(deleted.status == 200, "{}: {}", deleted.status, deleted.json());
    ensure!(fixture.client.list(CSRS, None, &of_signer).await?.items.is_empty(), "CSRs of the signer remain");
    Ok(())
}
