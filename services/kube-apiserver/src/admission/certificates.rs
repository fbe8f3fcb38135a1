//! Admission plugins for the group `certificates.k8s.io`: who may speak for a signer, and subject restriction.

use super::escalation::only_gc_fields_changed;
use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use crate::request_info::Attributes;
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::certificate::parse_csr;
use api_resources::strategy::tree::{at, same, str_at};

const GROUP: &str = "certificates.k8s.io";
const PLURAL: &str = "certificatesigningrequests";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const MASTERS: &str = "system:masters";

/// Approving or denying needs the verb `approve` on the signer.
pub struct CertificateApproval;

impl Plugin for CertificateApproval {
    fn name(&self) -> &'static str {
        "CertificateApproval"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(std::future::ready(if is_update(request, PLURAL, "approval") {
            authorize_signer(cx, request, "approve", "approve requests with")
        } else {
            Ok(())
        }))
    }
}

/// Writing the certificate, or the status of a PodCertificateRequest, needs the verb `sign` on the signer.
pub struct CertificateSigning;

impl Plugin for CertificateSigning {
    fn name(&self) -> &'static str {
        "CertificateSigning"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(std::future::ready(validate_signing(cx, request).and_then(|()| validate_pod_signing(cx, request))))
    }
}

/// Writing a signer's ClusterTrustBundle needs the verb `attest` on the signer.
pub struct ClusterTrustBundleAttest;

impl Plugin for ClusterTrustBundleAttest {
    fn name(&self) -> &'static str {
        "ClusterTrustBundleAttest"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        let attests = request.writes(GROUP, "clustertrustbundles")
            && !signer(request).is_empty()
            && !request.old.is_some_and(|old| only_gc_fields_changed(request.object, old));
        Box::pin(std::future::ready(if attests {
            authorize_signer(cx, request, "attest", "attest for")
        } else {
            Ok(())
        }))
    }
}

/// Rejects requests to the `kube-apiserver-client` signer for the group `system:masters`.
pub struct CertificateSubjectRestriction;

impl Plugin for CertificateSubjectRestriction {
    fn name(&self) -> &'static str {
        "CertificateSubjectRestriction"
    }

    fn validate<'a>(&'a self, _: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(std::future::ready(validate_subject(request)))
    }
}

fn is_update(request: &AdmissionRequest<'_>, plural: &str, sub: &str) -> bool {
    let row = request.resource;
    row.group() == GROUP
        && row.plural() == plural
        && request.operation == Operation::Update
        && request.subresource == Some(sub)
}

fn signer<'a>(request: &'a AdmissionRequest<'_>) -> &'a str {
    str_at(request.old.unwrap_or(request.object), &["spec", "signerName"])
}

fn authorize_signer(cx: &Context<'_>, request: &AdmissionRequest<'_>, verb: &str, deed: &str) -> Result<(), ApiError> {
    let signer = signer(request);
    if is_authorized(cx, verb, signer) {
        return Ok(());
    }
    Err(request.forbidden(&format!("user not permitted to {deed} signerName {signer:?}")))
}

/// Looks for a permission for the signer itself or for `DOMAIN/*`.
fn is_authorized(cx: &Context<'_>, verb: &str, signer: &str) -> bool {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    let may = |name: &str| {
        let attributes = Attributes {
            verb: verb.into(),
            group: GROUP.into(),
            version: "*".into(),
            resource: "signers".into(),
            name: name.into(),
            ..Attributes::default()
        };
        cx.state.authorizer.authorize(cx.user, &attributes).is_allowed()
    };
    may(signer) || may(&format!("{domain}/*"))
}

fn validate_signing(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(old) = request.old.filter(|_| is_update(request, PLURAL, "status")) else { return Ok(()) };
    let unchanged = |field: &str| same(at(request.object, &["status", field]), at(old, &["status", field]));
    if unchanged("certificate") && unchanged("conditions") {
        return Ok(());
    }
    authorize_signer(cx, request, "sign", "sign requests with")
}

/// Upstream checks this along with the fields, hence the status 422.
fn validate_pod_signing(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(old) = request.old.filter(|_| is_update(request, "podcertificaterequests", "status")) else {
        return Ok(());
    };
    let signer = signer(request);
    if same(request.object.get("status"), old.get("status")) || is_authorized(cx, "sign", signer) {
        return Ok(());
    }
    let detail = format!("User {:?} is not permitted to \"sign\" for signer {signer:?}", cx.user.name);
    let errors = [FieldError::forbidden("spec.signerName", detail)];
    Err(ApiError::invalid(GROUP, request.resource.kind(), request.name, &errors))
}

fn validate_subject(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let new = request.is(GROUP, PLURAL) && request.operation == Operation::Create;
    if !new || str_at(request.object, &["spec", "signerName"]) != CLIENT_SIGNER {
        return Ok(());
    }
    if parse_csr(request.object).is_ok_and(|csr| csr.organizations.iter().any(|o| o == MASTERS)) {
        let reason = format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
        return Err(request.forbidden(&reason));
    }
    Ok(())
}
