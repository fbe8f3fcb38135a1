//! Splits the right to write the status of a ResourceClaim: the allocation needs `resourceclaims/binding`, and what a
//! driver says about its devices needs `resourceclaims/driver` with that driver's name.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::authz::{self, Decision};
use crate::context::Context;
use crate::request_info::Attributes;
use crate::user::UserInfo;
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::tree::{at, items, same, str_at};

const GROUP: &str = "resource.k8s.io";
const PLURAL: &str = "resourceclaims";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// Not a plugin upstream, where the ResourceClaim registry makes this check.
pub struct ClaimStatusAuthorization;

impl Plugin for ClaimStatusAuthorization {
    fn name(&self) -> &'static str {
        "ClaimStatusAuthorization"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(std::future::ready(authorize(cx, request)))
    }
}

fn authorize(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let row = request.resource;
    let is_status = request.subresource == Some("status") && row.plural() == PLURAL && row.group() == GROUP;
    let Some(old) = request.old.filter(|_| is_status) else { return Ok(()) };
    let verb = if cx.call.is_some_and(|call| call.method == http::Method::PATCH) { "patch" } else { "update" };
    let denial = |attributes: &Attributes| match cx.state.authorizer.authorize(cx.user, attributes) {
        Decision::Allow(_) => None,
        Decision::Deny(reason) => Some(authz::forbidden(cx.user, attributes, &reason).to_string()),
    };
    let errors = check(cx.user, verb, request.object, old, denial);
    if errors.is_empty() { Ok(()) } else { Err(ApiError::invalid(GROUP, "ResourceClaim", request.name, &errors)) }
}

/// Lists the changes that the user may not make. `denial` returns the authorizer's refusal, if there is one.
fn check(
    user: &UserInfo,
    verb: &str,
    new: &Value,
    old: &Value,
    denial: impl Fn(&Attributes) -> Option<String>,
) -> Vec<FieldError> {
    let ask = |verb: &str, subresource: &str, namespace: &str, name: &str| {
        denial(&Attributes {
            verb: verb.into(),
            group: GROUP.into(),
            version: "v1".into(),
            resource: PLURAL.into(),
            subresource: subresource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Attributes::default()
        })
    };
    let mut errors = Vec::new();
    let is_changed = |field: &str| !same(at(new, &["status", field]), at(old, &["status", field]));
    if (is_changed("allocation") || is_changed("reservedFor"))
        && let Some(reason) = ask(verb, "binding", "", "")
    {
        let needed = format!("resource=\"{PLURAL}/binding\", verb=\"{verb}\" permission");
        let detail = format!("changing status.allocation or status.reservedFor requires {needed}: {reason}");
        errors.push(FieldError::forbidden("status.allocation", detail));
    }
    // Whoever may deallocate a claim may also drop what the drivers said about its devices.
    let Some(allocation) = at(new, &["status", "allocation"]) else { return errors };
    let scopes = is_on_node_of(user, allocation).then_some("associated-node").into_iter().chain(["arbitrary-node"]);
    let verbs: Vec<String> = scopes.map(|scope| format!("{scope}:{verb}")).collect();
    for driver in changed_drivers(new, old) {
        let denials = verbs.iter().map(|verb| ask(verb, "driver", apimachinery::meta::namespace(old), driver));
        if let Some([reason, ..]) = denials.collect::<Option<Vec<_>>>().as_deref() {
            let needed = format!("resource=\"{PLURAL}/driver\", verb=\"[{}]\" permission", verbs.join(" "));
            let detail = format!("changing status.devices requires {needed}: {reason}");
            errors.push(FieldError::forbidden("status.devices", detail));
        }
    }
    errors
}

/// Names the drivers of the entries in `status.devices` that were added, changed or removed.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let [new, old] = [new, old].map(|claim| items(claim, &["status", "devices"]));
    let only_in = |own: &'a [Value], other: &'a [Value]| {
        own.iter().filter(move |entry| !other.iter().any(|known| same(Some(known), Some(entry))))
    };
    only_in(new, old).chain(only_in(old, new)).map(|entry| str_at(entry, &["driver"])).collect()
}

/// Tells whether the user is a ServiceAccount whose token is bound to the one node that can use the allocation.
fn is_on_node_of(user: &UserInfo, allocation: &Value) -> bool {
    let Some([node]) = user.extra.get(NODE_NAME).map(Vec::as_slice) else { return false };
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    user.name.starts_with("system:serviceaccount:") && allocation["nodeSelector"]["nodeSelectorTerms"] == json!([term])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_of_the_status_needs_its_own_permission() {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        let allocation = json!({"nodeSelector": {"nodeSelectorTerms": [term]}});
        let devices = |drivers: &[&str]| drivers.iter().map(|driver| json!({"driver": driver})).collect::<Value>();
        let with = |drivers: &[&str]| json!({"allocation": allocation, "devices": devices(drivers)});
        let mut reserved = with(&["a"]);
        reserved["reservedFor"] = json!([{"uid": "u"}]);
        let account = "system:serviceaccount:ns:driver";
        for (name, node, granted, status, is_allowed) in [
            (account, "n1", "", with(&["a"]), true),
            (account, "n1", "", reserved.clone(), false),
            (account, "n1", "patch binding  ", reserved, true),
            (account, "n1", "patch binding  ", json!({}), true),
            (account, "n1", "patch binding  ", with(&[]), false),
            (account, "n1", "associated-node:patch driver ns a", with(&[]), true),
            (account, "n1", "associated-node:patch driver ns a", with(&["a", "b"]), false),
            (account, "n1", "associated-node:update driver ns a", with(&[]), false),
            (account, "n2", "associated-node:patch driver ns a", with(&[]), false),
            ("alice", "n1", "associated-node:patch driver ns a", with(&[]), false),
            (account, "n1", "arbitrary-node:patch driver ns b", with(&["b", "a"]), true),
            ("alice", "n2", "arbitrary-node:patch driver ns a", with(&[]), true),
        ] {
            let mut user = UserInfo::authenticated(name, []);
            user.extra.insert(NODE_NAME.into(), vec![node.into()]);
            let denial = |a: &Attributes| {
                (format!("{} {} {} {}", a.verb, a.subresource, a.namespace, a.name) != granted).then(String::new)
            };
            let old = json!({"metadata": {"namespace": "ns"}, "status": with(&["a"])});
            let errors = check(&user, "patch", &json!({"status": status}), &old, denial);
            assert_eq!(errors.is_empty(), is_allowed, "{name} on {node} with {granted:?}: {status}");
        }
    }
}
