//! Prevents privilege escalation through RBAC: a role or binding may grant only permissions that its author holds,
//! unless the author has the verb `escalate` on the role or `bind` on the referenced role.

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::authz::coverage;
use crate::authz::rbac::{Rule, quoted};
use crate::context::Context;
use crate::request_info::Attributes;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{at, items, remove, same, str_at, within};

const GROUP: &str = "rbac.authorization.k8s.io";

/// Not a plugin upstream, where the RBAC registry makes this check.
pub struct EscalationCheck;

impl Plugin for EscalationCheck {
    fn name(&self) -> &'static str {
        "EscalationCheck"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let writes =
                matches!(request.operation, Operation::Create | Operation::Update) && request.subresource.is_none();
            if request.resource.group() != GROUP || !writes || cx.user.in_group("system:masters") {
                return Ok(());
            }
            if request.old.is_some_and(|old| only_gc_fields_changed(request.object, old)) {
                return Ok(());
            }
            match request.resource.kind() {
                "Role" | "ClusterRole" => check_role(cx, request),
                _ => check_binding(cx, request).await,
            }
        })
    }
}

/// Returns true if the update changes only fields that the garbage collector writes.
pub(super) fn only_gc_fields_changed(new: &Value, old: &Value) -> bool {
    let rest = |object: &Value| {
        let mut object = object.clone();
        within(&mut object, "metadata", |metadata| {
            for field in ["ownerReferences", "finalizers", "managedFields", "resourceVersion"] {
                remove(metadata, field);
            }
        });
        object
    };
    same(Some(&rest(new)), Some(&rest(old)))
}

fn check_role(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if is_authorized(cx, request, "escalate", request.resource.plural(), request.name) {
        return Ok(());
    }
    confirm_no_escalation(cx, request, &rules(request.object))?;
    // An aggregated role can gain any rule later, so creating or changing one requires full privileges.
    let aggregates = |object: &Value| at(object, &["aggregationRule"]).is_some();
    if aggregates(request.object) || request.old.is_some_and(aggregates) {
        let grants = cx.state.authorizer.grants(cx.user, request.namespace);
        if coverage::check(&grants.resolve(), &Rule::everything()).is_err() {
            return Err(request.forbidden("must have cluster-admin privileges to use an aggregationRule"));
        }
    }
    Ok(())
}

async fn check_binding(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let kind = str_at(request.object, &["roleRef", "kind"]);
    let name = str_at(request.object, &["roleRef", "name"]);
    let (plural, namespace) = if kind == "Role" { ("roles", request.namespace) } else { ("clusterroles", "") };
    if is_authorized(cx, request, "bind", plural, name) {
        return Ok(());
    }
    // Read from the store: the authorizer's cache may not have seen a new or changed role yet.
    let role = match cx.state.resource(GROUP, "v1", plural) {
        Some(row) => cx.state.storage.get(row, namespace, name).await?,
        None => None,
    };
    let role = role.ok_or_else(|| ApiError::not_found(GROUP, plural, name))?;
    confirm_no_escalation(cx, request, &rules(&role.object()))
}

fn rules(role: &Value) -> Vec<Rule> {
    items(role, &["rules"]).iter().map(Rule::from_object).collect()
}

fn is_authorized(cx: &Context<'_>, request: &AdmissionRequest<'_>, verb: &str, plural: &str, name: &str) -> bool {
    let attributes = Attributes {
        verb: verb.into(),
        group: GROUP.into(),
        version: "v1".into(),
        resource: plural.into(),
        namespace: request.namespace.into(),
        name: name.into(),
        ..Attributes::default()
    };
    cx.state.authorizer.authorize(cx.user, &attributes).is_allowed()
}

fn confirm_no_escalation(cx: &Context<'_>, request: &AdmissionRequest<'_>, requested: &[Rule]) -> Result<(), ApiError> {
    let grants = cx.state.authorizer.grants(cx.user, request.namespace);
    coverage::check(&grants.resolve(), requested).map_err(|refusal| {
        request.forbidden(&format!("user {:?} (groups={}) {refusal}", cx.user.name, quoted(&cx.user.groups)))
    })
}
