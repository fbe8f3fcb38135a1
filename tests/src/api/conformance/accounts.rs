//! Authentication and authorization: service accounts, tokens, reviews and certificates.

use anyhow::{Context as _, Result, ensure};
use apimachinery::meta;
use bytes::Bytes;
use client::resource::{CONFIGMAPS, PODS, SERVICEACCOUNTS, SUBJECTACCESSREVIEWS, TOKENREVIEWS};
use client::{ListParams, Patch, Resource};
use http::Method;
use serde_json::{Value, json};

use super::ground::{Fixture, must_have};
use super::{Test, life, table};

pub const TESTS: &[Test] = table! {
    "[sig-auth] ServiceAccounts should allow opting out of API token automount" => mounted(),
    "[sig-auth] ServiceAccounts should create a serviceAccountToken and ensure a successful TokenReview" => reviewed(),
    "[sig-auth] ServiceAccounts should guarantee kube-root-ca.crt exist in any namespace" => authority(),
    "[sig-auth] SubjectReview should support SubjectReview API operations" => allowed(),
    "[sig-auth] Certificates API [Privileged:ClusterAdmin] should support CSR API operations" => approved(),
};

const MOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const AUTHORITY: &str = "kube-root-ca.crt";
const LOCAL_REVIEWS: Resource =
    Resource::new("authorization.k8s.io", "v1", "localsubjectaccessreviews", "LocalSubjectAccessReview", true);
const REQUESTS: Resource =
    Resource::new("certificates.k8s.io", "v1", "certificatesigningrequests", "CertificateSigningRequest", false);

/// The pod's automount setting overrides the service account's; the default is to mount.
async fn mounted(fixture: Fixture) -> Result<()> {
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

async fn reviewed(fixture: Fixture) -> Result<()> {
    fixture.create(SERVICEACCOUNTS, &json!({"metadata": {"name": "robot"}})).await?;
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest"});
    let answer = fixture.client.create_sub(SERVICEACCOUNTS, fixture.here(), "robot", "token", &request).await?;
    let token = answer["status"]["token"].as_str().filter(|token| !token.is_empty()).context("no token")?;
    let review = fixture.create(TOKENREVIEWS, &json!({"spec": {"token": token}})).await?;
    ensure!(review["status"]["authenticated"] == true && review["status"].get("error").is_none(), "{review}");
    Ok(())
}

/// The root CA ConfigMap is restored after deletion or modification.
async fn authority(fixture: Fixture) -> Result<()> {
    let first = fixture.get(CONFIGMAPS, AUTHORITY).await?;
    fixture.delete(CONFIGMAPS, AUTHORITY).await?;
    let is_new = |map: &Value| map.is_object() && meta::uid(map) != meta::uid(&first);
    fixture.until(CONFIGMAPS, AUTHORITY, is_new).await?;
    let empty = json!({"metadata": {"name": AUTHORITY}, "data": {"ca.crt": ""}});
    fixture.client.update(CONFIGMAPS, fixture.here(), AUTHORITY, &empty).await?;
    fixture.until(CONFIGMAPS, AUTHORITY, |map| map["data"] == first["data"]).await.map(drop)
}

/// An access review agrees with the outcome of the actual request.
async fn allowed(fixture: Fixture) -> Result<()> {
    let here = &fixture.namespace;
    let account = fixture.create(SERVICEACCOUNTS, &json!({"metadata": {"name": "e2e"}})).await?;
    let user = format!("system:serviceaccount:{here}:e2e");
    let groups = ["system:authenticated", "system:serviceaccounts", &format!("system:serviceaccounts:{here}")];
    let what = json!({"verb": "list", "resource": "configmaps", "namespace": here, "version": "v1"});
    let spec = json!({"resourceAttributes": what, "user": user, "groups": groups, "uid": meta::uid(&account)});
    let mut headers = vec![("impersonate-user", user.as_str()), ("impersonate-uid", meta::uid(&account))];
    headers.extend(groups.iter().map(|group| ("impersonate-group", *group)));
    let path = CONFIGMAPS.path(fixture.here(), None, None);
    let answer = fixture.server.open().await?.request_with(Method::GET, &path, &headers, Bytes::new()).await?;
    ensure!([200, 403].contains(&answer.status), "{}: {}", answer.status, answer.json());
    for (resource, metadata) in [(SUBJECTACCESSREVIEWS, json!({})), (LOCAL_REVIEWS, json!({"namespace": here}))] {
        let review = fixture.create(resource, &json!({"metadata": metadata, "spec": spec})).await?;
        ensure!(review["status"]["allowed"] == (answer.status == 200), "{}, but {review}", answer.status);
    }
    Ok(())
}

/// Covers the approval subresource and the signer field selector of CSRs.
async fn approved(fixture: Fixture) -> Result<()> {
    let (name, signer) = (&fixture.namespace, format!("example.com/{}", fixture.namespace));
    let mut request = life::object_of(REQUESTS.plural)?;
    request["metadata"] = json!({"name": name});
    request["spec"]["signerName"] = json!(signer);
    let made = fixture.create(REQUESTS, &request).await?;
    let of_signer = ListParams { field_selector: format!("spec.signerName={signer}"), ..ListParams::default() };
    ensure!(
        fixture.client.list(REQUESTS, None, &of_signer).await?.items.len() == 1,
        "unexpected result of listing by signer"
    );
    let approval = REQUESTS.path(None, Some(name), Some("approval"));
    let read = fixture.client.get_raw(&approval).await?;
    must_have(&read, &json!({"kind": REQUESTS.kind, "metadata": {"uid": meta::uid(&made)}}))?;
    let condition = |kind: &str| json!({"type": kind, "status": "True", "reason": "E2E", "message": "Set by a test"});
    let wanted = json!({"metadata": {"annotations": {"patchedapproval": "true"}},
                        "status": {"conditions": [condition("ApprovalPatch")]}});
    let patched = fixture.patch(REQUESTS, name, Some("approval"), Patch::Merge(wanted.clone())).await?;
    must_have(&patched, &wanted)?;
    let both = json!([condition("ApprovalPatch"), condition("Approved")]);
    let approve = |request: &mut Value| request["status"]["conditions"] = both.clone();
    let updated = fixture.change(REQUESTS, name, Some("approval"), approve).await?;
    must_have(&updated, &json!({"status": {"conditions": both}}))?;
    let collection = format!("{}?fieldSelector=spec.signerName%3D{signer}", REQUESTS.path(None, None, None));
    let deleted =
        fixture.server.open().await?.request(Method::DELETE, &collection, "application/json", Bytes::new()).await?;
    ensure!(deleted.status == 200, "{}: {}", deleted.status, deleted.json());
    ensure!(fixture.client.list(REQUESTS, None, &of_signer).await?.items.is_empty(), "CSRs of the signer remain");
    Ok(())
}
