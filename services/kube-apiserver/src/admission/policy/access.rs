//! Requires the author of a policy or binding to have read access to its parameters, which messages could disclose.

use super::params::ParamKind;
use crate::admission::AdmissionRequest;
use crate::context::Context;
use crate::request_info::Attributes;
use crate::user::UserInfo;
use api_resources::errors::{ApiError, FieldError};
use apimachinery::tree::{at, str_at};

/// Checks a write of a policy or binding of either kind. Other requests pass.
pub async fn authorize(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let spec = &request.object["spec"];
    let res = request.resource;
    let is_changed = |field: &str| request.old.is_none_or(|old| old["spec"][field] != spec[field]);
    let error = if at(spec, &["paramRef"]).is_some() && (is_changed("paramRef") || is_changed("policyName")) {
        deny_binding(cx, request).await?.map(|detail| FieldError::forbidden("spec.paramRef", detail))
    } else {
        let kind = ParamKind::of(request.object).filter(|_| is_changed("paramKind"));
        kind.filter(|kind| !may(cx, "get", Some(kind), "*", "*")).map(|ParamKind { kind, .. }| {
            let detail = format!(
                "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={kind}, \
                 apiVersion={})",
                go_text(cx.user),
                str_at(spec, &["paramKind", "apiVersion"])
            );
            FieldError::forbidden("spec.paramKind", detail)
        })
    };
    error.map_or(Ok(()), |error| Err(ApiError::invalid(res.group(), res.kind(), request.name, &[error])))
}

/// Returns the reason why the user may not write this binding, if there is one.
async fn deny_binding(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Option<String>, ApiError> {
    let spec = &request.object["spec"];
    let res = request.resource;
    let policy_name = str_at(spec, &["policyName"]);
    let policy = match cx.state.resource(res.group(), res.version(), &res.plural().replace("ybindings", "ies")) {
        Some(policies) => cx.state.storage.get(policies, "", policy_name).await?.map(|stored| stored.object()),
        None => None,
    };
    let kind = policy.as_ref().and_then(ParamKind::of);
    let [namespace, name] = ["namespace", "name"].map(|field| str_at(spec, &["paramRef", field]));
    let verb = if name.is_empty() { "list" } else { "get" };
    if may(cx, verb, kind.as_ref(), namespace, name) {
        return Ok(None);
    }
    let lack = format!("user {} does not have {verb:?} permission", go_text(cx.user));
    let unknown = match (policy, kind) {
        (None, _) => format!("get policy {policy_name}"),
        (Some(policy), Some(kind)) if kind.resolve(cx).is_none() => {
            format!("resolve paramKind &{{{} {}}}", str_at(&policy, &["spec", "paramKind", "apiVersion"]), kind.kind)
        }
        _ => return Ok(Some(format!("{lack} on the object referenced by paramRef"))),
    };
    let all = "for all groups, versions and resources";
    Ok(Some(format!("unable to {unknown} to determine minimum required permissions and {lack} {all}")))
}

/// Asks for access to a kind. What is not known about it requires a wildcard permission.
fn may(cx: &Context<'_>, verb: &str, kind: Option<&ParamKind>, namespace: &str, name: &str) -> bool {
    let attributes = Attributes {
        verb: verb.into(),
        group: kind.map_or("*", |kind| &kind.group).into(),
        version: kind.map_or("*", |kind| &kind.version).into(),
        resource: kind.and_then(|kind| kind.resolve(cx)).as_ref().map_or("*", |res| res.plural()).into(),
        namespace: namespace.into(),
        name: name.into(),
        ..Attributes::default()
    };
    cx.state.authorizer.authorize(cx.user, &attributes).is_allowed()
}

/// Formats a user as Go prints it in upstream's messages.
fn go_text(UserInfo { name, uid, groups, extra }: &UserInfo) -> String {
    let extra: Vec<String> = extra.iter().map(|(key, values)| format!("{key}:[{}]", values.join(" "))).collect();
    format!("&{{{name} {uid} [{}] map[{}]}}", groups.join(" "), extra.join(" "))
}
