//! Certificates in pods, as far as no container starts. The scenario `pod_certificates` has the rest.

use anyhow::{Result, ensure};
use apimachinery::time;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::resource::PODS;
use client::{Patch, Resource};
use serde_json::json;

use super::fixture::{Fixture, expect_rejected, expect_subset};
use super::{Test, lifecycle, table};

pub const TESTS: &[Test] = table! {
    "[sig-auth] PodCertificateRequest API [Privileged:ClusterAdmin] should support PodCertificateRequest API operations" => issuance(),
    "[sig-auth] Projected PodCertificate [FeatureGate:PodCertificateRequest] [FeatureGate:ClusterTrustBundle] [FeatureGate:ClusterTrustBundleProjection] MaxExpirationSeconds validations should reject pod creation when MaxExpirationSeconds exceeds maximum (91d) [MinimumKubeletVersion:1.37]" => lifetime_is_refused(7_862_401, "<= 7862400"),
    "[sig-auth] Projected PodCertificate [FeatureGate:PodCertificateRequest] [FeatureGate:ClusterTrustBundle] [FeatureGate:ClusterTrustBundleProjection] MaxExpirationSeconds validations should reject pod creation when MaxExpirationSeconds is less than minimum (1h) [MinimumKubeletVersion:1.37]" => lifetime_is_refused(3599, ">= 3600"),
};

const REQUESTS: Resource =
    Resource::new("certificates.k8s.io", "v1", "podcertificaterequests", "PodCertificateRequest", true);

/// A certificate can be written by every kind of request.
async fn issuance(fixture: Fixture) -> Result<()> {
    let mut request = lifecycle::object_of(REQUESTS.plural)?;
    let stub = STANDARD.decode(request["spec"]["stubPKCS10Request"].as_str().unwrap_or_default())?;
    let from = pki::now() - 60;
    let requested = pki::Requested::from_der(&stub)?;
    let chain = pki::Ca::generate("signer")?.grant_between(&requested, pki::Uses::default(), from, from + 3600)?;
    let at = |seconds: i64| jiff::Timestamp::from_second(from + seconds).map(time::rfc3339);
    let issued =
        json!({"type": "Issued", "status": "True", "reason": "E2E", "message": "m", "lastTransitionTime": at(0)?});
    let status = json!({"conditions": [issued], "certificateChain": chain,
        "notBefore": at(0)?, "beginRefreshAt": at(900)?, "notAfter": at(3600)?});
    let expected = json!({"status": status});
    let each = status.as_object().into_iter().flatten();
    let operations =
        each.map(|(field, value)| json!({"op": "add", "path": format!("/status/{field}"), "value": value}));
    for (name, patch) in [
        ("merge", Some(Patch::Merge(expected.clone()))),
        ("strategic", Some(Patch::Strategic(expected.clone()))),
        ("json", Some(Patch::Json(operations.collect()))),
        ("update", None),
    ] {
        request["metadata"] = json!({"name": name});
        fixture.create(REQUESTS, &request).await?;
        let written = match patch {
            Some(patch) => fixture.patch(REQUESTS, name, Some("status"), patch).await?,
            None => {
                fixture.change(REQUESTS, name, Some("status"), |request| request["status"] = status.clone()).await?
            }
        };
        expect_subset(&written, &expected)?;
    }
    pod_certificate_requests_have_a_stub_request_and_no_proof_of_possession(&fixture).await
}

async fn pod_certificate_requests_have_a_stub_request_and_no_proof_of_possession(fixture: &Fixture) -> Result<()> {
    let mut request = lifecycle::object_of(REQUESTS.plural)?;
    request["metadata"] = json!({"generateName": "beta-"});
    request["spec"]["pkixPublicKey"] = "a2V5".into();
    request["spec"]["proofOfPossession"] = "cHJvb2Y=".into();
    let spec = &fixture.create(REQUESTS, &request).await?["spec"];
    ensure!(spec.get("pkixPublicKey").or(spec.get("proofOfPossession")).is_none(), "{spec}");
    request["spec"]["stubPKCS10Request"].take();
    let message = expect_rejected(fixture.create(REQUESTS, &request).await, 422)?;
    ensure!(message.contains("stubPKCS10Request"), "{message}");
    Ok(())
}

async fn lifetime_is_refused(fixture: Fixture, seconds: i64, bound: &'static str) -> Result<()> {
    let source =
        json!({"signerName": "example.com/s", "keyType": "ED25519", "keyPath": "k", "maxExpirationSeconds": seconds});
    let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": source}]}});
    let spec = json!({"containers": [{"name": "c", "image": "example.com/c:1"}], "volumes": [volume]});
    let message = expect_rejected(fixture.create(PODS, &json!({"metadata": {"name": "p"}, "spec": spec})).await, 422)?;
    ensure!(message.contains(&format!("if provided, maxExpirationSeconds must be {bound}")), "{message}");
    Ok(())
}
