//! Prevents privilege escalation through RBAC: a role or binding may grant only permissions that its author holds,
//! unless the author has the verb `escalate` on the role or `bind` on the referenced role.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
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
        let any = || vec!["*".to_owned()];
        let all = [
            Rule { verbs: any(), api_groups: any(), resources: any(), ..Rule::default() },
            Rule { verbs: any(), non_resource_urls: any(), ..Rule::default() },
        ];
        let own = cx.state.authorizer.rules().1.all_for(cx.user, request.namespace);
        if !uncovered_rules(&own, &all).is_empty() {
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
    let own = cx.state.authorizer.rules().1.all_for(cx.user, request.namespace);
    let missing = uncovered_rules(&own, requested);
    if missing.is_empty() {
        return Ok(());
    }
    let texts: BTreeSet<String> = compact(missing).iter().map(Rule::to_string).collect();
    let reason = format!(
        "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
        cx.user.name,
        quoted(&cx.user.groups),
        texts.into_iter().collect::<Vec<_>>().join("\n")
    );
    Err(request.forbidden(&reason))
}

/// Returns the atomic rules of `wanted` that no rule of `own` covers.
pub fn uncovered_rules(own: &[Rule], requested: &[Rule]) -> Vec<Rule> {
    requested.iter().flat_map(break_down).filter(|piece| !own.iter().any(|o| covers(o, piece))).collect()
}

/// Splits a rule into atomic rules, each with one verb and one resource or URL.
fn break_down(rule: &Rule) -> Vec<Rule> {
    let one = |value: &String| vec![value.clone()];
    let names: Vec<Vec<String>> =
        if rule.resource_names.is_empty() { vec![Vec::new()] } else { rule.resource_names.iter().map(one).collect() };
    let mut pieces = Vec::new();
    for (group, resource) in rule.api_groups.iter().flat_map(|g| rule.resources.iter().map(move |r| (g, r))) {
        for (verb, name) in rule.verbs.iter().flat_map(|v| names.iter().map(move |n| (v, n))) {
            pieces.push(Rule {
                verbs: one(verb),
                api_groups: one(group),
                resources: one(resource),
                resource_names: name.clone(),
                non_resource_urls: Vec::new(),
            });
        }
    }
    for (path, verb) in rule.non_resource_urls.iter().flat_map(|p| rule.verbs.iter().map(move |v| (p, v))) {
        pieces.push(Rule { verbs: one(verb), non_resource_urls: one(path), ..Rule::default() });
    }
    pieces
}

/// Merges atomic resource rules that differ only in their verb.
pub fn compact(pieces: Vec<Rule>) -> Vec<Rule> {
    let mut compacted: Vec<Rule> = Vec::new();
    for piece in pieces {
        let alike = |r: &&mut Rule| Rule { verbs: piece.verbs.clone(), ..(**r).clone() } == piece;
        match compacted.iter_mut().find(alike).filter(|_| piece.non_resource_urls.is_empty()) {
            Some(rule) => rule.verbs.extend(piece.verbs),
            None => compacted.push(piece),
        }
    }
    compacted
}

/// Returns true if `own` grants everything in the atomic rule `piece`.
fn covers(own: &Rule, piece: &Rule) -> bool {
    let all = |list: &[String], f: &dyn Fn(&String) -> bool| list.iter().all(f);
    all(&piece.verbs, &|v| has(&own.verbs, v))
        && all(&piece.non_resource_urls, &|path| own.non_resource_urls.iter().any(|p| covers_path(p, path)))
        && all(&piece.api_groups, &|g| has(&own.api_groups, g))
        && all(&piece.resources, &|r| covers_resource(own, r))
        && (own.resource_names.is_empty()
            || (!piece.resource_names.is_empty() && all(&piece.resource_names, &|n| own.resource_names.contains(n))))
}

fn has(list: &[String], value: &str) -> bool {
    list.iter().any(|v| v == "*" || v == value)
}

fn covers_path(own: &str, requested: &str) -> bool {
    own == requested || own.strip_suffix('*').is_some_and(|prefix| requested.starts_with(prefix))
}

fn covers_resource(own: &Rule, requested: &str) -> bool {
    own.resources.iter().any(|r| {
        let any_parent = || Some(r.strip_prefix("*/")? == requested.split_once('/')?.1);
        r == "*" || r == requested || any_parent().unwrap_or(false)
    })
}
