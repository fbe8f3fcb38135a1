//! Admission plugins for CertificateSigningRequests: approval, signing and subject restriction.

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use crate::request_info::Attributes;
use api_resources::errors::ApiError;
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
        Box::pin(std::future::ready(if is_update(request, "approval") {
            authorize_signer(cx, request, "approve", "approve")
        } else {
            Ok(())
        }))
    }
}

/// Writing the certificate needs the verb `sign` on the signer.
pub struct CertificateSigning;

impl Plugin for CertificateSigning {
    fn name(&self) -> &'static str {
        "CertificateSigning"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(std::future::ready(validate_signing(cx, request)))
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

fn is_update(request: &AdmissionRequest<'_>, sub: &str) -> bool {
    let row = request.resource;
    row.group() == GROUP
        && row.plural() == PLURAL
        && request.operation == Operation::Update
        && request.subresource == Some(sub)
}

/// Requires permission for the signer itself or for `DOMAIN/*`.
fn authorize_signer(cx: &Context<'_>, request: &AdmissionRequest<'_>, verb: &str, word: &str) -> Result<(), ApiError> {
    let old = request.old.unwrap_or(request.object);
    let signer = str_at(old, &["spec", "signerName"]);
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
    if may(signer) || may(&format!("{domain}/*")) {
        return Ok(());
    }
    Err(request.forbidden(&format!("user not permitted to {word} requests with signerName {signer:?}")))
}

fn validate_signing(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(old) = request.old.filter(|_| is_update(request, "status")) else { return Ok(()) };
    let unchanged = |field: &str| same(at(request.object, &["status", field]), at(old, &["status", field]));
    if unchanged("certificate") && unchanged("conditions") {
        return Ok(());
    }
    authorize_signer(cx, request, "sign", "sign")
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
